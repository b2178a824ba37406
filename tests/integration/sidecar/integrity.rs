//! Digest verification of rows written by other services, including rows modified afterwards.

use std::{collections::BTreeSet, time::Duration};

use bson::{Binary, Document, doc, spec::BinarySubtype};
use test_support::{Sidecar, TIMEOUT, TestConsumer, eventually};

use crate::sidecar::fixture::{Fixture, row};

/// Adds the event digest to `row`. The keys of the event's state must already be sorted.
pub fn with_digest(mut row: Document) -> Document {
    let state = row
        .get_document("event")
        .unwrap()
        .get_document("state")
        .unwrap();
    let event = doc! { "input": null, "origin": null, "state": state, "trailers": null };
    let bytes = bson::RawDocumentBuf::try_from(&event).unwrap().into_bytes();
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &bytes);
    let digest = Binary {
        subtype: BinarySubtype::Generic,
        bytes: digest.as_ref().to_vec(),
    };
    row.insert("digest", digest);
    row
}

/// Returns the ids and documents of an intact row, a modified row and a row without a digest.
fn sample_rows() -> ([String; 3], [Document; 3]) {
    let [(good, intact_row), (altered, altered_row), (bare, bare_row)] =
        [(), (), ()].map(|()| row(doc! { "material": "clay" }));
    let mut altered_row = with_digest(altered_row);
    let event = altered_row.get_document_mut("event").unwrap();
    event.insert("state", doc! { "material": "gold" });
    (
        [good, altered, bare],
        [with_digest(intact_row), altered_row, bare_row],
    )
}

async fn wait_for_ids(consumer: &TestConsumer, expected: &BTreeSet<String>) {
    eventually(TIMEOUT, "only the valid rows arrive", async || {
        let received = consumer.received();
        let ids: BTreeSet<String> = received
            .iter()
            .map(|message| message.message_id.clone())
            .collect();
        ids == *expected
    })
    .await;
}

/// Covers both sources: the first poll finds the backlog, and the change stream the later rows.
async fn assert_delivery(config: Option<&str>, expect_bare: bool) {
    let mut fixture = Fixture::shared().await.with_slow_timers();
    fixture.interval = Duration::from_secs(60);
    let consumer = fixture.consumer().await;
    let (backlog, rows) = sample_rows();
    fixture.rows().insert_many(rows).await.unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut settings = fixture.settings();
    if let Some(line) = config {
        let (namespace, name) = fixture.collection.split_once('_').unwrap();
        let toml = format!("[[component]]\nnamespace = {namespace:?}\nname = {name:?}\n{line}\n");
        std::fs::write(file.path(), toml).unwrap();
        settings.push(("CONFIG", file.path().display().to_string()));
    }
    let sidecar = Sidecar::start(&settings);
    let deliverable = |ids: &[String; 3]| {
        let [good, _, bare] = ids.clone();
        [Some(good), Some(bare).filter(|_| expect_bare)]
            .into_iter()
            .flatten()
            .collect::<Vec<_>>()
    };
    let mut expected_ids: BTreeSet<String> = deliverable(&backlog).into_iter().collect();
    wait_for_ids(&consumer, &expected_ids).await;
    sidecar.wait_for_log(&backlog[1]).await;
    // Repeat, to check that the change stream continues after an invalid row.
    for _ in 0..3 {
        let (live, rows) = sample_rows();
        fixture.rows().insert_many(rows).await.unwrap();
        expected_ids.extend(deliverable(&live));
        wait_for_ids(&consumer, &expected_ids).await;
    }
    let unsent = if expect_bare { 4 } else { 8 };
    eventually(
        TIMEOUT,
        "only the invalid rows stay unpublished",
        async || fixture.unpublished().await == unsent,
    )
    .await;
    assert_eq!(consumer.count(), expected_ids.len(), "duplicate messages");
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn altered_row_is_never_delivered() {
    assert_delivery(None, true).await;
}

#[tokio::test]
async fn integrity_blocks_rows_without_digest() {
    assert_delivery(Some("integrity = true"), false).await;
}

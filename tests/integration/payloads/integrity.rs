//! Digest verification, including rows that are modified after they were written.

use std::{collections::BTreeSet, time::Duration};

use aws_lc_rs::digest::{SHA256, digest};
use bson::{Document, doc};
use test_support::{
    EVENT, Fixture, TIMEOUT, TestConsumer, event, eventually, features::payloads::binary, ids, row,
    store_test, with,
};
use toa_outbox::{Amqp, Error, Event};

use crate::common::{Library, LogCapture};

/// Inserts an intact row, a modified row and a row without a digest, and returns their ids. They
/// are entity changes on MongoDB, and named events on a SQL store.
async fn insert_samples(fixture: &Fixture) -> Vec<String> {
    let is_mongo = fixture.store.is_mongo();
    let new_row = |material: &str| -> Document {
        let data = doc! { "material": material };
        if is_mongo {
            row(data)
        } else {
            event(EVENT, data)
        }
    };
    let signed = if is_mongo {
        let state = doc! { "material": "clay" };
        let sorted = doc! { "input": null, "origin": null, "state": state, "trailers": null };
        doc! { "digest": binary(digest(&SHA256, &sorted.to_vec().unwrap()).as_ref()) }
    } else {
        let columns = [EVENT, "", "", r#"{"material":"clay"}"#].join("\n");
        doc! { "digest": hex::encode(digest(&SHA256, columns.as_bytes())) }
    };
    let [intact, altered] = ["clay", "gold"].map(|it| with(new_row(it), signed.clone()));
    fixture
        .insert_all(vec![intact, altered, new_row("clay")])
        .await
}

fn received_ids(consumer: &TestConsumer) -> BTreeSet<String> {
    BTreeSet::from_iter(consumer.received().into_iter().map(|it| it.message_id))
}

/// Covers both sources: the first poll finds the backlog, and the feed of inserts the later rows.
async fn assert_delivery(requires_digest: bool) {
    let fixture = Fixture::new().await.with_broker().await;
    let mut fixture = fixture.with("INTERVAL", 60_000);
    if requires_digest {
        fixture.declare("integrity = true");
    }
    let label = if fixture.store.is_mongo() {
        "created"
    } else {
        EVENT
    };
    let consumer = fixture.consumer(label).await;
    let mut expected = BTreeSet::new();
    let mut wait_delivered = async |ids: &[String]| {
        expected.insert(ids[0].clone());
        expected.extend((!requires_digest).then(|| ids[2].clone()));
        eventually(TIMEOUT, "only the valid rows arrive", async || {
            received_ids(&consumer) == expected
        })
        .await;
    };
    let backlog = insert_samples(&fixture).await;
    let sidecar = fixture.start();
    wait_delivered(&backlog).await;
    sidecar.wait_for_log(&backlog[1]).await;
    // Repeat, to check that the feed continues after an invalid row.
    for _ in 0..3 {
        wait_delivered(&insert_samples(&fixture).await).await;
    }
    let invalid = if requires_digest { 8 } else { 4 };
    fixture.wait_unpublished(invalid).await;
    assert_eq!(consumer.count(), expected.len(), "duplicate messages");
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb, sql, every_store)]
async fn altered_row_is_never_delivered() {
    assert_delivery(false).await;
}

#[store_test(mongodb, sql)]
async fn integrity_blocks_rows_without_digest() {
    assert_delivery(true).await;
}

#[store_test(mongodb)]
async fn tampered_row_is_withheld_without_blocking_others() {
    let log = LogCapture::start();
    let mut library = Library::new().await.with_broker().await;
    library.component = library.component.integrity(true);
    library.settings.defer = true;
    library.settings.interval = Duration::from_secs(3600);
    let (created, rows) = (library.consumer("created").await, library.collection());
    let amqp = Amqp::start(&library.settings).unwrap();
    amqp.connected().await;
    let service = library.builder().amqp(&amqp).open().await.unwrap();
    let outbox = service.mongo();
    for material in ["glass", "tin"] {
        let entity = doc! { "material": material };
        outbox.create(entity, doc! {}).await.unwrap();
    }
    let made_of = |material: &str| doc! { "event.state.material": material };
    // Tamper inside the writing transaction, so that the relay never sees the original row.
    let tamper = outbox.transaction(async |tx| {
        tx.emit(Event::created(doc! { "material": "clay" })).await?;
        let rows = library.mongo().collection::<Document>(&library.outbox);
        let update = rows.update_one(made_of("clay"), doc! { "$set": made_of("gold") });
        update.session(tx.session()).await?;
        Ok::<_, Error>(())
    });
    tamper.await.unwrap();
    // A row without a digest, as written by an instance that has integrity checks disabled.
    library.insert(row(doc! { "material": "clay" })).await;
    outbox.run_once().await.unwrap();
    let edited = ids(&rows, made_of("gold"))
        .await
        .into_iter()
        .next()
        .unwrap();
    let lines = log.crate_lines(&edited);
    assert!(lines.iter().any(|line| line.starts_with("ERROR")));
    created.wait_for(3, TIMEOUT).await;
    assert!(!received_ids(&created).contains(&edited));
    // Another poll delivers nothing new.
    outbox.run_once().await.unwrap();
    assert_eq!(created.count(), 3);
    library.wait_unpublished(1).await;
    // The row is delivered once its original content is restored.
    let restore = rows.update_one(
        doc! { "published": false },
        doc! { "$set": made_of("clay") },
    );
    restore.await.unwrap();
    outbox.run_once().await.unwrap();
    created.wait_for(4, TIMEOUT).await;
    library.wait_published().await;
}

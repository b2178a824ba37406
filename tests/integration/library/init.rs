//! Runs the `toa-outbox init` binary against a real server.

use std::{process::Output, time::Duration};

use bson::{Bson, Document, doc};
use test_support::{servers, state};
use tokio::process::Command;

use crate::library::fixture::{Fixture, TIMEOUT};

async fn init(args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
    command
        .arg("init")
        .args(args)
        .env_remove("TOA_OUTBOX_MONGODB");
    command.output().await.unwrap()
}

#[tokio::test]
async fn validator_rejects_only_malformed_rows() {
    let uri = servers().await.mongo.uri();
    let fixture = Fixture::shared().await;
    let args = [
        "--ordered",
        "--mongodb",
        &uri,
        "--database",
        fixture.namespace(),
        fixture.rows().name(),
    ]
    .map(str::to_owned);
    let event = doc! { "state": {} };
    let legacy_row =
        doc! { "_id": "old", "lane": 1, "published": false, "pending": "now", "event": event };
    fixture.rows().insert_one(legacy_row).await.unwrap();
    for _ in 0..2 {
        let output = init(&args.each_ref().map(String::as_str)).await;
        assert!(output.status.success(), "{output:?}");
    }
    assert_eq!(fixture.ttl().await, Some(Duration::from_secs(86_400)));
    let collections = fixture.database.list_collection_names().await.unwrap();
    assert!(collections.contains(&format!("{}_keys", fixture.rows().name())));
    // An existing invalid row must stay updatable, or it would fail batch updates of other rows.
    let update = doc! { "$set": { "deliveries": [] } };
    fixture
        .rows()
        .update_one(doc! { "_id": "old" }, update)
        .await
        .unwrap();
    fixture
        .rows()
        .delete_one(doc! { "_id": "old" })
        .await
        .unwrap();

    let row = |field: &str, value: Option<Bson>| {
        let event = doc! { "origin": null, "state": {}, "trailers": null, "input": null };
        let mut row = doc! { "lane": 1, "published": false, "pending": 1_i64, "event": event };
        match value {
            Some(value) => row.insert(field, value),
            None => row.remove(field),
        };
        row
    };
    let invalid_rows: Vec<Document> = vec![
        row("lane", None),
        row("lane", Some(128.into())),
        row("lane", Some((-1).into())),
        row("lane", Some(1.5.into())),
        row("lane", Some("1".into())),
        row("published", None),
        row("published", Some(true.into())),
        row("pending", None),
        row("pending", Some("now".into())),
        row("event", None),
        row("event", Some(doc! {}.into())),
        row("_id", Some(7.into())),
        row("seq", Some(1.into())),
        row("seq", Some("1".into())),
        row("notBefore", Some(1.into())),
        row("notBefore", Some(bson::DateTime::from_millis(2).into())),
    ];
    for row in invalid_rows {
        let result = fixture.rows().insert_one(&row).await;
        assert!(result.is_err(), "{row} was accepted");
    }

    // The validator accepts the relay's own inserts, partial completions and full completions.
    let created = fixture.consume("created").await;
    let outbox = fixture.open().await;
    outbox.create(doc! {}, doc! {}).await.unwrap();
    fixture
        .seed(1, |row, _| {
            row.extend(state::outstanding_fields([
                "amqp/created",
                "elsewhere/created",
            ]));
        })
        .await;
    created.wait_for(2, TIMEOUT).await;
    test_support::eventually(TIMEOUT, "both rows are updated", async || {
        fixture.count(doc! { "published": true }).await == 1
            && state::count_outstanding(&fixture.rows(), &["elsewhere/created"]).await == 1
    })
    .await;
    outbox.shutdown().await;
}

#[tokio::test]
async fn usage_errors_do_not_leak_passwords() {
    let invalid_args: [&[&str]; 4] = [
        &["--database", "x", "rows"],
        &[
            "--mongodb",
            "mongodb://me:secret@/",
            "--database",
            "x",
            "rows",
        ],
        &[
            "--mongodb",
            "http://me:secret@host",
            "--database",
            "x",
            "rows",
        ],
        &["--mongodb", "mongodb://me:secret@localhost"],
    ];
    for args in invalid_args {
        let output = init(args).await;
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{args:?}: {stderr}");
        assert!(
            !stderr.contains("secret") && !stderr.contains("panicked"),
            "{stderr}"
        );
    }
}

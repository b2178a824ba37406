//! An outbox whose rows, key counters or indexes were replaced, as by a restore.

use std::time::Duration;

use bson::{Document, doc};
use mongodb::{IndexModel, options::IndexOptions};
use test_support::{Reply, TIMEOUT, WebhookServer, eventually};

use super::fixture::{Fixture, row};

/// Long enough to replace a row while its requests are open.
const SLOW: Duration = Duration::from_secs(3);

async fn initialized() -> Fixture {
    let fixture = Fixture::shared().await;
    let output = fixture
        .cli(&["init", "--ordered", fixture.rows().name()], &[])
        .await;
    assert!(output.contains("ready"), "{output}");
    fixture
}

fn numbered_row(id: &str, name: &str, seq: i64) -> Document {
    let (_, mut row) = row(doc! {});
    row.extend(doc! { "_id": id, "lane": 5, "key": "k", "seq": seq, "event": { "name": name } });
    row
}

fn sink(hook: &WebhookServer, order: &str) -> String {
    let url = hook.url(&format!("/{order}"));
    format!("[[sink]]\nname = '{order}'\nkind = 'http'\nurl = '{url}'\norder = '{order}'\n")
}

#[tokio::test]
async fn result_does_not_apply_to_the_next_row_with_its_id() {
    let (fixture, hook) = (
        initialized().await.with_slow_timers(),
        WebhookServer::start().await,
    );
    let orders = ["none", "key", "commit"];
    hook.respond_with(|request| match request.header("toa-label") {
        "old" => Reply::Delayed(SLOW, Box::new(Reply::status(204))),
        _ => Reply::status(204),
    });
    fixture
        .rows()
        .insert_one(numbered_row("1", "old", 1))
        .await
        .unwrap();
    let _sidecar = fixture.sidecar_with_config(&orders.map(|it| sink(&hook, it)).concat());
    eventually(TIMEOUT, "every sink is sending", async || {
        hook.requests().len() >= orders.len()
    })
    .await;

    fixture.rows().delete_many(doc! {}).await.unwrap();
    fixture
        .rows()
        .insert_one(numbered_row("1", "new", 1))
        .await
        .unwrap();
    fixture.wait_published().await;
    let received = hook.requests_with_status(204);
    for order in orders {
        let path = format!(" /{order} ");
        assert!(
            received.iter().any(|it| it.request_line.contains(&path)),
            "{order}"
        );
    }
}

#[tokio::test]
async fn init_raises_key_counters_to_the_rows() {
    let fixture = initialized().await;
    let (rows, problem) = (fixture.rows(), "behind the rows of their keys");
    let counters = fixture
        .database
        .collection::<Document>(&format!("{}_keys", rows.name()));
    rows.insert_many([numbered_row("a", "placed", 6), numbered_row("b", "paid", 7)])
        .await
        .unwrap();
    for is_behind in [true, false] {
        let output = fixture.cli(&["check"], &[]).await;
        assert_eq!(output.contains(problem), is_behind, "{output}");
        fixture.cli(&["init", rows.name()], &[]).await;
        let counter = counters.find_one(doc! {}).await.unwrap();
        assert_eq!(counter, Some(doc! { "_id": "k", "lane": 5, "seq": 7_i64 }));
    }
}

#[tokio::test]
async fn index_counts_by_its_definition() {
    let (fixture, hook) = (initialized().await, WebhookServer::start().await);
    let create = async |name: &str, filter| {
        let options = IndexOptions::builder()
            .name(name.to_owned())
            .partial_filter_expression(filter);
        let index = IndexModel::builder().keys(doc! { "lane": 1, "pending": 1 });
        fixture
            .rows()
            .create_index(index.options(options.build()).build())
            .await
            .unwrap();
    };
    fixture.rows().drop_index("toa_outbox_due").await.unwrap();
    create("renamed", doc! { "published": false, "deliveries": null }).await;
    fixture.write(1).await;
    let sidecar = fixture.sidecar_with_config(&sink(&hook, "none"));
    fixture.wait_published().await;
    assert_eq!(sidecar.logs("index is missing"), [""; 0]);

    create("toa_outbox_due", doc! { "published": true }).await;
    let output = fixture.cli(&["check"], &[]).await;
    assert!(output.contains("has a different definition"), "{output}");
}

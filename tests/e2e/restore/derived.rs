//! The tables, counters and indexes that are derived from the rows, after they were lost, replaced
//! or left behind.

use bson::{Document, doc};
use mongodb::{IndexModel, options::IndexOptions};
use test_support::{
    Fixture, OUTBOX, Reply, TIMEOUT, event, eventually,
    features::restore::{apply_ddl, initialized, new_fixture},
    store_test, with,
};

use super::truncate;

const ROWS: usize = 20;
const DROP_DELIVERIES: &str = "DROP TABLE orders_outbox_deliveries";
const INSERT_KEYED: &str =
    "INSERT INTO orders_outbox (name, payload, msg_key) VALUES ('placed', '1', 'k')";

/// Leaves rows that `all` has received and `late` has not, and no running relay.
async fn partly_delivered(options: &str) -> Fixture {
    let fixture = new_fixture().await.with_sink("late", options);
    fixture.hook.respond_with(|request| {
        let is_late = request.request_line.contains("/late");
        Reply::status(if is_late { 503 } else { 204 })
    });
    fixture.write(ROWS).await;
    let sidecar = fixture.start();
    fixture.wait_recorded("all").await;
    assert!(sidecar.stop().await.success());
    fixture.hook.respond_with(|_| Reply::status(204));
    fixture
}

#[store_test(sql, every_store)]
async fn init_rebuilds_the_deliveries() {
    let fixture = partly_delivered("").await;
    let wrong =
        "UPDATE orders_outbox_deliveries SET sink = 'other' WHERE row_id < 4 AND sink = 'late'";
    fixture.sql().execute(wrong).await;
    let cause = "wrong entries for 3 rows";
    fixture.assert_fails("check", cause).await;

    fixture.sql().execute(DROP_DELIVERIES).await;
    let fixture = fixture.init().await;
    let entries = fixture.count_sql("orders_outbox_deliveries WHERE sink = 'late'");
    assert_eq!(entries.await, ROWS as i64);
    let _sidecar = fixture.start();
    fixture.wait_finished().await;
    assert_eq!(fixture.distinct("late"), ROWS);
    fixture.run("check").await;
}

#[store_test(sql, every_store)]
async fn relay_repairs_the_deliveries_that_printed_ddl_left_empty() {
    let fixture = partly_delivered("").await;
    fixture.sql().execute(DROP_DELIVERIES).await;
    apply_ddl(&fixture, OUTBOX).await;
    let _sidecar = fixture.start();
    fixture.wait_finished().await;
    assert_eq!(fixture.distinct("late"), ROWS);
}

#[store_test(sql, every_store)]
async fn stale_entries_are_ignored() {
    let fixture = partly_delivered("order = 'commit'").await;
    truncate(&fixture).await;
    let (new, _sidecar) = (fixture.write(1).await, fixture.start());
    fixture.wait_finished().await;
    assert_eq!(fixture.received("late"), new);
    let status = fixture.run("status --json").await.json();
    let late = status.iter().find(|it| it["sink"] == "late");
    assert_eq!(late.unwrap()["backlog"], 0, "{status:#?}");

    fixture.run("check").await.line(" gone, which are ignored");
    let fixture = fixture.init().await;
    assert_eq!(fixture.count_sql("orders_outbox_deliveries").await, 0);
}

#[store_test(sql, every_store)]
async fn key_counters_continue_from_the_rows() {
    let fixture = initialized("--ordered").await;
    let database = fixture.sql();
    for (loss, number) in [("DELETE FROM", 2), ("DROP TABLE", 4)] {
        database.execute(INSERT_KEYED).await;
        database.execute(&format!("{loss} {OUTBOX}_keys")).await;
        fixture.assert_fails("check", "outbox_keys").await;
        fixture.run(&["init", OUTBOX, "--ordered"]).await;
        database.execute(INSERT_KEYED).await;
        let last = database.count("SELECT max(seq) FROM orders_outbox");
        assert_eq!(last.await, number);
    }
    let lanes = database.count("SELECT count(DISTINCT lane) FROM orders_outbox");
    assert_eq!(lanes.await, 1);
}

#[store_test(mongodb)]
async fn init_raises_key_counters_to_the_rows() {
    let fixture = initialized("--ordered").await;
    let counters = fixture.mongo().collection::<Document>("orders_outbox_keys");
    for (name, seq) in [("placed", 6_i64), ("paid", 7)] {
        let fields = doc! { "lane": 5, "key": "k", "seq": seq };
        fixture.insert(with(event(name, 1), fields)).await;
    }
    for is_behind in [true, false] {
        let output = fixture.try_run("check").await.text();
        let problem = "behind the rows of their keys";
        assert_eq!(output.contains(problem), is_behind, "{output}");
        fixture.run(&["init", OUTBOX]).await;
        let counter = counters.find_one(doc! {}).await.unwrap();
        assert_eq!(counter, Some(doc! { "_id": "k", "lane": 5, "seq": 7_i64 }));
    }
}

#[store_test(mongodb)]
async fn index_counts_by_its_definition() {
    let fixture = initialized("--ordered").await;
    let rows = fixture.collection();
    let create = async |name: &str, filter| {
        let options = IndexOptions::builder().name(name.to_owned());
        let options = options.partial_filter_expression(filter).build();
        let index = IndexModel::builder().keys(doc! { "lane": 1, "pending": 1 });
        let created = rows.create_index(index.options(options).build());
        created.await.unwrap();
    };
    rows.drop_index("toa_outbox_due").await.unwrap();
    create("renamed", doc! { "published": false, "deliveries": null }).await;
    fixture.write(1).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    assert_eq!(sidecar.logs("index is missing"), [""; 0]);

    create("toa_outbox_due", doc! { "published": true }).await;
    let output = fixture.try_run("check").await.text();
    assert!(output.contains("has a different definition"), "{output}");
}

#[store_test(sqlite)]
async fn init_recounts_the_usage() {
    let fixture = new_fixture().await;
    fixture.insert(event("placed", doc! {})).await;
    let loss = "DELETE FROM orders_outbox_usage";
    fixture.sql().execute(loss).await;
    fixture.assert_fails("check", "outbox_usage").await;
    let fixture = fixture.init().await;
    let usage = fixture.count_sql("orders_outbox_usage WHERE bytes = 2");
    assert_eq!(usage.await, 1);
}

#[store_test(sql, every_store)]
async fn unknown_columns_and_fields_are_preserved() {
    let fixture = initialized("--ordered").await;
    let database = fixture.sql();
    let extend = "ALTER TABLE orders_outbox ADD COLUMN row_id integer DEFAULT 7;
                  ALTER TABLE orders_outbox_deliveries ADD COLUMN tenant text;
                  ALTER TABLE orders_outbox_keys ADD COLUMN tenant text;
                  ALTER TABLE outbox_meta ADD COLUMN tenant text";
    database.execute(extend).await;
    let old = fixture.write(1).await.remove(0);
    let update = r#"UPDATE orders_outbox SET state = 1, delivery = '{"trace":"kept",
        "deliveries":[{"sink":"all","label":"*","nextAttemptAt":0,"hint":"kept"}],
        "skipped":[{"sink":"other","label":"*","reason":"newer"}]}'"#;
    database.execute(update).await;
    database.execute(INSERT_KEYED).await;
    fixture.run(&["init", OUTBOX, "--ordered"]).await;

    fixture.hook.respond_with(move |request| {
        let is_old = request.header("toa-row") == old;
        Reply::status(if is_old { 500 } else { 204 })
    });
    let _sidecar = fixture.start();
    let row = eventually(TIMEOUT, "the failure is recorded", async || {
        let row = fixture.rows().await[0].to_string();
        row.contains("attempts").then_some(row)
    })
    .await;
    assert_eq!(row.matches("kept").count(), 2, "{row}");
    assert!(row.contains("newer"), "{row}");
    fixture.hook.respond_with(|_| Reply::status(204));
    fixture.wait_finished().await;
    assert_eq!(fixture.count_sql("orders_outbox WHERE row_id = 7").await, 2);
    let traced = fixture.count_sql("orders_outbox WHERE delivery LIKE '%trace%'");
    assert_eq!(traced.await, 1);
    fixture.run("check").await;
}

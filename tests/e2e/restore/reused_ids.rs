//! Rows that have the id of another row. A result applies only to the row that was sent.

use std::{process::Stdio, time::Duration};

use bson::{Bson, Document, Uuid, doc, oid::ObjectId};
use test_support::{
    Fixture, OUTBOX, Reply, TIMEOUT, event, eventually,
    features::restore::{initialized, new_fixture},
    now_millis,
    sql::{Client, Engine},
    store_test, with,
};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    time::timeout,
};

use super::truncate;

/// Long enough to replace a row while its requests are open.
const SLOW: Duration = Duration::from_secs(3);

async fn wait_label(fixture: &Fixture, sink: &str, label: &str) {
    eventually(TIMEOUT, &format!("{sink} receives {label}"), async || {
        fixture.messages(sink).iter().any(|it| it["label"] == label)
    })
    .await;
}

/// Replaces a row while a sink of each order is sending it, and then answers with `status`.
async fn replace_in_flight(status: u16) {
    const SINKS: [&str; 3] = ["all", "keyed", "commit"];
    let mut fixture = initialized("--ordered").await.with("INTERVAL", 2000);
    fixture.add_sink("keyed", "order = 'key'");
    fixture.add_sink("commit", "order = 'commit'");
    let hook = &fixture.hook;
    hook.respond_with(move |request| match request.header("toa-label") {
        "old" => Reply::Delayed(SLOW, Box::new(Reply::status(status))),
        _ => Reply::status(204),
    });
    let keyed = |name: &str| {
        let fields = doc! { "name": name, "payload": {}, "key": "k" };
        let fields = doc! { "_id": "1", "lane": 5, "key": "k", "seq": 1_i64, "event": fields };
        with(event(name, 1), fields)
    };
    fixture.insert(keyed("old")).await;
    let _sidecar = fixture.start();
    eventually(TIMEOUT, "every sink is sending", async || {
        hook.requests().len() >= SINKS.len()
    })
    .await;

    truncate(&fixture).await;
    fixture.insert(keyed("new")).await;
    for sink in SINKS {
        wait_label(&fixture, sink, "new").await;
    }
    fixture.wait_finished().await;
}

#[store_test(mongodb, sql, every_store)]
async fn success_does_not_finish_the_next_row_with_its_id() {
    replace_in_flight(204).await;
}

#[store_test(mongodb, sql, every_store)]
async fn rejection_does_not_dead_letter_the_next_row_with_its_id() {
    replace_in_flight(422).await;
}

fn row(id: &Bson, name: &str, pending: impl Into<Bson>) -> Document {
    let fields = doc! { "_id": id, "lane": 0, "pending": pending.into() };
    with(event(name, 1), fields)
}

/// Sends two rows that are due 1 ms apart in one request. While that is open, replaces the first
/// with one that is due `offset` milliseconds later.
async fn replace_in_batch(ids: [Bson; 2], offset: i64) {
    let mut fixture = new_fixture().await;
    fixture.config += "batch_size = 2\n";
    let (rows, hook) = (fixture.collection(), &fixture.hook);
    hook.respond_with(|request| match request.messages()[0]["label"].as_str() {
        Some("old") => Reply::Delayed(SLOW, Box::new(Reply::status(204))),
        _ => Reply::Hang,
    });
    let due = now_millis() - 1000;
    let old = vec![row(&ids[0], "old", due), row(&ids[1], "old", due + 1)];
    fixture.insert_all(old).await;
    let _sidecar = fixture.start();
    eventually(TIMEOUT, "the rows are in flight", async || {
        !hook.requests().is_empty()
    })
    .await;

    let new = row(&ids[0], "new", due + offset);
    let replaced = rows.replace_one(doc! { "_id": &ids[0] }, new);
    replaced.await.unwrap();
    let is_finished = async |id: &Bson| {
        let finished = rows.count_documents(doc! { "_id": id, "published": true });
        finished.await.unwrap() == 1
    };
    eventually(TIMEOUT, "the result is recorded", async || {
        is_finished(&ids[1]).await
    })
    .await;
    let message = "no sink has acknowledged the new row";
    assert!(!is_finished(&ids[0]).await, "{message}");
}

#[store_test(mongodb)]
async fn result_does_not_apply_to_a_row_with_the_time_of_another() {
    let (uuids, text) = ([1, 2].map(|it| Uuid::from_bytes([it; 16])), ["1", "2"]);
    tokio::join!(
        replace_in_batch(text.map(Bson::from), 1),
        replace_in_batch(uuids.map(Bson::from), 1),
        replace_in_batch(uuids.map(|id| id.to_string().into()), 1),
    );
}

#[store_test(mongodb)]
async fn result_does_not_apply_to_a_later_row_with_a_generated_id() {
    replace_in_batch([ObjectId::new().into(), ObjectId::new().into()], 2).await;
}

#[store_test(mongodb)]
async fn result_applies_to_a_row_with_a_fractional_time() {
    let fixture = new_fixture().await;
    let _sidecar = fixture.start();
    for id in [Bson::from(ObjectId::new()), "1".into()] {
        let pending = now_millis() as f64 - 0.5;
        fixture.insert(row(&id, "placed", pending)).await;
        fixture.wait_published().await;
    }
}

#[store_test(sql, every_store)]
async fn tail_follows_ids_that_went_back() {
    let fixture = Fixture::new().await;
    let mut command = fixture.command("tail --json");
    let mut tail = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(tail.stdout.take().unwrap()).lines();
    // The command prints only the rows that follow its start.
    let pause = Duration::from_millis(200);
    while timeout(pause, lines.next_line()).await.is_err() {
        fixture.write(1).await;
    }
    truncate(&fixture).await;
    let after = fixture.write(1).await.remove(0);
    let read = async { while !lines.next_line().await.unwrap().unwrap().contains(&after) {} };
    timeout(TIMEOUT, read).await.expect("the new row");
}

async fn partitioned_fixture() -> Fixture {
    let fixture = new_fixture().await;
    let partition = "ALTER TABLE orders_outbox RENAME TO template;
        CREATE TABLE orders_outbox (LIKE template INCLUDING ALL EXCLUDING INDEXES, PRIMARY KEY (id))
            PARTITION BY HASH (id);
        CREATE TABLE part PARTITION OF orders_outbox FOR VALUES WITH (MODULUS 1, REMAINDER 0);
        DROP TABLE template, orders_outbox_deliveries;
        CREATE UNIQUE INDEX orders_outbox_by_event ON orders_outbox (event_id, id)";
    fixture.execute(partition).await;
    fixture
}

#[store_test(postgres, every_store)]
async fn partitioned_table_numbers_keys() {
    let fixture = partitioned_fixture().await;
    fixture.run(&["init", OUTBOX, "--ordered"]).await;
    for table in [OUTBOX, "part"] {
        let insert = format!("INSERT INTO {table} (name, msg_key, payload) VALUES ('a', 'k', '1')");
        fixture.execute(&insert).await;
    }
    assert_eq!(fixture.count_sql("orders_outbox WHERE seq = 2").await, 1);
    let fixture = fixture.with_sink("keyed", "order = 'key'");
    let _sidecar = fixture.start();
    fixture.wait_distinct("keyed", 2).await;

    let other = "CREATE TABLE other (msg_key text, seq bigint, lane smallint);
        CREATE TRIGGER number BEFORE INSERT ON other
            FOR EACH ROW EXECUTE FUNCTION toa_outbox_number_orders_outbox();
        INSERT INTO other VALUES ('k', NULL, 0)";
    let client = Client::connect(Engine::Postgres, &fixture.url).await;
    let error = client.unwrap().execute(other).await.unwrap_err();
    assert!(error.to_string().contains("only for the table"), "{error}");
}

#[store_test(postgres, every_store)]
async fn partitioned_table_delivers_both_rows_of_one_event_id() {
    let fixture = partitioned_fixture().await;
    let insert = "INSERT INTO orders_outbox (event_id, name, payload)
        VALUES ('1', 'first', '1'), ('1', 'second', '2'), ('1', 'rejected', '3')";
    fixture.execute(insert).await;
    let output = fixture.run(&["init", OUTBOX]).await;
    let hook = &fixture.hook;
    hook.respond_with(|request| match request.header("toa-label") {
        "rejected" => Reply::status(422),
        _ => Reply::status(204),
    });

    let _sidecar = fixture.start();
    for label in ["first", "second"] {
        wait_label(&fixture, "all", label).await;
    }
    for (filter, ids) in [
        ("--state dead", &["1"][..]),
        ("--state delivered", &["1", "1"]),
    ] {
        fixture.wait_listed_ids(filter, ids).await;
    }
    let dead = "orders_outbox WHERE state = 2 AND name = 'rejected'";
    assert_eq!(fixture.count_sql(dead).await, 1);
    output.line("several rows with one event_id");
}

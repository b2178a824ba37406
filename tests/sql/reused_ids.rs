//! Rows that have the id of another row.

use std::time::Duration;

use test_support::{Reply, TIMEOUT, eventually, store_test};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    time::timeout,
};

use crate::fixture::{Fixture, count};

const SINKS: [&str; 3] = ["hook", "keyed", "commit"];

/// Long enough to replace a row while its requests are open.
const SLOW: Duration = Duration::from_secs(3);

async fn insert(fixture: &Fixture, name: &str) {
    let insert = "INSERT INTO outbox (event_id, name, payload, msg_key)";
    let values = format!("VALUES ('1', '{name}', '{{}}', 'k')");
    fixture
        .database
        .execute(&format!("{insert} {values}"))
        .await;
}

async fn wait_label(fixture: &Fixture, sink: &str, label: &str) {
    eventually(TIMEOUT, &format!("{sink} receives {label}"), async || {
        let requests = fixture.requests(sink);
        requests.iter().any(|it| it.header("toa-label") == label)
    })
    .await;
}

/// Replaces a row while it is being sent, and then answers with `status`.
async fn replace_in_flight(status: u16) {
    let mut fixture = Fixture::empty().await;
    fixture.run(&["init", "--ordered"]).await;
    fixture.add_sink("keyed", "order = 'key'");
    fixture.add_sink("commit", "order = 'commit'");
    fixture
        .hook
        .respond_with(move |request| match request.header("toa-label") {
            "old" => Reply::Delayed(SLOW, Box::new(Reply::status(status))),
            _ => Reply::status(204),
        });
    insert(&fixture, "old").await;
    let _sidecar = fixture.start();
    eventually(TIMEOUT, "every sink is sending", async || {
        fixture.hook.requests().len() >= SINKS.len()
    })
    .await;

    fixture.truncate().await;
    insert(&fixture, "new").await;
    for sink in SINKS {
        wait_label(&fixture, sink, "new").await;
    }
    fixture.wait_drained().await;
}

#[store_test(sql)]
#[tokio::test]
async fn success_does_not_finish_the_next_row_with_its_id() {
    replace_in_flight(204).await;
}

#[store_test(sql)]
#[tokio::test]
async fn rejection_does_not_dead_letter_the_next_row_with_its_id() {
    replace_in_flight(422).await;
}

#[store_test(sql)]
#[tokio::test]
async fn tail_follows_ids_that_went_back() {
    let fixture = Fixture::new().await;
    let mut command = fixture.command(&["tail", "--json"]);
    let mut tail = command
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(tail.stdout.take().unwrap()).lines();
    let mut written = 0;
    // The command prints only the rows that follow its start.
    while timeout(Duration::from_millis(200), lines.next_line())
        .await
        .is_err()
    {
        written += 1;
        fixture.insert(&written.to_string()).await;
    }
    fixture.truncate().await;
    fixture.insert("after").await;
    let read = async { while !lines.next_line().await.unwrap().unwrap().contains("after") {} };
    timeout(TIMEOUT, read).await.expect("the new row");
}

#[store_test(postgres)]
#[tokio::test]
async fn partitioned_table_delivers_both_rows_of_one_event_id() {
    let fixture = Fixture::new().await;
    let partition = "ALTER TABLE outbox RENAME TO template;
        CREATE TABLE outbox (LIKE template INCLUDING ALL EXCLUDING INDEXES, PRIMARY KEY (id))
            PARTITION BY HASH (id);
        CREATE TABLE part PARTITION OF outbox FOR VALUES WITH (MODULUS 1, REMAINDER 0);
        DROP TABLE template, outbox_deliveries;
        CREATE UNIQUE INDEX outbox_by_event ON outbox (event_id, id);
        INSERT INTO outbox (event_id, name, payload)
            VALUES ('1', 'first', '1'), ('1', 'second', '2'), ('1', 'rejected', '3')";
    fixture.database.execute(partition).await;
    let output = fixture.run(&["init"]).await;
    fixture
        .hook
        .respond_with(|request| match request.header("toa-label") {
            "rejected" => Reply::status(422),
            _ => Reply::status(204),
        });

    let _sidecar = fixture.start();
    for label in ["first", "second"] {
        wait_label(&fixture, "hook", label).await;
    }
    fixture.wait_listed("--state dead", &["1"]).await;
    fixture.wait_listed("--state delivered", &["1", "1"]).await;
    assert_eq!(
        count(
            &fixture.database,
            "outbox WHERE state = 2 AND name = 'rejected'"
        )
        .await,
        1
    );
    output.line("several rows with one event_id");
}

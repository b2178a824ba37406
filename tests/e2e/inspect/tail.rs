//! `tail` streams new rows and exits cleanly.

use std::process::Stdio;

use bson::{Binary, doc, spec::BinarySubtype};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use test_support::{
    Fixture, Mongo, Store, TIMEOUT,
    features::seeded::{created, due, keyed},
    sql::Engine,
    store_test, with,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, BufReader, Lines},
    process::{Child, ChildStdout},
    time::timeout,
};

use super::{cups, unprepared};

/// Starts `tail` and waits until it is watching. Returns the process and its stdout lines.
async fn spawn_tail(fixture: &Fixture, args: &str) -> (Child, Lines<BufReader<ChildStdout>>) {
    let mut command = fixture.command(&format!("tail {args}"));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let first = next_line(&mut BufReader::new(child.stderr.take().unwrap()).lines()).await;
    assert!(first.contains("following"), "{first}");
    let rows = BufReader::new(child.stdout.take().unwrap()).lines();
    (child, rows)
}

async fn next_line(lines: &mut Lines<BufReader<impl AsyncRead + Unpin>>) -> String {
    let line = timeout(TIMEOUT, lines.next_line()).await;
    line.unwrap().unwrap().expect("a line")
}

async fn exit_code(mut child: Child) -> Option<i32> {
    let status = timeout(TIMEOUT, child.wait()).await;
    status.unwrap().unwrap().code()
}

/// Inserts an event whose payload is the byte 0xff, of the type `a/b`.
async fn insert_binary(fixture: &Fixture) {
    let Store::Sql(database) = &fixture.store else {
        let (subtype, bytes) = (BinarySubtype::Generic, vec![0xff]);
        let payload = Binary { subtype, bytes };
        let event = doc! { "name": "placed", "payload": payload, "contentType": "a/b" };
        fixture
            .insert(with(due("bytes", 0), doc! { "event": event }))
            .await;
        return;
    };
    let is_postgres = database.engine == Engine::Postgres;
    let bytes = if is_postgres { r"'\xff'" } else { "x'ff'" };
    let insert = "INSERT INTO orders_outbox (name, content_type, payload_bytes)";
    let insert = format!("{insert} VALUES ('placed', 'a/b', {bytes})");
    database.execute(&insert).await;
}

#[store_test(mongodb, sql, core)]
async fn tail_streams_rows_until_interrupted() {
    let fixture = unprepared().await;
    let (child, mut rows) = spawn_tail(&fixture, "--state --json").await;
    fixture.insert(created(&fixture, "first", 0)).await;
    let first: Value = serde_json::from_str(&next_line(&mut rows).await).unwrap();
    assert_eq!((&first["id"], &first["lane"]), (&"first".into(), &3.into()));
    assert_eq!(first["component"], fixture.component());
    assert_eq!(first["state"]["material"], "clay");
    assert_eq!(first.get("contentType"), None);

    insert_binary(&fixture).await;
    let binary: Value = serde_json::from_str(&next_line(&mut rows).await).unwrap();
    assert_eq!(binary["contentType"], "a/b");
    assert_eq!(binary["state"]["$binary"]["base64"], "/w==");

    let pid = Pid::from_raw(child.id().unwrap() as i32).unwrap();
    kill_process(pid, Signal::INT).unwrap();
    assert_eq!(exit_code(child).await, Some(0));
}

#[store_test(mongodb, sql, core, every_store)]
async fn tail_filters_component_and_tolerates_closed_stdout() {
    let fixture = Fixture::new().await.with_default_timers();
    let (cups, component) = (cups(&fixture).await, fixture.component());
    fixture.insert(due("before", 0)).await;
    let (child, mut rows) = spawn_tail(&fixture, &format!("--outbox {component}")).await;
    cups.insert(due("cup", 0)).await;
    fixture.insert(created(&fixture, "pot", 0)).await;
    let line = next_line(&mut rows).await;
    assert!(
        line.starts_with(&format!("pot\t{component}\t3\t")),
        "{line}"
    );
    // A SQL store has only text keys.
    let is_mongo = fixture.store.is_mongo();
    let key = if is_mongo { bson::bson!(7) } else { "7".into() };
    fixture.insert(keyed(due("named", 0), key)).await;
    assert!(next_line(&mut rows).await.ends_with("\tplaced\t7"));
    drop(rows);
    fixture.insert(due("unread", 0)).await;
    assert_eq!(exit_code(child).await, Some(0));
}

#[store_test(mongodb, nightly)]
async fn tail_rejects_standalone_server() {
    let mongo = Mongo::standalone().await;
    let fixture = Fixture::on_mongo(&mongo.uri()).await;
    let output = fixture.try_run("tail").await.assert_code(1);
    for text in ["standalone", "replica set"] {
        assert!(output.stderr.contains(text), "{output:?}");
    }
}

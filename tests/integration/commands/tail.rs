//! `tail` streams new rows and exits cleanly.

use std::{process::Stdio, time::Duration};

use bson::{Binary, doc, spec::BinarySubtype};
use rustix::process::{Pid, Signal, kill_process};
use test_support::Mongo;
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdout},
    time::timeout,
};

use crate::commands::fixture::{Fixture, row, with};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Starts `tail` and waits until it is watching. Returns the process and its stdout lines.
async fn spawn_tail(fixture: &Fixture, args: &[&str]) -> (Child, Lines<BufReader<ChildStdout>>) {
    let mut command = fixture.command(&[&["tail"], args].concat());
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stderr = BufReader::new(child.stderr.take().unwrap()).lines();
    let first = timeout(TIMEOUT, stderr.next_line()).await.unwrap().unwrap();
    assert!(
        first
            .as_ref()
            .is_some_and(|line| line.contains("following")),
        "{first:?}"
    );
    let rows = BufReader::new(child.stdout.take().unwrap()).lines();
    (child, rows)
}

async fn next_row(rows: &mut Lines<BufReader<ChildStdout>>) -> String {
    timeout(TIMEOUT, rows.next_line())
        .await
        .unwrap()
        .unwrap()
        .expect("a row")
}

async fn exit_code(mut child: Child) -> Option<i32> {
    timeout(TIMEOUT, child.wait())
        .await
        .unwrap()
        .unwrap()
        .code()
}

#[tokio::test]
async fn tail_streams_rows_until_interrupted() {
    let fixture = Fixture::new().await;
    let (child, mut rows) = spawn_tail(&fixture, &["--state", "--json"]).await;
    // This insert creates the collection, after `tail` has started.
    fixture.insert([row("first", 0)]).await;
    let first: serde_json::Value = serde_json::from_str(&next_row(&mut rows).await).unwrap();
    assert_eq!((&first["id"], &first["lane"]), (&"first".into(), &3.into()));
    assert_eq!(first["component"], fixture.component());
    assert_eq!(first["state"]["material"], "clay");
    assert_eq!(first.get("contentType"), None);

    let (subtype, bytes) = (BinarySubtype::Generic, vec![0xff]);
    let payload = Binary { subtype, bytes };
    let event = doc! { "name": "placed", "payload": payload, "contentType": "a/b" };
    fixture
        .insert([with(row("bytes", 0), "event", event)])
        .await;
    let binary: serde_json::Value = serde_json::from_str(&next_row(&mut rows).await).unwrap();
    assert_eq!(binary["contentType"], "a/b");
    assert_eq!(binary["state"]["$binary"]["base64"], "/w==");

    let pid = Pid::from_raw(child.id().unwrap() as i32).unwrap();
    kill_process(pid, Signal::INT).unwrap();
    assert_eq!(exit_code(child).await, Some(0));
}

#[tokio::test]
async fn tail_filters_component_and_tolerates_closed_stdout() {
    let fixture = Fixture::new().await;
    fixture.insert([row("before", 0)]).await;
    let cups = fixture
        .database
        .collection(&format!("{}_cups_outbox", fixture.namespace));
    let (child, mut rows) = spawn_tail(&fixture, &["--component", &fixture.component()]).await;
    cups.insert_one(row("cup", 0)).await.unwrap();
    fixture.insert([row("pot", 0)]).await;
    assert!(
        next_row(&mut rows)
            .await
            .starts_with(&format!("pot\t{}\t3\t", fixture.component()))
    );
    let event = doc! { "name": "placed", "payload": {}, "key": 7 };
    fixture
        .insert([with(row("named", 0), "event", event)])
        .await;
    assert!(next_row(&mut rows).await.ends_with("\tplaced\t7"));
    drop(rows);
    fixture.insert([row("unread", 0)]).await;
    assert_eq!(exit_code(child).await, Some(0));
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn tail_rejects_standalone_server() {
    let mongo = Mongo::standalone().await;
    let fixture = Fixture::with_servers(&mongo.uri(), "").await;
    let output = fixture.run(&["tail"]).await.assert_code(1);
    assert!(
        output.stderr.contains("standalone") && output.stderr.contains("replica set"),
        "{output:?}"
    );
}

//! Sending to the Toa framework, running beside it, and taking over from it.
//!
//! Toa's rows, pump and index management are imitated. Its AMQP client, comq, is the real one.

mod beside;
mod envelope;
mod takeover;

use std::{path::Path, process::Stdio};

use bson::{Document, doc};
use serde_json::Value;
use test_support::{
    Fixture, TIMEOUT, eventually, features::toa::start_toa, now_millis, shared_rabbit,
};
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    time::timeout,
};
use uuid::Uuid;

/// Returns a fixture with the outbox of the Toa component `tea.pots`, which keeps rows for an hour.
async fn toa_fixture() -> Fixture {
    let fixture = Fixture::empty().await.named("tea.pots");
    start_toa(&fixture, 3600).await;
    fixture
}

/// Adds the default sink, in a virtual host of its own.
async fn with_vhost(fixture: Fixture) -> Fixture {
    fixture.with("AMQP", shared_rabbit().await.create_vhost().await)
}

fn pot(id: &str, version: i32, temperature: i32) -> Document {
    doc! { "id": id, "VERSION": version, "DELETED": null, "temperature": temperature }
}

/// Returns a due row as Toa writes it. JavaScript stores a large number as a double.
fn toa_row(origin: Option<Document>, state: Document) -> Document {
    doc! {
        "_id": Uuid::now_v7().simple().to_string(),
        "lane": rand::random_range(0..128),
        "published": false,
        "pending": now_millis() as f64,
        "outstanding": ["events"],
        "event": { "origin": origin, "state": state, "trailers": null, "input": null },
    }
}

/// Returns the rows of a pot that is created, boiled and deleted.
fn lifetime(id: &str) -> Vec<Document> {
    let (cold, hot, mut deleted) = (pot(id, 1, 20), pot(id, 2, 100), pot(id, 3, 100));
    deleted.insert("DELETED", now_millis() as f64);
    vec![
        toa_row(None, cold.clone()),
        toa_row(Some(cold), hot.clone()),
        toa_row(Some(hot), deleted),
    ]
}

/// Does what Toa's pump does once it has sent the events of the unpublished rows.
async fn settle(fixture: &Fixture) {
    let others =
        doc! { "$filter": { "input": "$outstanding", "cond": { "$ne": ["$$this", "events"] } } };
    let is_done = doc! { "$eq": ["$outstanding", []] };
    let published_at = doc! { "$cond": [&is_done, "$$NOW", "$$REMOVE"] };
    let stages = vec![
        doc! { "$set": { "outstanding": others } },
        doc! { "$set": { "published": is_done, "publishedAt": published_at } },
    ];
    let (rows, due) = (fixture.collection(), doc! { "outstanding": "events" });
    rows.update_many(due, stages).await.unwrap();
}

/// Returns what `status` says about `sink`.
async fn sink_status(fixture: &Fixture, sink: &str) -> Value {
    let mut lines = fixture.run("status --json").await.json().into_iter();
    let is_sink = |line: &Value| line["sink"] == sink && line["state"].is_string();
    lines.find(is_sink).unwrap_or_default()
}

/// Waits until `sink` has an issue of this kind whose cause has `text`, and returns it.
async fn wait_issue(fixture: &Fixture, sink: &str, kind: &str, text: &str) -> Value {
    eventually(TIMEOUT, &format!("{sink} has {kind}"), async || {
        let status = sink_status(fixture, sink).await;
        let mut issues = status["issues"].as_array().into_iter().flatten();
        let has_text = |issue: &Value| issue["cause"].as_str().unwrap().contains(text);
        let issue = issues.find(|issue| issue["kind"] == kind && has_text(issue));
        issue.cloned().ok_or(status.to_string())
    })
    .await
}

/// Waits until `sink` is healthy, with nothing outstanding.
async fn wait_idle(fixture: &Fixture, sink: &str) {
    eventually(TIMEOUT, &format!("{sink} is idle"), async || {
        let status = sink_status(fixture, sink).await;
        let is_idle = status["state"] == "healthy" && status["backlog"] == 0;
        is_idle.then_some(()).ok_or(status.to_string())
    })
    .await;
}

/// A consumer that uses Toa's AMQP client.
struct Comq {
    lines: Lines<BufReader<ChildStdout>>,
    count: usize,
    _child: Child,
}

impl Comq {
    /// Binds a queue to the exchange of each of `events`, to receive `count` messages in total.
    async fn bind(fixture: &Fixture, events: &[&str], count: usize) -> Self {
        let project = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut child = Command::new("node")
            .arg(project.join("tests/consumers/comq_consumer.js"))
            .args([fixture.amqp(), "receiver"])
            .args(events.iter().map(|it| fixture.exchange(it)))
            .env("NODE_PATH", project.join(".servers/node/node_modules"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let mut consumer = Self {
            lines: BufReader::new(child.stdout.take().unwrap()).lines(),
            count,
            _child: child,
        };
        assert_eq!(consumer.next_line().await, "ready");
        consumer
    }

    async fn next_line(&mut self) -> String {
        let line = timeout(TIMEOUT, self.lines.next_line()).await;
        line.expect("a message in time").unwrap().expect("a line")
    }

    /// Returns the distinct messages as `{ id, type, headers, body, toaId }`. The consumer derives
    /// `toaId` from the message's properties.
    async fn receive(mut self) -> Vec<Value> {
        let mut messages = Vec::new();
        while messages.len() < self.count {
            let message: Value = self.next_line().await.parse().unwrap();
            if !messages.contains(&message) {
                messages.push(message);
            }
        }
        messages
    }
}

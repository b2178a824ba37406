//! Runs the conformance suite against the webhook and file sinks, and against a custom sink.

use std::{fs, path::PathBuf};

use serde_json::Value;
use toa_outbox::{Builder, JsonLines};

use crate::{
    PATH, mongodb, short_timeout,
    support::{
        Behavior, MockSink, Reply, Request, SinkHarness, WebhookServer, assert_conforms, is_poison,
    },
    unlimited,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn custom_sink_conforms() {
    assert_conforms(&mongodb().await, &MockSink::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhooks_conform() {
    let target = Webhook(WebhookServer::start().await);
    assert_conforms(&mongodb().await, &target).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_conform() {
    let dir = tempfile::tempdir().unwrap();
    let active = dir.path().join("home");
    fs::create_dir(&active).unwrap();
    let target = Files {
        moved: dir.path().join("elsewhere"),
        active,
    };
    assert_conforms(&mongodb().await, &target).await;
}

struct Webhook(WebhookServer);

impl SinkHarness for Webhook {
    const BEHAVIORS: &[Behavior] = &[
        Behavior::Fails,
        Behavior::Hangs,
        Behavior::RejectsOne,
        Behavior::Panics,
        Behavior::Unavailable,
    ];

    async fn add_sink(&self, builder: Builder, name: &str, labels: &str) -> Builder {
        let sink = short_timeout(self.0.url(PATH)).build().unwrap();
        builder.sink_with(name, [labels], sink, unlimited())
    }

    async fn set_behavior(&self, fault: Behavior) {
        self.0.stop().await;
        self.0.respond_with(move |request| match fault {
            Behavior::Fails => Reply::status(500),
            Behavior::Hangs => Reply::Hang,
            Behavior::Panics => Reply::Reset,
            Behavior::RejectsOne if entities(request).into_iter().any(is_poison) => {
                Reply::status(400)
            }
            _ => Reply::status(204),
        });
        if fault != Behavior::Unavailable {
            self.0.restart().await;
        }
    }

    fn received_ids(&self) -> Vec<usize> {
        let accepted = self.0.requests_with_status(204);
        accepted.iter().flat_map(entities).collect()
    }
}

pub fn entities(request: &Request) -> Vec<usize> {
    let objects: Vec<Value> = serde_json::from_slice(&request.body).unwrap();
    objects.iter().map(entity).collect()
}

pub fn entity(object: &Value) -> usize {
    object["entity"].as_u64().unwrap() as usize
}

/// Fails the file sink by moving its directory. The sink rotates on every batch, so it notices
/// immediately.
struct Files {
    active: PathBuf,
    moved: PathBuf,
}

impl SinkHarness for Files {
    const BEHAVIORS: &[Behavior] = &[Behavior::Fails];

    async fn add_sink(&self, builder: Builder, name: &str, labels: &str) -> Builder {
        let sink = JsonLines::open(self.active.join("events")).await.unwrap();
        builder.sink(name, [labels], sink.rotate(1, 1000))
    }

    async fn set_behavior(&self, fault: Behavior) {
        let (from, to) = match fault {
            Behavior::Fails => (&self.active, &self.moved),
            _ if self.active.exists() => return,
            _ => (&self.moved, &self.active),
        };
        fs::rename(from, to).unwrap();
    }

    fn received_ids(&self) -> Vec<usize> {
        let Ok(files) = fs::read_dir(&self.active) else {
            return Vec::new();
        };
        let text = |file: Result<fs::DirEntry, _>| fs::read_to_string(file.unwrap().path());
        let texts: Vec<String> = files.map(|file| text(file).unwrap_or_default()).collect();
        let parse = |line: &str| entity(&serde_json::from_str::<Value>(line).unwrap());
        // Skip a line that is still being written.
        let lines = texts.iter().flat_map(|text| text.split_inclusive('\n'));
        lines
            .filter(|line| line.ends_with('\n'))
            .map(parse)
            .collect()
    }
}

//! Runs the conformance suite against every kind of sink. See also [`stdout`](crate::sinks::stdout).

use std::{fs, path::PathBuf, sync::OnceLock};

use serde_json::Value;
use test_support::{Proxy, Reply, Request, TestConsumer, WebhookServer, servers};
use toa_outbox::{Amqp, Builder, JsonLines, Settings};

use crate::sinks::{
    PATH,
    harness::{Behavior, MockHandler, MockSink, SinkHarness, assert_conforms, is_poison},
    mongodb, short_timeout,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn custom_sink_conforms() {
    assert_conforms(&mongodb().await, &MockSink::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handler_conforms() {
    assert_conforms(&mongodb().await, &MockHandler::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhook_conforms() {
    assert_conforms(&mongodb().await, &Webhook::start(1).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batched_webhook_conforms() {
    assert_conforms(&mongodb().await, &Webhook::start(100).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rabbitmq_conforms() {
    let rabbit = &servers().await.rabbit;
    let broker = Broker {
        uri: rabbit.uri(),
        proxy: Proxy::start(rabbit.port()).await,
        consumer: OnceLock::new(),
    };
    assert_conforms(&mongodb().await, &broker).await;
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

struct Webhook {
    server: WebhookServer,
    batch_size: usize,
}

impl Webhook {
    async fn start(batch_size: usize) -> Self {
        let server = WebhookServer::start().await;
        Self { server, batch_size }
    }
}

impl SinkHarness for Webhook {
    const BEHAVIORS: &[Behavior] = &[
        Behavior::Fails,
        Behavior::Hangs,
        Behavior::RejectsOne,
        Behavior::Panics,
        Behavior::Unavailable,
    ];

    async fn add_sink(
        &self,
        builder: Builder<mongodb::Database>,
        name: &str,
        labels: &str,
    ) -> Builder<mongodb::Database> {
        let sink = short_timeout(self.server.url(PATH)).batch_size(self.batch_size);
        builder.sink(name, [labels], sink.build().unwrap())
    }

    async fn set_behavior(&self, fault: Behavior) {
        self.server.stop().await;
        self.server.respond_with(move |request| match fault {
            Behavior::Fails => Reply::status(500),
            Behavior::Hangs => Reply::Hang,
            Behavior::Panics => Reply::Reset,
            Behavior::RejectsOne if entities(request).into_iter().any(is_poison) => {
                Reply::status(400)
            }
            _ => Reply::status(204),
        });
        if fault != Behavior::Unavailable {
            self.server.restart().await;
        }
    }

    fn received_ids(&self) -> Vec<usize> {
        let accepted = self.server.requests_with_status(204);
        accepted.iter().flat_map(entities).collect()
    }
}

pub fn entities(request: &Request) -> Vec<usize> {
    request.entities()
}

fn payload_id(payload: &Value) -> usize {
    payload["_id"].as_u64().unwrap() as usize
}

pub fn entity(object: &Value) -> usize {
    object["entity"].as_u64().unwrap() as usize
}

/// RabbitMQ behind a proxy. The consumer connects directly.
struct Broker {
    uri: String,
    proxy: Proxy,
    consumer: OnceLock<TestConsumer>,
}

impl SinkHarness for Broker {
    const BEHAVIORS: &[Behavior] = &[Behavior::Hangs, Behavior::Unavailable];

    async fn add_sink(
        &self,
        builder: Builder<mongodb::Database>,
        name: &str,
        labels: &str,
    ) -> Builder<mongodb::Database> {
        let consumer = TestConsumer::bind(&self.uri, &labels.replace('*', "created")).await;
        self.consumer.get_or_init(|| consumer);
        let settings = Settings {
            amqp: vec![format!("amqp://127.0.0.1:{}", self.proxy.port())],
            ..Settings::default()
        };
        builder.sink(name, [labels], Amqp::start(&settings).unwrap())
    }

    async fn set_behavior(&self, fault: Behavior) {
        match fault {
            Behavior::Hangs => self.proxy.blackhole(),
            Behavior::Unavailable => self.proxy.disconnect(),
            _ => self.proxy.restore(),
        }
    }

    fn received_ids(&self) -> Vec<usize> {
        let received = self.consumer.get().unwrap().received();
        let id = |body: &[u8]| payload_id(&serde_json::from_slice(body).unwrap());
        received.iter().map(|it| id(&it.body)).collect()
    }
}

/// Fails the file sink by moving its directory. The sink rotates on every batch, so it notices
/// immediately.
struct Files {
    active: PathBuf,
    moved: PathBuf,
}

impl SinkHarness for Files {
    const BEHAVIORS: &[Behavior] = &[Behavior::Fails];

    async fn add_sink(
        &self,
        builder: Builder<mongodb::Database>,
        name: &str,
        labels: &str,
    ) -> Builder<mongodb::Database> {
        let sink = JsonLines::new(self.active.join("events"));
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

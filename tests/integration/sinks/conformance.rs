//! Runs the conformance suite against custom sinks, handlers, webhooks and RabbitMQ.

use std::{sync::OnceLock, time::Duration};

use serde_json::Value;
use test_support::{EVENT, Proxy, Reply, TestConsumer, WebhookServer, shared_rabbit, store_test};
use toa_outbox::{Amqp, Settings};

use super::{
    harness::{Behavior, MockHandler, MockSink, SinkHarness, assert_conforms, is_poison},
    http::{PATH, numbers, webhook},
};
use crate::common::AnyBuilder;

#[store_test(mongodb, sql, workers = 2)]
async fn custom_sink_conforms() {
    assert_conforms(&MockSink::default()).await;
}

#[store_test(mongodb, sql, workers = 2)]
async fn handler_conforms() {
    assert_conforms(&MockHandler::default()).await;
}

#[store_test(mongodb, sql, workers = 2)]
async fn webhook_conforms() {
    assert_conforms(&Webhook::start(1).await).await;
}

#[store_test(mongodb, sql, workers = 2)]
async fn batched_webhook_conforms() {
    assert_conforms(&Webhook::start(100).await).await;
}

#[store_test(mongodb, sql, workers = 2)]
async fn rabbitmq_conforms() {
    let rabbit = shared_rabbit().await;
    let broker = Broker {
        uri: rabbit.uri(),
        proxy: Proxy::start(rabbit.port()).await,
        consumer: OnceLock::new(),
    };
    assert_conforms(&broker).await;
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

    async fn add_sink(&self, builder: AnyBuilder, name: &str, pattern: &str) -> AnyBuilder {
        // Short enough for a hung request to time out during the test.
        let sink = webhook(self.server.url(PATH)).timeout(Duration::from_secs(2));
        let sink = sink.batch_size(self.batch_size);
        builder.sink(name, &[pattern], sink.build().unwrap())
    }

    async fn set_behavior(&self, fault: Behavior) {
        self.server.stop().await;
        self.server.respond_with(move |request| match fault {
            Behavior::Fails => Reply::status(500),
            Behavior::Hangs => Reply::Hang,
            Behavior::Panics => Reply::Reset,
            Behavior::RejectsOne if numbers(request).into_iter().any(is_poison) => {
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
        accepted.iter().flat_map(numbers).collect()
    }
}

/// RabbitMQ behind a proxy. The consumer connects directly.
struct Broker {
    uri: String,
    proxy: Proxy,
    consumer: OnceLock<TestConsumer>,
}

impl SinkHarness for Broker {
    const BEHAVIORS: &[Behavior] = &[Behavior::Hangs, Behavior::Unavailable];

    async fn add_sink(&self, builder: AnyBuilder, name: &str, pattern: &str) -> AnyBuilder {
        let [created, named] = ["created", EVENT].map(|label| pattern.replace('*', label));
        let consumer = TestConsumer::bind_all(&self.uri, &[&created, &named]).await;
        self.consumer.get_or_init(|| consumer);
        let mut settings = Settings::default();
        settings.amqp = vec![format!("amqp://127.0.0.1:{}", self.proxy.port())];
        builder.sink(name, &[pattern], Amqp::start(&settings).unwrap())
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
        let payloads = received
            .iter()
            .map(|it| serde_json::from_slice::<Value>(&it.body).unwrap());
        payloads
            .map(|it| it["n"].as_u64().unwrap() as usize)
            .collect()
    }
}

//! A consumer that tracks which messages a scenario has already asserted on.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use lapin::{
    BasicProperties, Channel, Connection, ConnectionProperties, options::BasicPublishOptions,
};
use test_support::{Delivery, TestConsumer, eventually, unique};
use toa_outbox::{BatchError, Message, Outcome, Sink};
use tokio::time::Instant;

use super::{json, world::broker_uri};

/// AMQP `type` of the sentinel message that [`Consumer::flush`] publishes.
const MARKER: &str = "marker";

/// A sink that passes messages to a [`Consumer`]. Like an exchange, it drops those of labels that
/// have no subscriber.
#[derive(Clone, Default)]
pub struct Recorder(Arc<Mutex<Recording>>);

#[derive(Default)]
struct Recording {
    labels: Vec<String>,
    deliveries: Vec<Delivery>,
}

impl Recorder {
    pub fn subscribe(&self, labels: Vec<String>) -> Consumer {
        self.0.lock().unwrap().labels = labels;
        Consumer {
            source: Source::Recorder(self.clone()),
            asserted: HashSet::new(),
        }
    }
}

impl Sink for Recorder {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let Recording { labels, deliveries } = &mut *self.0.lock().unwrap();
        for message in batch {
            if labels.iter().any(|label| label == message.label()) {
                let content_type = message.content_type().into();
                deliveries.push(Delivery {
                    index: deliveries.len(),
                    received_at: Instant::now(),
                    exchange: String::new(),
                    message_id: message.row_id().to_owned(),
                    kind: message.label().to_owned(),
                    properties: BasicProperties::default().with_content_type(content_type),
                    body: message.body().to_vec(),
                });
            }
        }
        Ok(batch.iter().map(|_| Outcome::Delivered).collect())
    }
}

enum Source {
    Queue {
        queue: Box<TestConsumer>,
        exchange: String,
    },
    Recorder(Recorder),
}

pub struct Consumer {
    source: Source,
    /// Arrival indexes of the messages that a step has matched.
    asserted: HashSet<usize>,
}

impl Consumer {
    pub async fn bind(exchanges: &[String]) -> Self {
        let names: Vec<&str> = exchanges.iter().map(String::as_str).collect();
        Self {
            source: Source::Queue {
                queue: TestConsumer::bind_all(&broker_uri().await, &names)
                    .await
                    .into(),
                exchange: exchanges[0].clone(),
            },
            asserted: HashSet::new(),
        }
    }

    fn received(&self) -> Vec<Delivery> {
        match &self.source {
            Source::Queue { queue, .. } => queue.received(),
            Source::Recorder(recorder) => recorder.0.lock().unwrap().deliveries.clone(),
        }
    }

    /// Returns the received messages that no step has matched yet.
    pub fn unread(&self) -> Vec<Delivery> {
        let mut deliveries = self.received();
        deliveries
            .retain(|delivery| delivery.kind != MARKER && !self.asserted.contains(&delivery.index));
        deliveries
    }

    pub fn mark_read(&mut self, deliveries: &[Delivery]) {
        self.asserted
            .extend(deliveries.iter().map(|delivery| delivery.index));
    }

    /// Waits for an unread message that matches, and marks it read.
    pub async fn wait_for(
        &mut self,
        timeout: Duration,
        matches: impl Fn(&Delivery) -> bool,
    ) -> Delivery {
        let wait = eventually(timeout * 2, "a message", async || {
            self.unread().into_iter().find(&matches)
        });
        let result = tokio::time::timeout(timeout, wait).await;
        let delivery = result
            .unwrap_or_else(|_| panic!("no match in {timeout:?}, got {:#?}", self.describe()));
        self.mark_read(std::slice::from_ref(&delivery));
        delivery
    }

    /// Waits until every message the broker has accepted so far is received. Queues are FIFO, so
    /// it is enough to publish a marker and wait for it.
    pub async fn flush(&self) {
        let Source::Queue { exchange, .. } = &self.source else {
            return;
        };
        let id = unique(MARKER);
        let channel = channel().await;
        let properties = BasicProperties::default()
            .with_type(MARKER.into())
            .with_message_id(id.as_str().into());
        let options = BasicPublishOptions::default();
        let publish = channel.basic_publish(
            exchange.as_str().into(),
            "".into(),
            options,
            b"",
            properties,
        );
        publish.await.expect("a marker");
        eventually(Duration::from_secs(10), "the marker", async || {
            self.received()
                .iter()
                .any(|delivery| delivery.message_id == id)
        })
        .await;
    }

    /// Formats the received messages for failure output.
    pub fn describe(&self) -> Vec<String> {
        let show = |delivery: Delivery| {
            format!(
                "{} {}",
                delivery.kind,
                String::from_utf8_lossy(&delivery.body)
            )
        };
        let prefix = |order| {
            if self.asserted.contains(&order) {
                ""
            } else {
                "unread: "
            }
        };
        let deliveries = self.received().into_iter();
        deliveries
            .filter(|delivery| delivery.kind != MARKER)
            .map(|delivery| prefix(delivery.index).to_owned() + &show(delivery))
            .collect()
    }
}

/// Returns the `_id` in the message body, if any.
pub fn pot_id(delivery: &Delivery) -> Option<String> {
    let body = json::body(delivery).ok()?;
    Some(body.get("_id")?.as_str()?.to_owned())
}

/// Opens a channel on a new connection that bypasses the fault-injection proxy.
pub async fn channel() -> Channel {
    let uri = broker_uri().await;
    let connection = Connection::connect(&uri, ConnectionProperties::default()).await;
    connection
        .expect("RabbitMQ")
        .create_channel()
        .await
        .expect("a channel")
}

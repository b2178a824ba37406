//! What a drain needs in order to run on RabbitMQ, Kafka and a file.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use crate::{sidecar::Sink, workload::Event};

/// The queue, topic or file that receives the events of one component.
pub trait Destination: Sized + 'static {
    /// The most messages that a poller keeps unacknowledged.
    const WINDOW: usize;

    /// Whether messages carry [`Message::key`] and [`Message::created_at`]. If not, a poller does
    /// not read them.
    const IS_KEYED: bool;

    /// Returns the broker's address. Every function starts the broker if it is not running yet.
    async fn address() -> String;

    /// Returns the sidecar's sink for this broker, with default settings except for `order`.
    async fn sink(order: Option<&'static str>) -> Sink;

    async fn broker_cpu_time() -> Duration;

    async fn create(component: String) -> Self;

    fn component(&self) -> &str;

    /// Returns the number of messages since the last purge.
    async fn len(&self) -> usize;

    /// Discards all messages, and returns their number.
    async fn purge(&self) -> usize;

    /// Panics unless the messages are the first `count` events of the workload, unchanged and
    /// addressed as the sidecar does. May consume them.
    async fn verify(&self, count: usize);

    /// Connects the bare client. The function sends a message and waits for its acknowledgement.
    async fn sender(&self) -> impl AsyncFn(Message);

    async fn delete(&self);
}

/// A destination that pushes its messages to a consumer.
pub trait Consumable: Destination {
    /// Consumes the first `count` events since the last purge. Returns when each number arrived.
    async fn receive(&self, count: usize) -> HashMap<usize, Instant>;
}

/// An event as a baseline sends it.
pub struct Message {
    pub id: String,
    pub name: String,
    pub body: Vec<u8>,
    #[cfg_attr(
        not(feature = "kafka"),
        expect(dead_code, reason = "only Kafka sends it")
    )]
    pub key: Option<String>,
    /// In Unix milliseconds.
    #[cfg_attr(
        not(feature = "kafka"),
        expect(dead_code, reason = "only Kafka sends it")
    )]
    pub created_at: Option<i64>,
}

impl From<Event> for Message {
    fn from(event: Event) -> Self {
        Self {
            id: uuid::Uuid::now_v7().to_string(),
            name: event.name.into(),
            body: event.json().into(),
            key: None,
            created_at: None,
        }
    }
}

//! An AMQP consumer that records every delivery.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use futures::StreamExt;
use lapin::{
    BasicProperties, Channel, Connection, ConnectionProperties, Consumer, ExchangeKind,
    options::{
        BasicAckOptions, BasicConsumeOptions, ExchangeDeclareOptions, QueueBindOptions,
        QueueDeclareOptions,
    },
    types::{AMQPValue, FieldTable, ShortString},
};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::unique;

/// A message received from the broker.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// The zero-based position in this consumer's arrival order.
    pub index: usize,
    pub received_at: Instant,
    pub exchange: String,
    /// The AMQP `message_id` property, or empty if unset.
    pub message_id: String,
    /// The AMQP `type` property, or empty if unset.
    pub kind: String,
    pub properties: BasicProperties,
    pub body: Vec<u8>,
}

impl Delivery {
    /// Returns the identity used to detect duplicates.
    pub fn key(&self) -> (String, String, String) {
        (
            self.exchange.clone(),
            self.message_id.clone(),
            self.kind.clone(),
        )
    }
}

/// A queue bound to fanout exchanges, and the deliveries received from it.
pub struct TestConsumer {
    queue: String,
    log: watch::Sender<Log>,
    /// Keeps the connection open while consuming.
    connection: Option<Connection>,
}

#[derive(Default)]
struct Log {
    deliveries: Vec<Delivery>,
    keys: HashSet<(String, String, String)>,
    /// Why the consumer stream ended, if it has.
    close_reason: Option<String>,
}

impl Log {
    fn push(&mut self, delivery: lapin::message::Delivery) {
        let text = |value: &Option<ShortString>| {
            value.as_ref().map(ToString::to_string).unwrap_or_default()
        };
        let delivery = Delivery {
            index: self.deliveries.len(),
            received_at: Instant::now(),
            exchange: delivery.exchange.to_string(),
            message_id: text(delivery.properties.message_id()),
            kind: text(delivery.properties.kind()),
            properties: delivery.properties,
            body: delivery.data,
        };
        self.keys.insert(delivery.key());
        self.deliveries.push(delivery);
    }
}

impl TestConsumer {
    /// Declares a durable fanout exchange, binds a new queue to it and starts consuming.
    pub async fn bind(uri: &str, exchange: &str) -> Self {
        Self::bind_all(uri, &[exchange]).await
    }

    /// Like [`bind`](Self::bind), but binds one queue to several exchanges.
    pub async fn bind_all(uri: &str, exchanges: &[&str]) -> Self {
        // Durable, so that publisher confirms behave as in production. Exclusive, so that the queue
        // is deleted with the connection.
        let options = QueueDeclareOptions {
            durable: true,
            exclusive: true,
            ..Default::default()
        };
        let arguments = FieldTable::default();
        let (mut consumer, connection) = Self::declare(uri, exchanges, options, arguments).await;

        let channel = connection.create_channel().await.expect("a channel");
        let stream = consume(&channel, &consumer.queue, true).await;
        let log = consumer.log.clone();
        tokio::spawn(async move { record(stream, log).await });
        consumer.connection = Some(connection);
        consumer
    }

    /// Binds a durable queue without consuming, so that messages survive a broker restart. Read
    /// them with [`drain`](Self::drain).
    pub async fn queue(uri: &str, exchange: &str) -> Self {
        Self::queue_with_type(uri, &[exchange], "classic").await
    }

    /// Like [`queue`](Self::queue), with several exchanges and a queue type such as `quorum`.
    pub async fn queue_with_type(uri: &str, exchanges: &[&str], kind: &str) -> Self {
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
        let durable = QueueDeclareOptions::durable();
        let (consumer, connection) = Self::declare(uri, exchanges, durable, arguments).await;
        connection
            .close(200, "bound".into())
            .await
            .expect("a clean close");
        consumer
    }

    /// Consumes the messages that are currently in a queue created by [`queue`](Self::queue).
    pub async fn drain(&self, uri: &str) {
        let connection = connect(uri).await;
        let channel = connection.create_channel().await.expect("a channel");
        let passive = QueueDeclareOptions::durable().passive();
        let queue =
            channel.queue_declare(self.queue.as_str().into(), passive, FieldTable::default());
        let count = queue.await.expect("the queue").message_count() as usize;

        let mut messages = consume(&channel, &self.queue, false).await.take(count);
        let ack_all = BasicAckOptions { multiple: true };
        let (mut last, mut received) = (None, 0);
        while let Some(message) = timeout(DRAIN_TIMEOUT, messages.next())
            .await
            .expect("a queued message before the timeout")
        {
            let message = message.expect("a message");
            let acker = message.acker.clone();
            self.log.send_modify(|log| log.push(message));
            received += 1;
            // Quorum queues limit unacknowledged deliveries to a few thousand.
            if received % 1000 == 0 {
                acker.ack(ack_all).await.expect("a successful ack");
            } else {
                last = Some(acker);
            }
        }
        // Messages beyond `count` stay unacknowledged and are requeued on close.
        if let Some(last) = last.filter(|_| received % 1000 > 0) {
            last.ack(ack_all).await.expect("a successful ack");
        }
        connection
            .close(200, "drained".into())
            .await
            .expect("a clean close");
    }

    /// Returns all deliveries in arrival order.
    pub fn received(&self) -> Vec<Delivery> {
        self.log.borrow().deliveries.clone()
    }

    /// Returns the number of deliveries, including duplicates.
    pub fn count(&self) -> usize {
        self.log.borrow().deliveries.len()
    }

    /// Returns the number of distinct messages.
    pub fn distinct(&self) -> usize {
        self.log.borrow().keys.len()
    }

    /// Returns every delivery of a message after its first.
    pub fn duplicates(&self) -> Vec<Delivery> {
        let mut seen = HashSet::new();
        let mut deliveries = self.received();
        deliveries.retain(|delivery| !seen.insert(delivery.key()));
        deliveries
    }

    /// Returns the highest delivery count of any message.
    pub fn max_deliveries(&self) -> usize {
        let mut counts = HashMap::<_, usize>::new();
        for delivery in self.received() {
            *counts.entry(delivery.key()).or_default() += 1;
        }
        counts.into_values().max().unwrap_or_default()
    }

    /// Waits for `distinct` distinct messages. Panics after `limit`.
    pub async fn wait_for(&self, distinct: usize, limit: Duration) {
        let mut log = self.log.subscribe();
        let wait = log.wait_for(|log| log.keys.len() >= distinct);
        if timeout(limit, wait).await.is_err() {
            let log = self.log.borrow();
            panic!(
                "timed out after {limit:?} waiting for {distinct} messages: got {} in {} deliveries{}",
                log.keys.len(),
                log.deliveries.len(),
                log.close_reason
                    .as_ref()
                    .map(|reason| format!(", then the consumer ended: {reason}"))
                    .unwrap_or_default(),
            );
        }
    }

    async fn declare(
        uri: &str,
        exchanges: &[&str],
        options: QueueDeclareOptions,
        arguments: FieldTable,
    ) -> (Self, Connection) {
        let connection = connect(uri).await;
        let channel = connection.create_channel().await.expect("a channel");
        let queue = unique("consumer");

        let no_args = FieldTable::default;
        channel
            .queue_declare(queue.as_str().into(), options, arguments)
            .await
            .expect("a queue");
        for &exchange in exchanges {
            let durable = ExchangeDeclareOptions {
                durable: true,
                ..Default::default()
            };
            let declare =
                channel.exchange_declare(exchange.into(), ExchangeKind::Fanout, durable, no_args());
            declare.await.expect("a durable fanout exchange");

            let key = ShortString::default();
            let bind = channel.queue_bind(
                queue.as_str().into(),
                exchange.into(),
                key,
                QueueBindOptions::default(),
                no_args(),
            );
            bind.await.expect("a binding");
        }
        channel
            .close(200, "declared".into())
            .await
            .expect("a clean close");

        (
            Self {
                queue,
                log: watch::Sender::default(),
                connection: None,
            },
            connection,
        )
    }
}

/// Timeout for each message while draining a queue.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

async fn connect(uri: &str) -> Connection {
    Connection::connect(uri, ConnectionProperties::default())
        .await
        .expect("a connection to RabbitMQ")
}

async fn consume(channel: &Channel, queue: &str, no_ack: bool) -> Consumer {
    let options = BasicConsumeOptions {
        no_ack,
        ..Default::default()
    };
    let consumer = channel.basic_consume(
        queue.into(),
        ShortString::default(),
        options,
        FieldTable::default(),
    );
    consumer.await.expect("a consumer")
}

async fn record(mut consumer: Consumer, log: watch::Sender<Log>) {
    let mut reason = "cancelled".to_owned();
    while let Some(message) = consumer.next().await {
        match message {
            Ok(message) => log.send_modify(|log| log.push(message)),
            Err(error) => reason = error.to_string(),
        }
    }
    log.send_modify(|log| log.close_reason = Some(reason));
}

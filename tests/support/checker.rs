//! A consumer that writes down what really arrives.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, ExchangeDeclareOptions, QueueBindOptions,
    QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties, Consumer, ExchangeKind};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::unique;

/// One message as it arrived.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// Its place among all deliveries of its checker, from 0.
    pub index: usize,
    /// When it arrived.
    pub received_at: Instant,
    /// The exchange it came through.
    pub exchange: String,
    /// The property; empty where there is none.
    pub message_id: String,
    /// The property `type`; empty where there is none.
    pub kind: String,
    /// All properties.
    pub properties: BasicProperties,
    /// The body.
    pub body: Vec<u8>,
}

impl Delivery {
    /// What makes two deliveries the same message.
    pub fn key(&self) -> (String, String, String) {
        (
            self.exchange.clone(),
            self.message_id.clone(),
            self.kind.clone(),
        )
    }
}

/// A queue on fanout exchanges, and everything that came through it.
pub struct TestConsumer {
    queue: String,
    log: watch::Sender<Log>,
    /// Open while it consumes.
    connection: Option<Connection>,
}

#[derive(Default)]
struct Log {
    deliveries: Vec<Delivery>,
    keys: HashSet<(String, String, String)>,
    /// Why nothing comes any more.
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
    /// Declares the exchange as durable fanout, binds a queue of its own and consumes from now on.
    pub async fn bind(uri: &str, exchange: &str) -> Self {
        Self::bind_all(uri, &[exchange]).await
    }

    /// The same for several exchanges, through one queue.
    pub async fn bind_all(uri: &str, exchanges: &[&str]) -> Self {
        // Durable, so that a confirm means as much as with a real consumer; exclusive, so that the
        // queue goes with us.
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

    /// Only lets a durable queue collect what comes, which survives the broker's restart;
    /// [`drain`](Self::drain) reads it.
    pub async fn queue(uri: &str, exchange: &str) -> Self {
        Self::queue_with_type(uri, &[exchange], "classic").await
    }

    /// The same for several exchanges, by a queue of a type such as `quorum`.
    pub async fn queue_with_type(uri: &str, exchanges: &[&str], kind: &str) -> Self {
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
        let durable = QueueDeclareOptions::durable();
        let (consumer, connection) = Self::declare(uri, exchanges, durable, arguments).await;
        connection.close(200, "bound".into()).await.expect("closed");
        consumer
    }

    /// Takes everything out of the queue of [`Checker::queue`]; the next call takes what has come
    /// since.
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
            .expect("the queue gives what it has")
        {
            let message = message.expect("a message");
            let acker = message.acker.clone();
            self.log.send_modify(|log| log.push(message));
            received += 1;
            // A quorum queue gives no more than some thousand that are not acknowledged.
            if received % 1000 == 0 {
                acker.ack(ack_all).await.expect("acknowledged");
            } else {
                last = Some(acker);
            }
        }
        // What has come beyond them goes back into the queue.
        if let Some(last) = last.filter(|_| received % 1000 > 0) {
            last.ack(ack_all).await.expect("acknowledged");
        }
        connection
            .close(200, "drained".into())
            .await
            .expect("closed");
    }

    /// Every delivery so far, in order.
    pub fn received(&self) -> Vec<Delivery> {
        self.log.borrow().deliveries.clone()
    }

    /// How many deliveries there were.
    pub fn count(&self) -> usize {
        self.log.borrow().deliveries.len()
    }

    /// How many different messages there were.
    pub fn distinct(&self) -> usize {
        self.log.borrow().keys.len()
    }

    /// The deliveries of messages that had been delivered before.
    pub fn duplicates(&self) -> Vec<Delivery> {
        let mut seen = HashSet::new();
        let mut deliveries = self.received();
        deliveries.retain(|delivery| !seen.insert(delivery.key()));
        deliveries
    }

    /// How often the message came that came most often.
    pub fn max_deliveries(&self) -> usize {
        let mut counts = HashMap::<_, usize>::new();
        for delivery in self.received() {
            *counts.entry(delivery.key()).or_default() += 1;
        }
        counts.into_values().max().unwrap_or_default()
    }

    /// Waits for so many different messages; panics, saying what did come, when they do not within
    /// `deadline`.
    pub async fn wait_for(&self, distinct: usize, limit: Duration) {
        let mut log = self.log.subscribe();
        let wait = log.wait_for(|log| log.keys.len() >= distinct);
        if timeout(limit, wait).await.is_err() {
            let log = self.log.borrow();
            panic!(
                "not within {limit:?}: {distinct} messages; there are {}, in {} deliveries{}",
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
        let queue = unique("checker");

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
        channel.close(200, "declared".into()).await.expect("closed");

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

/// How long a queue may take to give one message it has.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

async fn connect(uri: &str) -> Connection {
    Connection::connect(uri, ConnectionProperties::default())
        .await
        .expect("RabbitMQ")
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

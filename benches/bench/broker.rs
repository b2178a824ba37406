//! The RabbitMQ broker that the benchmarks share, and the bare client as a baseline.

use std::{
    collections::{BTreeSet, HashMap},
    time::{Duration, Instant},
};

use futures::{StreamExt, future::join_all};
use lapin::{
    BasicProperties, Channel, Connection, Consumer, ExchangeKind, PublisherConfirm,
    message::Delivery, options::*, types::FieldTable,
};
use test_support::Rabbit;
use tokio::sync::{OnceCell, mpsc};

use crate::{
    destination::{Consumable, Destination, Message},
    sidecar::Sink,
    workload::{Event, NAMES},
};

/// The id and arrival time of each message.
pub type Arrivals = mpsc::UnboundedReceiver<(String, Instant)>;

pub struct Broker {
    pub rabbit: Rabbit,
    /// Publishes nothing, so that its requests do not wait behind messages.
    channel: Channel,
    _connection: Connection,
}

/// Returns the broker, starting it on first use.
pub async fn broker() -> &'static Broker {
    static BROKER: OnceCell<Broker> = OnceCell::const_new();
    let start = async || {
        // Debezium sends no heartbeats while it is suspended.
        let rabbit = Rabbit::start_with(&["heartbeat = 0"]).await;
        let (_connection, channel) = connect(&rabbit.uri()).await;
        Broker {
            rabbit,
            channel,
            _connection,
        }
    };
    BROKER.get_or_init(start).await
}

async fn connect(uri: &str) -> (Connection, Channel) {
    let connection = Connection::connect(uri, Default::default()).await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    (connection, channel)
}

/// A durable queue that is bound to one durable fanout exchange per event name.
#[derive(Clone)]
pub struct Queue {
    /// The name of the queue, and the prefix of its exchanges.
    pub component: String,
    channel: &'static Channel,
}

impl Queue {
    /// Declares the exchanges of `component`, and binds the queue to them.
    pub async fn bind(&self, component: &str) {
        for name in NAMES {
            self.bind_event(component, name).await;
        }
    }

    /// Like [`bind`](Self::bind), for only one event name.
    pub async fn bind_event(&self, component: &str, name: &str) {
        let (channel, no_args) = (self.channel, FieldTable::default);
        let (queue, exchange) = (&*self.component, &*exchange(component, name));
        let durable = ExchangeDeclareOptions {
            durable: true,
            ..Default::default()
        };
        let kind = ExchangeKind::Fanout;
        let declare = channel.exchange_declare(exchange.into(), kind, durable, no_args());
        declare.await.unwrap();

        let (key, options) = ("".into(), QueueBindOptions::default());
        let bind = channel.queue_bind(queue.into(), exchange.into(), key, options, no_args());
        bind.await.unwrap();
    }

    async fn consumer(&self, channel: &Channel) -> Consumer {
        let options = BasicConsumeOptions {
            no_ack: true,
            ..Default::default()
        };
        let (name, no_args) = ((*self.component).into(), FieldTable::default());
        let request = channel.basic_consume(name, "".into(), options, no_args);
        request.await.unwrap()
    }
}

impl Destination for Queue {
    /// A larger window does not improve throughput.
    const WINDOW: usize = 1000;

    const IS_KEYED: bool = false;

    async fn address() -> String {
        broker().await.rabbit.uri()
    }

    async fn sink(order: Option<&'static str>) -> Sink {
        order.map_or(Sink::Amqp, Sink::OrderedAmqp)
    }

    async fn broker_cpu_time() -> Duration {
        broker().await.rabbit.cpu_time()
    }

    async fn create(component: String) -> Self {
        let channel = &broker().await.channel;
        let options = QueueDeclareOptions::durable();
        let request = channel.queue_declare((*component).into(), options, FieldTable::default());
        request.await.unwrap();
        let queue = Self { component, channel };
        queue.bind(&queue.component).await;
        queue
    }

    fn component(&self) -> &str {
        &self.component
    }

    async fn len(&self) -> usize {
        let passive = QueueDeclareOptions {
            passive: true,
            ..Default::default()
        };
        let (name, no_args) = ((*self.component).into(), FieldTable::default());
        let queue = self.channel.queue_declare(name, passive, no_args).await;
        queue.unwrap().message_count() as usize
    }

    async fn purge(&self) -> usize {
        let (name, options) = ((*self.component).into(), QueuePurgeOptions::default());
        self.channel.queue_purge(name, options).await.unwrap() as usize
    }

    /// Empties the queue, and checks that each message is persistent and from its name's exchange.
    async fn verify(&self, count: usize) {
        let queued = self.len().await;
        let (connection, channel) = connect(&broker().await.rabbit.uri()).await;
        let mut messages = self.consumer(&channel).await.take(queued);
        let mut numbers = BTreeSet::new();
        while let Some(message) = messages.next().await {
            let message = message.unwrap();
            let event = Event::verify(&message.data);
            let expected = exchange(&self.component, event.name);
            assert_eq!(message.exchange.as_str(), expected);
            assert_eq!(*message.properties.delivery_mode(), Some(2));
            numbers.insert(event.order.number as usize);
        }
        connection.close(200, "OK".into()).await.unwrap();
        assert!(numbers.into_iter().eq(0..count), "events were lost");
    }

    async fn sender(&self) -> impl AsyncFn(Message) {
        let publisher = Publisher::new(self).await;
        async move |message| publisher.publish(message).await
    }

    async fn delete(&self) {
        let (name, options) = ((*self.component).into(), QueueDeleteOptions::default());
        self.channel.queue_delete(name, options).await.unwrap();
    }
}

impl Consumable for Queue {
    async fn receive(&self, count: usize) -> HashMap<usize, Instant> {
        let (connection, channel) = connect(&Self::address().await).await;
        let mut consumer = self.consumer(&channel).await;

        let mut arrivals = HashMap::new();
        while arrivals.len() < count {
            let message = consumer.next().await.expect("an open channel").unwrap();
            let now = Instant::now();
            arrivals.entry(Event::number(&message.data)).or_insert(now);
        }

        connection.close(200, "OK".into()).await.unwrap();
        arrivals
    }
}

fn exchange(component: &str, name: &str) -> String {
    format!("{component}.{name}")
}

/// Consumes `queues` until they are deleted.
pub async fn consume<'a>(queues: impl IntoIterator<Item = &'a Queue>) -> Arrivals {
    let (sender, arrivals) = mpsc::unbounded_channel();
    let consumers = queues
        .into_iter()
        .map(|queue| queue.consumer(queue.channel));
    for mut consumer in join_all(consumers).await {
        let sender = sender.clone();
        tokio::spawn(async move {
            while let Some(Ok(delivery)) = consumer.next().await {
                let id = delivery.properties.message_id().as_ref().expect("an id");
                let _ = sender.send((id.to_string(), Instant::now()));
            }
        });
    }
    arrivals
}

/// Consumes a queue on a connection of its own, and notes when each message arrived.
pub struct Subscription {
    connection: Connection,
    deliveries: mpsc::UnboundedReceiver<(Delivery, Instant)>,
}

impl Subscription {
    pub async fn open(queue: &Queue) -> Self {
        let (connection, channel) = connect(&Queue::address().await).await;
        let mut consumer = queue.consumer(&channel).await;

        let (sender, deliveries) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Some(Ok(delivery)) = consumer.next().await {
                // Fails only after `close`.
                let _ = sender.send((delivery, Instant::now()));
            }
        });
        Self {
            connection,
            deliveries,
        }
    }

    pub async fn next(&mut self) -> (Delivery, Instant) {
        self.deliveries.recv().await.expect("an open channel")
    }

    pub async fn close(self) {
        let closing = self.connection.close(200, "OK".into());
        closing.await.expect("an open connection");
    }
}

/// Publishes the events of one component with the bare client, on a connection of its own.
pub struct Publisher {
    component: String,
    channel: Channel,
    _connection: Connection,
}

impl Publisher {
    pub async fn new(queue: &Queue) -> Self {
        Self::connect(&Queue::address().await, &queue.component).await
    }

    pub async fn connect(uri: &str, component: &str) -> Self {
        let (_connection, channel) = connect(uri).await;
        channel.confirm_select(Default::default()).await.unwrap();
        Self {
            component: component.into(),
            channel,
            _connection,
        }
    }

    /// Publishes a message and waits for its confirm.
    pub async fn publish(&self, message: Message) {
        assert!(self.send(message).await.await.unwrap().is_ack());
    }

    /// Publishes a message and returns a future for its confirm.
    pub async fn send(&self, Message { id, name, body, .. }: Message) -> PublisherConfirm {
        let exchange = exchange(&self.component, &name).into();
        // Set the same options and properties as the relay, because each costs the broker time.
        let options = BasicPublishOptions {
            mandatory: true,
            immediate: false,
        };
        let properties = BasicProperties::default()
            .with_delivery_mode(2)
            .with_content_type("application/json".into())
            .with_headers(FieldTable::default())
            .with_message_id(id.into())
            .with_type(name.into())
            .with_app_id((*self.component).into())
            .with_timestamp(1_700_000_000);
        let channel = &self.channel;
        let publish = channel.basic_publish(exchange, "".into(), options, &body, properties);
        publish.await.unwrap()
    }
}

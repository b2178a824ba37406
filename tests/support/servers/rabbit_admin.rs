//! Declares, inspects and deletes RabbitMQ exchanges and queues from outside the relay.

use lapin::{
    Channel, Connection, ConnectionProperties, ExchangeKind,
    message::BasicGetMessage,
    options::{
        BasicGetOptions, ExchangeDeclareOptions, ExchangeDeleteOptions, QueueBindOptions,
        QueueDeclareOptions,
    },
    types::{AMQPValue, FieldTable},
};

use crate::unique;

/// A connection for managing a broker's topology. Every method panics if the broker refuses.
pub struct BrokerAdmin {
    _connection: Connection,
    channel: Channel,
}

impl BrokerAdmin {
    pub async fn connect(uri: &str) -> Self {
        let connection = Connection::connect(uri, ConnectionProperties::default())
            .await
            .unwrap();
        let channel = connection.create_channel().await.unwrap();
        Self {
            _connection: connection,
            channel,
        }
    }

    pub async fn delete_exchange(&self, exchange: &str) {
        let options = ExchangeDeleteOptions::default();
        self.channel
            .exchange_delete(exchange.into(), options)
            .await
            .unwrap();
    }

    /// Declares a durable fanout exchange, as the AMQP sink does.
    pub async fn declare_fanout(&self, exchange: &str) {
        self.declare_exchange(exchange, ExchangeKind::Fanout).await;
    }

    /// Declares a durable exchange of the given type.
    pub async fn declare_exchange(&self, exchange: &str, kind: ExchangeKind) {
        let options = ExchangeDeclareOptions {
            durable: true,
            ..Default::default()
        };
        self.declare_with(exchange, kind, options, FieldTable::default())
            .await;
    }

    /// Declares an exchange that refuses every message.
    pub async fn declare_internal(&self, exchange: &str) {
        let options = ExchangeDeclareOptions {
            internal: true,
            ..Default::default()
        };
        self.declare_with(
            exchange,
            ExchangeKind::Fanout,
            options,
            FieldTable::default(),
        )
        .await;
    }

    pub async fn declare_with(
        &self,
        exchange: &str,
        kind: ExchangeKind,
        options: ExchangeDeclareOptions,
        arguments: FieldTable,
    ) {
        self.channel
            .exchange_declare(exchange.into(), kind, options, arguments)
            .await
            .unwrap();
    }

    /// Binds a queue that rejects publishes beyond `max_length` messages, and returns its name.
    pub async fn bounded_queue(&self, exchange: &str, max_length: i32) -> String {
        let mut arguments = FieldTable::default();
        arguments.insert("x-max-length".into(), AMQPValue::LongInt(max_length));
        arguments.insert(
            "x-overflow".into(),
            AMQPValue::LongString("reject-publish".into()),
        );
        self.queue_with(exchange, ExchangeKind::Fanout, "", arguments)
            .await
    }

    /// Binds a stream queue to the exchange and returns its name.
    pub async fn stream(&self, exchange: &str) -> String {
        self.bind_stream(exchange, ExchangeKind::Fanout, "").await
    }

    /// Binds a stream queue to an exchange of any type with a routing key, and returns its name.
    pub async fn bind_stream(&self, exchange: &str, kind: ExchangeKind, key: &str) -> String {
        let mut arguments = FieldTable::default();
        arguments.insert(
            "x-queue-type".into(),
            AMQPValue::LongString("stream".into()),
        );
        self.queue_with(exchange, kind, key, arguments).await
    }

    /// Binds a durable queue to a fanout exchange and returns its name.
    pub async fn queue(&self, exchange: &str) -> String {
        self.bind_queue(exchange, ExchangeKind::Fanout, "").await
    }

    /// Binds a durable queue to an exchange of any type with a routing key, and returns its name.
    pub async fn bind_queue(&self, exchange: &str, kind: ExchangeKind, key: &str) -> String {
        self.queue_with(exchange, kind, key, FieldTable::default())
            .await
    }

    /// Removes and returns the next message of a queue, if any.
    pub async fn get(&self, queue: &str) -> Option<BasicGetMessage> {
        let options = BasicGetOptions { no_ack: true };
        self.channel.basic_get(queue.into(), options).await.unwrap()
    }

    /// Declares and binds a durable queue with these arguments, and returns its name.
    pub async fn queue_with(
        &self,
        exchange: &str,
        kind: ExchangeKind,
        key: &str,
        arguments: FieldTable,
    ) -> String {
        self.declare_exchange(exchange, kind).await;
        let queue = unique("queue");
        self.declare_queue(&queue, arguments).await;
        self.bind(&queue, exchange, key, FieldTable::default())
            .await;
        queue
    }

    /// Declares a durable queue, which only the default exchange routes to.
    pub async fn declare_queue(&self, queue: &str, arguments: FieldTable) {
        let durable = QueueDeclareOptions::durable();
        self.channel
            .queue_declare(queue.into(), durable, arguments)
            .await
            .unwrap();
    }

    pub async fn bind(&self, queue: &str, exchange: &str, key: &str, arguments: FieldTable) {
        let options = QueueBindOptions::default();
        self.channel
            .queue_bind(
                queue.into(),
                exchange.into(),
                key.into(),
                options,
                arguments,
            )
            .await
            .unwrap();
    }

    /// Returns the number of ready messages in a queue.
    pub async fn depth(&self, queue: &str) -> u32 {
        let passive = QueueDeclareOptions::durable().passive();
        let declare = self
            .channel
            .queue_declare(queue.into(), passive, FieldTable::default());
        declare.await.unwrap().message_count()
    }

    pub async fn delete_queue(&self, queue: &str) {
        let options = lapin::options::QueueDeleteOptions::default();
        self.channel
            .queue_delete(queue.into(), options)
            .await
            .unwrap();
    }
}

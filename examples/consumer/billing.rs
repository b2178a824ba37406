//! The queue topology and the consumer loop.

use std::time::Duration;

use bson::doc;
use futures::TryStreamExt;
use lapin::{
    Channel, ExchangeKind,
    message::Delivery,
    options::{BasicRejectOptions, ExchangeDeclareOptions, QueueDeclareOptions},
    types::{AMQPValue, FieldTable},
};
use mongodb::{ClientSession, Database};
use serde::Deserialize;
use toa_outbox::{BoxError, Inbox};

/// How many times RabbitMQ redelivers a message before dead-lettering it.
const DELIVERY_LIMIT: i32 = 5;

/// Pause before requeueing a failed message, because RabbitMQ redelivers it immediately.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
struct Order {
    #[serde(rename = "_id")]
    id: String,
    total: f64,
}

/// Declares `queue`, bound to `exchange`, and its dead-letter exchange and queue, `<queue>.dead`.
pub async fn declare(channel: &Channel, queue: &str, exchange: &str) -> lapin::Result<()> {
    let text = |value: &str| AMQPValue::LongString(value.into());
    let dead = format!("{queue}.dead");

    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), text("quorum"));
    // Inspecting a dead letter requeues it, and RabbitMQ 4 drops it after 20 requeues by default.
    arguments.insert("x-delivery-limit".into(), i32::MAX.into());
    declare_bound(channel, &dead, &dead, arguments).await?;

    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), text("quorum"));
    arguments.insert("x-delivery-limit".into(), DELIVERY_LIMIT.into());
    arguments.insert("x-dead-letter-exchange".into(), text(&dead));
    // Keep a message until the dead-letter queue confirms it. This requires `reject-publish`.
    arguments.insert("x-dead-letter-strategy".into(), text("at-least-once"));
    arguments.insert("x-overflow".into(), text("reject-publish"));
    declare_bound(channel, queue, exchange, arguments).await
}

/// Declares a durable fanout exchange and a durable queue bound to it.
async fn declare_bound(
    channel: &Channel,
    queue: &str,
    exchange: &str,
    arguments: FieldTable,
) -> lapin::Result<()> {
    let durable = ExchangeDeclareOptions {
        durable: true,
        ..Default::default()
    };
    channel
        .exchange_declare(
            exchange.into(),
            ExchangeKind::Fanout,
            durable,
            Default::default(),
        )
        .await?;
    channel
        .queue_declare(queue.into(), QueueDeclareOptions::durable(), arguments)
        .await?;
    channel
        .queue_bind(
            queue.into(),
            exchange.into(),
            "".into(),
            Default::default(),
            Default::default(),
        )
        .await
}

/// Bills each order in `queue` once. Returns an error when the subscription ends.
pub async fn consume(channel: &Channel, queue: &str, database: &Database) -> Result<(), BoxError> {
    let inbox = Inbox::open(database).await?;
    // A crash counts as a failed delivery of every prefetched message, so prefetch only one.
    channel.basic_qos(1, Default::default()).await?;
    let mut deliveries = channel
        .basic_consume(
            queue.into(),
            "".into(),
            Default::default(),
            Default::default(),
        )
        .await?;

    while let Some(delivery) = deliveries.try_next().await? {
        let work = async |session: &mut ClientSession| bill(database, session, &delivery).await;
        match inbox.once("billing", &delivery.properties, work).await {
            // The transaction has committed, or the message is a duplicate. After a crash before
            // the ack, RabbitMQ redelivers the message and the inbox skips it.
            Ok(_) => delivery.ack(Default::default()).await?,
            Err(error) => {
                tracing::warn!(%error, "billing failed, requeueing the message");
                tokio::time::sleep(RETRY_DELAY).await;
                delivery
                    .reject(BasicRejectOptions { requeue: true })
                    .await?
            }
        };
    }
    Err(format!("the broker cancelled the subscription to {queue}").into())
}

async fn bill(
    database: &Database,
    session: &mut ClientSession,
    delivery: &Delivery,
) -> Result<(), BoxError> {
    let order: Order = serde_json::from_slice(&delivery.data)?;
    let bill = doc! { "order": order.id, "total": order.total };
    database
        .collection("bills")
        .insert_one(bill)
        .session(session)
        .await?;
    Ok(())
}

//! A queue that a service reads, and messages that must not hold up the others.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use lapin::{
    Channel, Connection, ConnectionProperties,
    options::QueueDeclareOptions,
    types::{AMQPValue, FieldTable},
};
use toa_outbox::{BoxError, Component, Delivery, Event, Inbox, Outbox, Queue, RowId};
use tokio::{task::JoinHandle, time::sleep};

use crate::{
    rig::{PATIENCE, Rig},
    support::{ReplicaSet, eventually},
};

/// What was handled, in this order.
#[derive(Clone, Default)]
struct Handled(Arc<Mutex<Vec<i32>>>);

impl Handled {
    fn add(&self, number: i32) {
        self.0.lock().unwrap().push(number);
    }

    fn all(&self) -> Vec<i32> {
        self.0.lock().unwrap().clone()
    }

    async fn wait_for(&self, expected: &[i32]) {
        let what = format!("{expected:?} were handled");
        eventually(PATIENCE, &what, async || self.all() == expected).await;
    }
}

fn name(rig: &Rig) -> String {
    format!("{}-billing", rig.namespace())
}

/// The queue that gets what is placed.
fn billing(rig: &Rig) -> Queue {
    Queue::new(name(rig)).exchange(rig.exchange("placed"))
}

/// Handles messages with such a function, and notes those with which it succeeds.
async fn read<F>(
    rig: &Rig,
    queue: Queue,
    work: impl Fn(Delivery) -> F + Copy + Send + Sync + 'static,
) -> (Handled, JoinHandle<()>)
where
    F: Future<Output = Result<(), BoxError>> + Send + 'static,
{
    let inbox = Inbox::open(&rig.database).await.unwrap();
    let handled = Handled::default();
    let numbers = handled.clone();
    let reading = queue.consume(rig.settings.clone(), inbox, move |_, order| {
        let numbers = numbers.clone();
        Box::pin(async move {
            let number = order.json()?;
            work(order).await?;
            numbers.add(number);
            Ok(())
        })
    });
    let reading = tokio::spawn(async move {
        reading.await.unwrap();
    });
    // It is bound by then.
    eventually(PATIENCE, "the queue is read", async || {
        let queue = look(rig, &name(rig)).await;
        queue.is_ok_and(|queue| queue.consumer_count() > 0)
    })
    .await;
    (handled, reading)
}

async fn at_once(_: Delivery) -> Result<(), BoxError> {
    Ok(())
}

/// Fails the first time.
async fn second_time(order: Delivery) -> Result<(), BoxError> {
    match order.attempt() {
        1 => Err("not yet".into()),
        _ => Ok(()),
    }
}

/// How many messages and consumers a queue has.
async fn look(rig: &Rig, queue: &str) -> lapin::Result<lapin::Queue> {
    let (_connection, channel) = channel(rig).await;
    let passive = QueueDeclareOptions {
        passive: true,
        ..QueueDeclareOptions::default()
    };
    let asked = channel.queue_declare(queue.into(), passive, FieldTable::default());
    asked.await
}

async fn channel(rig: &Rig) -> (Connection, Channel) {
    let properties = ConnectionProperties::default();
    let connection = Connection::connect(&rig.settings.amqp[0], properties);
    let connection = connection.await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    (connection, channel)
}

async fn place(pots: &Outbox, number: i32) {
    let placed = pots.transaction(async move |tx| tx.emit(Event::named("placed", number)).await);
    placed.await.unwrap();
}

/// One order makes the work panic, as an `unwrap` does, and another never ends.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_panics_or_hangs_holds_up_no_other() {
    let rig = Rig::shared().await;
    let queue = billing(&rig)
        .attempts(2)
        .retry_after(Duration::from_millis(200))
        .time_limit(Duration::from_secs(1));
    async fn work(order: Delivery) -> Result<(), BoxError> {
        match order.json::<i32>()? {
            1 => panic!("a bug"),
            2 => std::future::pending().await,
            _ => Ok(()),
        }
    }
    let (handled, reading) = read(&rig, queue, work).await;
    let pots = rig.open().await;
    for number in 1..=3 {
        place(&pots, number).await;
        rig.settled().await;
    }
    handled.wait_for(&[3]).await;
    let (_connection, channel) = channel(&rig).await;
    let parked = format!("{}.parked", name(&rig));
    let mut reasons = Vec::new();
    eventually(PATIENCE, "both are parked", async || {
        let next = channel.basic_get(parked.as_str().into(), Default::default());
        if let Some(message) = next.await.unwrap() {
            let headers = message.properties.headers().clone().unwrap();
            if let Some(AMQPValue::LongString(reason)) = headers.inner().get("toa-error") {
                reasons.push(reason.to_string());
            }
        }
        reasons.len() == 2
    })
    .await;
    let reasons = reasons.concat();
    assert!(
        reasons.contains("a bug") && reasons.contains("longer than 1s"),
        "{reasons}"
    );
    reading.abort();
    pots.shutdown().await;
}

/// MongoDB ends the transaction of one order before the work is done, since it lets none live for longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_outlives_its_transaction_holds_up_no_other() {
    let soon = ["--setParameter", "transactionLifetimeLimitSeconds=2"];
    let mongo = ReplicaSet::start_with(1, &soon).await;
    let shared = Rig::shared().await;
    let rig = Rig::new(&mongo.uri(), &shared.settings.amqp[0]).await;
    async fn work(order: Delivery) -> Result<(), BoxError> {
        if order.json::<i32>()? == 1 {
            // The time is the subject.
            sleep(Duration::from_secs(5)).await;
        }
        Ok(())
    }
    let (handled, reading) = read(&rig, billing(&rig), work).await;
    let pots = rig.open().await;
    place(&pots, 1).await;
    rig.settled().await;
    place(&pots, 2).await;
    eventually(3 * PATIENCE, "the other is handled", async || {
        handled.all().contains(&2)
    })
    .await;
    reading.abort();
    pots.shutdown().await;
}

/// Services may choose the ids of their events, and two of them may choose the same.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_of_two_components_are_two() {
    let rig = Rig::shared().await;
    let queue = billing(&rig).exchange(format!("{}.cups.placed", rig.namespace()));
    let (handled, reading) = read(&rig, queue, at_once).await;
    let pots = rig.open().await;
    let cups = Component::new(rig.namespace(), "cups");
    let cups = Outbox::open(&rig.database, cups, rig.settings.clone());
    let cups = cups.await.unwrap();
    for (outbox, number) in [(&pots, 1), (&cups, 2)] {
        let event = Event::named("placed", number).id(RowId::Text("order-7".into()));
        let sent = outbox.transaction(async move |tx| tx.emit(event.clone()).await);
        sent.await.unwrap();
        eventually(PATIENCE, "it is handled", async || {
            handled.all().last() == Some(&number)
        })
        .await;
    }
    reading.abort();
    pots.shutdown().await;
    cups.shutdown().await;
}

/// Declares the queue of the rig. RabbitMQ refuses that if the queue exists with another type or limit.
async fn declare(rig: &Rig, kind: &str, limit: Option<i32>) -> lapin::Result<()> {
    let (_connection, channel) = channel(rig).await;
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
    if let Some(limit) = limit {
        arguments.insert("x-delivery-limit".into(), AMQPValue::LongInt(limit));
    }
    let durable = QueueDeclareOptions::durable();
    let declared = channel.queue_declare(name(rig).into(), durable, arguments);
    declared.await.map(drop)
}

/// RabbitMQ 4 drops what has come back to a quorum queue 20 times, unless the queue has a higher limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_drops_nothing_that_comes_back_often() {
    let rig = Rig::shared().await;
    let (_, reading) = read(&rig, billing(&rig), at_once).await;
    reading.abort();
    declare(&rig, "quorum", Some(i32::MAX)).await.unwrap();
}

/// The queue was there before the service.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_may_be_a_classic_queue() {
    let rig = Rig::shared().await;
    declare(&rig, "classic", None).await.unwrap();
    let queue = billing(&rig).retry_after(Duration::from_millis(200));
    let (handled, reading) = read(&rig, queue, second_time).await;
    let pots = rig.open().await;
    place(&pots, 1).await;
    handled.wait_for(&[1]).await;
    reading.abort();
    pots.shutdown().await;
}

/// One order has failed before the wait was made shorter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shorter_wait_is_shorter() {
    let rig = Rig::shared().await;
    let long = billing(&rig).retry_after(Duration::from_secs(3600));
    async fn fail_order_one(order: Delivery) -> Result<(), BoxError> {
        if order.json::<i32>()? == 1 {
            return Err("not yet".into());
        }
        Ok(())
    }
    let (_, reading) = read(&rig, long, fail_order_one).await;
    let pots = rig.open().await;
    place(&pots, 1).await;
    let waiting = format!("{}.retry.3600000ms", name(&rig));
    eventually(PATIENCE, "the first one waits", async || {
        look(&rig, &waiting).await.unwrap().message_count() == 1
    })
    .await;
    // Order 1 is acknowledged after it reaches the retry queue; aborting earlier would redeliver
    // it. Orders are handled sequentially, so the inbox entry of the next one implies the ack.
    place(&pots, 0).await;
    let inbox = rig.database.collection::<bson::Document>("inbox");
    eventually(PATIENCE, "the next order is committed", async || {
        inbox.count_documents(bson::doc! {}).await.unwrap() == 1
    })
    .await;
    reading.abort();
    let short = billing(&rig).retry_after(Duration::from_millis(200));
    let (handled, reading) = read(&rig, short, second_time).await;
    place(&pots, 2).await;
    handled.wait_for(&[2]).await;
    reading.abort();
    pots.shutdown().await;
}

//! The RabbitMQ sink. Most tests write entity changes to MongoDB, which is the primary path.

mod brokers;
mod connection;
mod default_exchange;
mod existing;
mod isolation;
mod outage;
mod returns;
mod tls;
mod unroutable;
mod waiting;

use std::time::Duration;

use bson::{Document, doc};
use futures::{StreamExt, stream};
use test_support::{
    Progress, Proxy, Rabbit, TIMEOUT, TestConsumer, eventually, is_soak, row, with,
};
use toa_outbox::{Amqp, Label};

use crate::common::{Library, Service};

/// Returns `extended` in a soak run, and `normal` otherwise.
fn soak_or<T>(normal: T, extended: T) -> T {
    if is_soak() { extended } else { normal }
}

async fn on_shared_broker() -> Library {
    Library::new().await.with_broker().await
}

async fn on_broker(uri: &str) -> Library {
    Library::new().await.with_broker_at(uri).await
}

fn proxy_uri(proxy: &Proxy) -> String {
    format!("amqp://guest:guest@127.0.0.1:{}/%2f", proxy.port())
}

/// Opens the outbox with `amqp` as the default sink.
async fn open_with(fixture: &Library, amqp: &Amqp) -> Service {
    fixture.builder().amqp(amqp).open().await.unwrap()
}

/// Gives the component these labels, each selected by the state's `to` field.
fn route_labels(fixture: &mut Library, labels: &[&'static str]) {
    let label = |&name: &&'static str| {
        Label::new(name).when(move |event| Ok(event.state.get_str("to")? == name))
    };
    fixture.component = fixture.bare_component().labels(labels.iter().map(label));
}

/// Returns an entity state of about `bytes` bytes.
fn padded(bytes: usize) -> Document {
    doc! { "pad": "x".repeat(bytes) }
}

/// Like [`padded`], for the label or routing key `to`.
fn state_for(to: &str, bytes: usize) -> Document {
    with(padded(bytes), doc! { "to": to })
}

/// Creates `count` entities, eight at a time.
async fn commit(outbox: &Service, count: usize, state: impl Fn(usize) -> Document) {
    let create = async |state| drop(outbox.mongo().create(state, doc! {}).await.unwrap());
    stream::iter((0..count).map(state))
        .for_each_concurrent(8, create)
        .await;
}

/// Inserts the rows of `count` new entities, spread over all lanes, bypassing the commit hook.
async fn insert(fixture: &Library, count: usize, state: impl Fn(usize) -> Document) {
    let row = |index| with(row(state(index)), doc! { "lane": index as i32 % 128 });
    fixture.insert_all((0..count).map(row).collect()).await;
}

async fn count(fixture: &Library, filter: Document) -> u64 {
    fixture.collection().count_documents(filter).await.unwrap()
}

/// Waits until exactly `expected` rows for the label or routing key `to` are published.
async fn wait_published_to(fixture: &Library, to: &str, expected: u64) {
    eventually(TIMEOUT, "the rows are marked published", async || {
        let filter = doc! { "published": true, "event.state.to": to };
        Progress::count(count(fixture, filter).await, expected)
    })
    .await;
}

/// The broker stops reading, so most of a message is still in the send buffer when the shutdown
/// aborts it. Asserts that it is discarded, not sent once the broker resumes.
async fn assert_aborted_publish_is_discarded(mut fixture: Library, rabbit: &Rabbit) {
    // The writer must still be allowed to send the row after a slow commit.
    fixture.settings.interval = Duration::from_secs(3);
    fixture.settings.shutdown_timeout = Duration::from_secs(1);
    let consumer = TestConsumer::queue(&rabbit.uri(), &fixture.exchange("created")).await;
    let outbox = fixture.open().await;
    commit(&outbox, 1, |_| doc! {}).await;
    fixture.wait_published().await;
    rabbit.pause();
    // Larger than the broker's receive buffer, whose content cannot be recalled.
    commit(&outbox, 1, |_| padded(1_000_000)).await;
    let report = outbox.shutdown().await;
    rabbit.resume();
    assert_eq!(report.in_flight, 1);
    let outbox = fixture.open().await;
    fixture.wait_published().await;
    outbox.shutdown().await;
    consumer.drain(&rabbit.uri()).await;
    assert_eq!((consumer.distinct(), consumer.count()), (2, 2));
}

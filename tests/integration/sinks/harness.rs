//! The sink conformance suite: whatever the destination does, every message is eventually delivered
//! or dead-lettered, and other sinks are not delayed.
//!
//! To test a sink, implement [`SinkHarness`] and call [`assert_conforms`].

use std::{
    collections::HashSet,
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use bson::doc;
use test_support::{TIMEOUT, eventually};
use toa_outbox::{BatchError, Message, Outcome, Sink};

use super::{dead_letters, emit};
use crate::common::{AnyBuilder, Library, Service};

/// Number of rows written for each behavior.
const ROUND_SIZE: usize = 100;

/// Position of the poison message within each round.
const POISON_INDEX: usize = 37;

/// A simulated destination behavior.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Behavior {
    #[default]
    Healthy,
    /// Returns an error.
    Fails,
    /// Never responds.
    Hangs,
    /// Rejects every batch that contains the poison message.
    RejectsOne,
    /// Panics, or resets the connection.
    Panics,
    /// Is unreachable.
    Unavailable,
}

/// Controls and observes the destination of the sink under test.
pub trait SinkHarness {
    /// The faults that this destination can simulate.
    const BEHAVIORS: &[Behavior];

    /// Adds the sink under test to `builder`.
    async fn add_sink(&self, builder: AnyBuilder, name: &str, pattern: &str) -> AnyBuilder;

    async fn set_behavior(&self, behavior: Behavior);

    /// Returns the ids of the messages received so far, including duplicates.
    fn received_ids(&self) -> Vec<usize>;
}

pub fn is_poison(id: usize) -> bool {
    id % ROUND_SIZE == POISON_INDEX
}

/// Runs a healthy round, then one round per fault, each followed by recovery.
///
/// A sibling sink must receive everything during the fault, and the sink under test must catch up
/// after it. Only rejected messages may be dead-lettered.
pub async fn assert_conforms<H: SinkHarness>(harness: &H) {
    let mut fixture = Library::new().await;
    // Short enough for a hanging sink to time out during the test.
    fixture.settings.sink_timeout = Duration::from_millis(500);
    let (sibling, pattern) = (MockSink::default(), fixture.exchange("*"));
    let builder = harness
        .add_sink(fixture.builder(), "subject", &pattern)
        .await;
    let builder = builder.sink("sibling", &[&pattern], sibling.clone());
    let outbox = builder.open().await.expect("an outbox");
    let (mut total, mut rejected) = (0, Vec::new());
    for &behavior in [Behavior::Healthy].iter().chain(H::BEHAVIORS) {
        println!("{behavior:?}");
        harness.set_behavior(behavior).await;
        let ids = total..total + ROUND_SIZE;
        total += ROUND_SIZE;
        write(&outbox, ids.clone()).await;
        // Checked before recovery, to prove that the sibling does not wait for the faulty sink.
        wait_received(&sibling, ids.clone(), "the sibling receives everything").await;
        let accepted = ids
            .clone()
            .filter(|&id| behavior != Behavior::RejectsOne || !is_poison(id));
        match behavior {
            Behavior::Healthy => {}
            Behavior::RejectsOne => {
                wait_received(harness, accepted.clone(), "all but the poison arrive").await;
                fixture.wait_published().await;
                rejected.push((ids.start + POISON_INDEX, 1));
            }
            _ => fixture.wait_unpublished(ROUND_SIZE as u64).await,
        }
        harness.set_behavior(Behavior::Healthy).await;
        wait_received(harness, accepted, "the sink catches up after recovery").await;
        fixture.wait_published().await;
    }
    assert_eq!(dead_letters(&fixture, "subject").await, rejected);
    let mut received = sibling.received_ids();
    received.sort_unstable();
    assert!(
        received.into_iter().eq(0..total),
        "the sibling sink must receive each message exactly once"
    );
    outbox.shutdown().await;
}

/// Creates entities on MongoDB, and emits named events elsewhere. The key and the `n` of the
/// payload are the id.
async fn write(outbox: &Service, ids: Range<usize>) {
    let Service::Mongo(outbox) = outbox else {
        return emit(outbox, ids).await;
    };
    for id in ids {
        let entity = doc! { "_id": id as i64, "n": id as i64 };
        outbox.create(entity, doc! {}).await.expect("an entity");
    }
}

async fn wait_received(
    harness: &impl SinkHarness,
    ids: impl IntoIterator<Item = usize>,
    description: &str,
) {
    let ids: HashSet<usize> = ids.into_iter().collect();
    eventually(TIMEOUT, description, async || {
        let received: HashSet<usize> = harness.received_ids().into_iter().collect();
        ids.is_subset(&received)
    })
    .await;
}

/// An in-memory sink that is its own harness.
#[derive(Clone, Default)]
pub struct MockSink {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    behavior: Mutex<Behavior>,
    received: Mutex<Vec<usize>>,
}

impl SinkHarness for MockSink {
    const BEHAVIORS: &[Behavior] = &[
        Behavior::Fails,
        Behavior::Hangs,
        Behavior::RejectsOne,
        Behavior::Panics,
        Behavior::Unavailable,
    ];

    async fn add_sink(&self, builder: AnyBuilder, name: &str, pattern: &str) -> AnyBuilder {
        builder.sink(name, &[pattern], self.clone())
    }

    async fn set_behavior(&self, behavior: Behavior) {
        *self.shared.behavior.lock().unwrap() = behavior;
    }

    fn received_ids(&self) -> Vec<usize> {
        self.shared.received.lock().unwrap().clone()
    }
}

impl Sink for MockSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let behavior = *self.shared.behavior.lock().unwrap();
        let ids: Vec<usize> = batch.iter().map(message_id).collect();
        match behavior {
            Behavior::Fails => return Err(BatchError::failed("simulated failure")),
            Behavior::Hangs => std::future::pending().await,
            Behavior::RejectsOne if ids.iter().any(|&id| is_poison(id)) => {
                return match ids[..] {
                    [_] => Ok(vec![Outcome::Reject("poison message".into())]),
                    _ => Err(BatchError::failed("poison message")),
                };
            }
            Behavior::Panics => panic!("simulated sink panic"),
            Behavior::Unavailable => {
                return Err(BatchError::unavailable("simulated outage"));
            }
            Behavior::Healthy | Behavior::RejectsOne => {}
        }
        self.shared.received.lock().unwrap().extend(ids);
        Ok(vec![Outcome::Delivered; batch.len()])
    }
}

/// A handler that passes each message to a [`MockSink`]. A handler cannot reject a message.
#[derive(Default)]
pub struct MockHandler(MockSink);

impl SinkHarness for MockHandler {
    const BEHAVIORS: &[Behavior] = &[
        Behavior::Fails,
        Behavior::Hangs,
        Behavior::Panics,
        Behavior::Unavailable,
    ];

    async fn add_sink(&self, builder: AnyBuilder, name: &str, pattern: &str) -> AnyBuilder {
        let sink = self.0.clone();
        builder.consume(name, pattern, move |message| {
            let sink = sink.clone();
            async move {
                sink.send(&[message]).await?;
                Ok(())
            }
        })
    }

    async fn set_behavior(&self, behavior: Behavior) {
        self.0.set_behavior(behavior).await;
    }

    fn received_ids(&self) -> Vec<usize> {
        self.0.received_ids()
    }
}

pub fn message_id(message: &Message) -> usize {
    message.key().expect("a key").parse().expect("a number")
}

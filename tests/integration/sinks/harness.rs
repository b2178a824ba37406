//! The sink conformance suite: whatever the destination does, every message is eventually delivered
//! or dead-lettered, and other sinks are not delayed.
//!
//! To test a sink, implement [`SinkHarness`] and call [`assert_conforms`].

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use bson::{DateTime, Document, doc};
use mongodb::{Client, Collection, Database};
use toa_outbox::{BatchError, Builder, Component, Label, Message, Outbox, Outcome, Settings, Sink};

use uuid::{NoContext, Timestamp, Uuid};

use test_support::{
    eventually,
    state::{self, FailedDelivery, PauseState},
    unique,
};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Number of entities created for each behavior.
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
    async fn add_sink(
        &self,
        builder: Builder<mongodb::Database>,
        name: &str,
        label_pattern: &str,
    ) -> Builder<mongodb::Database>;

    async fn set_behavior(&self, behavior: Behavior);

    /// Returns the ids of the entities received so far, including duplicates.
    fn received_ids(&self) -> Vec<usize>;
}

pub fn is_poison(id: usize) -> bool {
    id % ROUND_SIZE == POISON_INDEX
}

/// Runs a healthy round, then one round per fault, each followed by recovery.
///
/// A sibling sink must receive everything during the fault, and the sink under test must catch up
/// after it. Only rejected messages may be dead-lettered.
pub async fn assert_conforms<D: SinkHarness>(mongodb: &str, harness: &D) {
    let fixture = SinkFixture::new(mongodb).await;
    let sibling = MockSink::default();
    let builder = fixture.builder();
    let builder = harness
        .add_sink(builder, "subject", &fixture.label_pattern())
        .await;
    let builder = sibling
        .add_sink(builder, "sibling", &fixture.label_pattern())
        .await;
    let outbox = builder.open().await.expect("an outbox");
    let mut total = 0;
    let rounds = [Behavior::Healthy].iter().chain(D::BEHAVIORS);
    for &behavior in rounds {
        println!("{behavior:?}");
        harness.set_behavior(behavior).await;
        let ids = total..total + ROUND_SIZE;
        total += ROUND_SIZE;
        fixture.create_entities(&outbox, ids.clone()).await;
        // Checked before recovery, to prove that the sibling does not wait for the faulty sink.
        wait_received(
            &sibling,
            ids.clone(),
            "the sibling sink receives all messages",
        )
        .await;
        assert_fault_effect(harness, &fixture, behavior, ids.clone()).await;
        harness.set_behavior(Behavior::Healthy).await;
        let accepted = ids.filter(|&id| behavior != Behavior::RejectsOne || !is_poison(id));
        wait_received(harness, accepted, "the sink catches up after recovery").await;
        fixture
            .wait_outstanding("the backlog drains", |count| count == 0)
            .await;
    }
    let rejected = rounds_with(D::BEHAVIORS, Behavior::RejectsOne);
    let rejected: Vec<DeadLetter> = rejected
        .map(|round| DeadLetter::new("subject", round * ROUND_SIZE + POISON_INDEX, 1))
        .collect();
    assert_eq!(fixture.dead_letters().await, rejected);
    let mut received = sibling.received_ids();
    received.sort_unstable();
    assert!(
        received.into_iter().eq(0..total),
        "the sibling sink must receive each message exactly once"
    );
    outbox.shutdown().await;
}

/// Checks the backlog while a fault is active.
async fn assert_fault_effect<D: SinkHarness>(
    harness: &D,
    fixture: &SinkFixture,
    behavior: Behavior,
    ids: std::ops::Range<usize>,
) {
    let expected = match behavior {
        Behavior::Healthy => return,
        Behavior::RejectsOne => {
            let good = ids.filter(|&id| !is_poison(id));
            wait_received(harness, good, "all but the poison message are delivered").await;
            0
        }
        _ => ROUND_SIZE as u64,
    };
    fixture
        .wait_outstanding("undelivered rows stay outstanding", |count| {
            count == expected
        })
        .await;
}

/// Returns the rounds that use `behavior`. Round 0 is always healthy.
fn rounds_with(behaviors: &[Behavior], behavior: Behavior) -> impl Iterator<Item = usize> {
    let rounds = behaviors.iter().zip(1..);
    rounds.filter_map(move |(&other, round)| (other == behavior).then_some(round))
}

async fn wait_received<D: SinkHarness>(
    harness: &D,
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

/// A component `<unique>.pots` without a broker, and helpers to inspect its outbox.
pub struct SinkFixture {
    database: Database,
    namespace: String,
    pub component: Component,
    pub settings: Settings,
}

impl SinkFixture {
    pub async fn new(mongodb: &str) -> Self {
        let client = Client::with_uri_str(mongodb).await.expect("a client");
        let namespace = unique("tea");
        let database = client.database(&namespace);
        state::create_groups(&database, ["hook", "subject", "sibling"]).await;
        Self {
            database,
            component: Component::new(&namespace, "pots").labels(Label::defaults()),
            settings: Settings {
                interval: Duration::from_millis(100),
                // Short enough for a hanging sink to time out during the test.
                sink_timeout: Duration::from_millis(500),
                ..Settings::default()
            },
            namespace,
        }
    }

    /// Returns a sink name that identifies this test's log lines, and creates the sink's group.
    pub async fn unique_sink(&self) -> String {
        let name = unique("hook");
        state::create_groups(&self.database, [name.as_str()]).await;
        name
    }

    pub fn builder(&self) -> Builder<mongodb::Database> {
        Outbox::builder(
            &self.database,
            self.component.clone(),
            self.settings.clone(),
        )
    }

    /// Returns a pattern that matches all of the component's labels.
    pub fn label_pattern(&self) -> String {
        format!("{}.pots.*", self.namespace)
    }

    /// Creates one entity per id.
    pub async fn create_entities(&self, outbox: &Outbox, ids: impl IntoIterator<Item = usize>) {
        for id in ids {
            let entity = doc! { "_id": id as i64 };
            outbox
                .create(entity, Document::new())
                .await
                .expect("a created entity");
        }
    }

    /// Inserts one two-minute-old outstanding row per size, with that many bytes of text.
    pub async fn seed(&self, sizes: impl IntoIterator<Item = usize>) {
        let now = DateTime::now().timestamp_millis() as u64;
        let rows = sizes.into_iter().enumerate().map(|(id, size)| {
            let state = doc! { "_id": id as i64, "text": "x".repeat(size) };
            let millis = now - 120_000 + id as u64;
            let timestamp =
                Timestamp::from_unix(NoContext, millis / 1000, (millis % 1000) as u32 * 1_000_000);
            doc! {
                "_id": bson::Uuid::from_bytes(*Uuid::new_v7(timestamp).as_bytes()),
                "lane": (id % 128) as i32,
                "published": false,
                "pending": millis as i64,
                "event": { "origin": null, "state": state, "trailers": null, "input": null },
            }
        });
        let rows: Vec<Document> = rows.collect();
        self.rows().insert_many(rows).await.expect("rows");
    }

    /// Returns the dead letters, sorted by entity id.
    pub async fn dead_letters(&self) -> Vec<DeadLetter> {
        let dead = state::dead(&self.rows()).await;
        let mut dead: Vec<DeadLetter> = dead.iter().map(DeadLetter::from_failed).collect();
        dead.sort_by_key(|dead| dead.id);
        dead
    }

    pub async fn wait_paused(&self, sink: &str) -> PauseState {
        eventually(TIMEOUT, "the sink is paused", async || {
            state::pause_state(&self.database, sink).await
        })
        .await
    }

    pub async fn resume(&self, sink: &str) {
        state::resume(&self.database, sink).await;
    }

    pub fn rows(&self) -> Collection<Document> {
        let name = format!("{}_pots_outbox", self.namespace);
        self.database.collection(&name)
    }

    /// Waits until the number of outstanding rows satisfies `predicate`.
    pub async fn wait_outstanding(&self, description: &str, predicate: impl Fn(u64) -> bool) {
        let rows = self.rows();
        eventually(TIMEOUT, description, async || {
            let count = rows.count_documents(doc! { "published": false }).await;
            count.is_ok_and(&predicate)
        })
        .await;
    }
}

/// The fields of a dead letter that tests compare.
#[derive(Debug, PartialEq, Eq)]
pub struct DeadLetter {
    sink: String,
    id: usize,
    attempts: i64,
}

impl DeadLetter {
    pub fn new(sink: &str, id: usize, attempts: i64) -> Self {
        Self {
            sink: sink.into(),
            id,
            attempts,
        }
    }

    fn from_failed(dead: &FailedDelivery) -> Self {
        let state = dead.event.get_document("state").expect("a state");
        let id = state.get_i64("_id").expect("an integer entity id");
        let (sink, _) = dead.route.split_once('/').expect("a sink and a label");
        Self::new(
            sink,
            usize::try_from(id).expect("a non-negative entity id"),
            dead.attempts,
        )
    }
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

    async fn add_sink(
        &self,
        builder: Builder<mongodb::Database>,
        name: &str,
        label_pattern: &str,
    ) -> Builder<mongodb::Database> {
        builder.sink(name, [label_pattern], self.clone())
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
        let ids: Vec<usize> = batch.iter().map(entity_id).collect();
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

    async fn add_sink(
        &self,
        builder: Builder<mongodb::Database>,
        name: &str,
        label_pattern: &str,
    ) -> Builder<mongodb::Database> {
        let sink = self.0.clone();
        builder.consume(name, label_pattern, move |message| {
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

fn entity_id(message: &Message) -> usize {
    let id = message.entity_id().as_i64().expect("an integer entity id");
    usize::try_from(id).expect("a non-negative entity id")
}

//! What every sink has to do, whatever its destination does: in the end each message is there, and nobody else waits for it.
//!
//! A sink is done when [`conforms`] passes for a [`Destination`] of it.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use bson::{DateTime, Document, doc};
use mongodb::{Client, Collection, Database};
use toa_outbox::{
    BoxError, Builder, Component, Label, Message, Outbox, Outcome, Settings, Sink, Slot,
};

use uuid::{NoContext, Timestamp, Uuid};

use super::{
    eventually,
    state::{self, FailedDelivery, PauseState},
    unique,
};

/// Long enough for anything that is going to happen.
const TIMEOUT: Duration = Duration::from_secs(30);

/// How many pots are made under each conduct.
const ROUND_SIZE: usize = 100;

/// Which of a hundred is not taken where one is not.
const POISON_INDEX: usize = 37;

/// How a destination behaves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Behavior {
    #[default]
    Healthy,
    /// It says, or something says, that it did not work.
    Fails,
    /// It says nothing.
    Hangs,
    /// Whatever the pot 37 of a hundred is in.
    RejectsOne,
    /// It, or what speaks to it, breaks down.
    Panics,
    /// There is nobody.
    Unavailable,
}

/// What a sink sends to, seen from outside.
pub trait SinkHarness {
    /// What it can be made to do beside working.
    const BEHAVIORS: &[Behavior];

    /// Adds the sink that sends to it, under this name and for these labels.
    async fn add_sink(&self, builder: Builder, name: &str, label_pattern: &str) -> Builder;

    /// From now on.
    async fn set_behavior(&self, behavior: Behavior);

    /// The pots it has, each as often as it was given it.
    fn received_ids(&self) -> Vec<usize>;
}

/// Whether so numbered a pot is the bad one.
pub fn is_poison(id: usize) -> bool {
    id % ROUND_SIZE == POISON_INDEX
}

/// Makes a destination do all it can do wrong, and then work again. However it behaves, a sibling of the sink is given all there
/// is meanwhile; and once it works, it is given what it is owed. What it has rejected is dead, and nothing else is.
pub async fn assert_conforms<D: SinkHarness>(mongodb: &str, harness: &D) {
    let fixture = SinkFixture::new(mongodb).await;
    let sibling = MockSink::default();
    let builder = fixture.builder();
    let builder = harness
        .add_sink(builder, "tried", &fixture.label_pattern())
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
        // Before the other works again, so it waits for nothing of it.
        wait_received(&sibling, ids.clone(), "the sibling has all").await;
        assert_fault_effect(harness, &fixture, behavior, ids.clone()).await;
        harness.set_behavior(Behavior::Healthy).await;
        let accepted = ids.filter(|&id| behavior != Behavior::RejectsOne || !is_poison(id));
        wait_received(harness, accepted, "in the end it has all, too").await;
        fixture
            .wait_outstanding("in the end nothing is owed", |count| count == 0)
            .await;
    }
    let rejected = rounds_with(D::BEHAVIORS, Behavior::RejectsOne);
    let rejected: Vec<DeadLetter> = rejected
        .map(|round| DeadLetter::new("tried", round * ROUND_SIZE + POISON_INDEX, 1))
        .collect();
    assert_eq!(fixture.dead_letters().await, rejected);
    let mut received = sibling.received_ids();
    received.sort_unstable();
    assert!(
        received.into_iter().eq(0..total),
        "each once to the sibling"
    );
    outbox.shutdown().await;
}

/// What is seen of a conduct while it lasts.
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
            wait_received(harness, good, "all but one are taken").await;
            0
        }
        _ => ROUND_SIZE as u64,
    };
    fixture
        .wait_outstanding("what was not taken is owed", |count| count == expected)
        .await;
}

/// In which rounds it behaves like this; first it works.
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

/// A component of a test's own, `<unique>.pots`, without a broker, and what one looks at in it.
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
        Self {
            database: client.database(&namespace),
            component: Component::new(&namespace, "pots").labels(Label::defaults()),
            settings: Settings {
                interval: Duration::from_millis(100),
                slot: Some(Slot::ALL),
                // What hangs is to be seen within the test.
                sink_timeout: Duration::from_millis(500),
                ..Settings::default()
            },
            namespace,
        }
    }

    pub fn builder(&self) -> Builder {
        Outbox::builder(
            &self.database,
            self.component.clone(),
            self.settings.clone(),
        )
    }

    /// A pattern of all its labels.
    pub fn label_pattern(&self) -> String {
        format!("{}.pots.*", self.namespace)
    }

    /// Makes pots whose `_id` is their number.
    pub async fn create_entities(&self, outbox: &Outbox, ids: impl IntoIterator<Item = usize>) {
        for id in ids {
            let entity = doc! { "_id": id as i64 };
            outbox.create(entity, Document::new()).await.expect("a pot");
        }
    }

    /// Rows of such pots as a writer left them that died two minutes ago, with a text of so many letters.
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

    /// What is dead, by its number.
    pub async fn dead_letters(&self) -> Vec<DeadLetter> {
        let dead = state::dead(&self.rows()).await;
        let mut dead: Vec<DeadLetter> = dead.iter().map(DeadLetter::from_failed).collect();
        dead.sort_by_key(|dead| dead.id);
        dead
    }

    /// Waits until a sink is paused, and says why.
    pub async fn wait_paused(&self, sink: &str) -> PauseState {
        eventually(TIMEOUT, "the sink is paused", async || {
            state::pause_state(&self.database, sink).await
        })
        .await
    }

    pub async fn resume(&self, sink: &str) {
        state::resume(&self.database, sink).await;
    }

    /// Waits until an ordered sink gets its rows from the change stream.
    pub async fn wait_streaming(&self, sink: &str) {
        eventually(TIMEOUT, "the stream begins", async || {
            let cursor = state::cursor(&self.rows(), sink).await;
            cursor.is_some_and(|cursor| cursor.is_streaming)
        })
        .await;
    }

    fn rows(&self) -> Collection<Document> {
        let name = format!("{}_pots_outbox", self.namespace);
        self.database.collection(&name)
    }

    /// Waits until so many rows are owed to someone.
    pub async fn wait_outstanding(&self, description: &str, predicate: impl Fn(u64) -> bool) {
        let rows = self.rows();
        eventually(TIMEOUT, description, async || {
            let count = rows.count_documents(doc! { "published": false }).await;
            count.is_ok_and(&predicate)
        })
        .await;
    }
}

/// A message that was given up.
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
        let id = state.get_i64("_id").expect("a number");
        let (sink, _) = dead.route.split_once('/').expect("a sink and a label");
        Self::new(sink, usize::try_from(id).expect("of a pot"), dead.attempts)
    }
}

/// A sink of the test's own, and its destination at once.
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

    async fn add_sink(&self, builder: Builder, name: &str, label_pattern: &str) -> Builder {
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
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BoxError> {
        let behavior = *self.shared.behavior.lock().unwrap();
        let ids: Vec<usize> = batch.iter().map(entity_id).collect();
        match behavior {
            Behavior::Fails => return Err("the door is shut".into()),
            Behavior::Hangs => std::future::pending().await,
            Behavior::RejectsOne if ids.iter().any(|&id| is_poison(id)) => {
                return Ok(vec![Outcome::Reject("not this one".into()); ids.len()]);
            }
            Behavior::Panics => panic!("a defect of the sink"),
            Behavior::Unavailable => {
                return Err(toa_outbox::Unavailable::new("nobody is there").into());
            }
            Behavior::Healthy | Behavior::RejectsOne => {}
        }
        self.shared.received.lock().unwrap().extend(ids);
        Ok(vec![Outcome::Delivered; batch.len()])
    }
}

fn entity_id(message: &Message) -> usize {
    let id = message.entity_id().as_i64().expect("a number");
    usize::try_from(id).expect("of a pot")
}

//! Where two things meet: what is configured, and what else happens at that moment.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use bson::{Document, doc};
use futures::future::{BoxFuture, join_all};
use toa_outbox::{BoxError, Event, Left, Message, Outbox, Settings, Sink, SinkOptions, Verdict};
use tokio::time::{Instant, sleep};

use crate::{
    load::{commit, through},
    log::Log,
    rig::{PATIENCE, Rig},
    support::{Cable, eventually, servers},
};

/// Does something with each batch, and notes how often it was given which row.
#[derive(Clone)]
struct Notes<F> {
    act: F,
    given: Arc<Mutex<BTreeMap<String, usize>>>,
}

impl<F> Notes<F> {
    fn of(act: F) -> Self {
        let given = Arc::default();
        Self { act, given }
    }

    /// The rows that it was given, and how often.
    fn given(&self) -> BTreeMap<String, usize> {
        self.given.lock().unwrap().clone()
    }

    async fn has(&self, rows: usize) {
        eventually(PATIENCE, "it has them", async || self.given().len() >= rows).await;
    }
}

impl<F, A> Sink for Notes<F>
where
    F: Fn() -> A + Send + Sync + 'static,
    A: Future<Output = Verdict> + Send,
{
    async fn deliver(&self, batch: &[Message]) -> Result<Vec<Verdict>, BoxError> {
        for message in batch {
            let mut given = self.given.lock().unwrap();
            *given.entry(message.row().to_owned()).or_default() += 1;
        }
        Ok(vec![(self.act)().await; batch.len()])
    }
}

/// Takes all, the first so many batches after so long.
fn slow(batches: usize, takes: Duration) -> Notes<impl Fn() -> Answer + Clone + Send + Sync> {
    let left = Arc::new(AtomicUsize::new(batches));
    Notes::of(move || -> Answer {
        let is_slow = left.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1));
        Box::pin(async move {
            if is_slow.is_ok() {
                sleep(takes).await;
            }
            Verdict::Accepted
        })
    })
}

type Answer = BoxFuture<'static, Verdict>;

/// What the broker's worker had to leave is delivered in a moment, while the other sink is at the same rows still.
#[tokio::test]
async fn a_connection_that_breaks_while_another_sink_is_busy_leaves_nothing_unwritten() {
    let mut rig = Rig::shared().await;
    let cable = Cable::to(servers().await.rabbit.port()).await;
    rig.settings.amqp = vec![through(&cable)];
    let busy = slow(usize::MAX, Duration::from_millis(300));
    let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
    let options = SinkOptions::new().safety(None);
    let builder = builder.sink_with("busy", ["*"], busy.clone(), options);
    let pots = builder.open().await.unwrap();
    for _ in 0..30 {
        let cut = async {
            // Some messages are on their way then.
            cable.delay(Duration::from_millis(5));
            sleep(Duration::from_millis(30)).await;
            cable.cut();
            cable.mend();
        };
        tokio::join!(commit(&pots, 40, |_| doc! {}), cut);
    }
    rig.settled().await;
    assert_eq!(pots.shutdown().await, Left::default());
}

/// The service that writes may start before anybody consumes.
#[tokio::test]
async fn who_writes_need_not_start_after_who_consumes() {
    let rig = Rig::shared().await;
    let mut alone = rig.settings.clone();
    alone.amqp.clear();
    let variable = format!("TOA_EVENTS_{}_POTS", rig.namespace()).to_uppercase();
    alone.events.insert(variable, Vec::new());
    let pots = Outbox::open(&rig.database, rig.component.clone(), alone);
    let pots = pots.await.unwrap();
    commit(&pots, 1, |_| doc! {}).await;
    assert_eq!(rig.count(doc! {}).await, 0, "nobody consumes");
    let created = rig.consume("created").await;
    let consumes = rig.open().await;
    eventually(PATIENCE, "one arrives", async || {
        commit(&pots, 1, |_| doc! {}).await;
        created.count() > 0
    })
    .await;
    let before = rig.count(doc! {}).await;
    commit(&pots, 20, |_| doc! {}).await;
    rig.settled().await;
    created.wait_for(before as usize + 20, PATIENCE).await;
    pots.shutdown().await;
    consumes.shutdown().await;
}

/// The broker has what the other sink does not take. Whoever has the lanes next must not send it again.
#[tokio::test]
async fn a_replica_that_joins_while_a_sink_is_paused_repeats_nothing() {
    let mut rig = Rig::shared().await;
    rig.settings.slot = None;
    rig.settings.heartbeat = Duration::from_secs(1);
    rig.settings.interval = Duration::from_secs(2);
    let created = rig.consume("created").await;
    let open = async || {
        let paused = Notes::of(async || Verdict::Paused {
            reason: "closed".into(),
            circuit: None,
            after: None,
        });
        let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
        builder.sink("paused", ["*"], paused).open().await.unwrap()
    };
    let pots = open().await;
    commit(&pots, 10, |_| doc! {}).await;
    created.wait_for(10, PATIENCE).await;
    let begun = Instant::now();
    let write = async {
        let mut written = 10;
        while begun.elapsed() < Duration::from_secs(10) {
            commit(&pots, 10, |_| doc! {}).await;
            written += 10;
        }
        written
    };
    let join = async {
        sleep(Duration::from_secs(1)).await;
        open().await
    };
    let (written, other) = tokio::join!(write, join);
    created.wait_for(written, PATIENCE).await;
    // What is sent again is sent by the next cycles.
    other.run_once().await.unwrap();
    pots.run_once().await.unwrap();
    join_all([pots.shutdown(), other.shutdown()]).await;
    assert_eq!(created.count(), written);
}

/// Whoever consumes the same events elsewhere need not notice.
#[tokio::test]
async fn a_sink_of_the_writer_that_is_paused_holds_up_no_other_service() {
    let mut rig = Rig::shared().await;
    rig.settings.amqp.clear();
    let other = slow(0, Duration::ZERO);
    let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
    let reader = builder.sink("other", ["*"], other.clone());
    let reader = reader.open().await.unwrap();
    // Its rows are its own for a minute.
    rig.settings.interval = Duration::from_secs(20);
    let paused = Notes::of(async || Verdict::Paused {
        reason: "closed".into(),
        circuit: None,
        after: None,
    });
    let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
    let builder = builder.sink("paused", ["*"], paused.clone());
    // It takes everything, and none of these events is for it.
    let builder = builder.sink("open", [rig.exchange("placed")], slow(0, Duration::ZERO));
    let writer = builder.open().await.unwrap();
    commit(&writer, 1, |_| doc! {}).await;
    paused.has(1).await;
    commit(&writer, 20, |_| doc! {}).await;
    other.has(20).await;
    join_all([reader.shutdown(), writer.shutdown()]).await;
}

/// The first sends fail before the writer owns any lanes.
#[tokio::test]
async fn failed_first_sends_are_retried_once_writer_owns_lanes() {
    let mut rig = Rig::shared().await;
    rig.settings.amqp.clear();
    let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
    let reader = builder.sink("other", ["*"], slow(0, Duration::ZERO));
    let reader = reader.open().await.unwrap();
    rig.settings.slot = None;
    rig.settings.heartbeat = Duration::from_secs(1);
    let has_failed = Arc::new(AtomicBool::new(false));
    let fails_once = Notes::of(move || {
        let is_first = !has_failed.swap(true, Relaxed);
        async move {
            match is_first {
                true => Verdict::Failed("not now".into()),
                false => Verdict::Accepted,
            }
        }
    });
    let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
    let writer = builder.sink("fails-once", ["*"], fails_once.clone());
    let writer = writer.open().await.unwrap();
    commit(&writer, 1, |_| doc! {}).await;
    fails_once.has(1).await;
    commit(&writer, 3, |_| doc! {}).await;
    fails_once.has(4).await;
    join_all([reader.shutdown(), writer.shutdown()]).await;
}

/// What a service writes for later is not due because another one has settled a part of it.
#[tokio::test]
async fn an_event_for_later_stays_one_when_an_ordered_sink_of_another_service_has_it() {
    let rig = Rig::shared().await;
    let created = rig.consume("created").await;
    let pots = rig.quiet(|builder| builder).await;
    let warehouse = slow(0, Duration::ZERO);
    let without_broker = Settings {
        amqp: Vec::new(),
        ..rig.settings.clone()
    };
    let other = Outbox::builder(&rig.database, rig.component.clone(), without_broker);
    let other = other.sink_with(
        "warehouse",
        ["*"],
        warehouse.clone(),
        SinkOptions::ordered(),
    );
    let other = other.open().await.unwrap();
    let later = SystemTime::now() + Duration::from_secs(8);
    pots.transaction(async move |tx| {
        let event = Event::created(doc! { "_id": 1 });
        tx.emit(event.not_before(later)).await
    })
    .await
    .unwrap();
    warehouse.has(1).await;
    eventually(PATIENCE, "it is written down", async || {
        rig.count(doc! { "owed": { "$exists": true } }).await == 1
    })
    .await;
    pots.run_once().await.unwrap();
    assert!(SystemTime::now() < later, "the machine is too slow");
    assert_eq!(created.count(), 0);
    eventually(PATIENCE, "it is due", async || {
        pots.run_once().await.unwrap();
        created.count() == 1
    })
    .await;
    assert!(SystemTime::now() >= later);
    join_all([pots.shutdown(), other.shutdown()]).await;
}

/// The writer picks a lane that it owns, so no other pump finds the row when it becomes due.
#[tokio::test]
async fn call_that_outlasts_gap_is_not_repeated_in_steady_state() {
    let mut rig = Rig::shared().await;
    rig.settings.interval = Duration::from_secs(2);
    let handler = slow(1, Duration::from_secs(14));
    let open = async |slot: &str| {
        let mut settings = rig.settings.clone();
        settings.slot = Some(slot.parse().unwrap());
        let builder = Outbox::builder(&rig.database, rig.component.clone(), settings);
        builder.sink("slow", ["*"], handler.clone()).open().await
    };
    let (one, other) = (open("0/2").await.unwrap(), open("1/2").await.unwrap());
    commit(&one, 1, |_| doc! {}).await;
    rig.settled().await;
    assert_eq!(Vec::from_iter(handler.given().into_values()), [1]);
    join_all([one.shutdown(), other.shutdown()]).await;
}

/// The handler outlasts the drain, so the rebalance aborts the call.
#[tokio::test]
async fn rebalance_repeats_only_the_in_flight_call() {
    let mut rig = Rig::shared().await;
    rig.settings.slot = None;
    rig.settings.heartbeat = Duration::from_secs(1);
    rig.settings.interval = Duration::from_secs(1);
    let (busy, free) = (slow(1, Duration::from_secs(20)), slow(0, Duration::ZERO));
    let open = async |handler: &Notes<_>| {
        let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
        builder.sink("slow", ["*"], handler.clone()).open().await
    };
    let one = open(&busy).await.unwrap();
    rig.seed(1, |_, _| {}).await;
    busy.has(1).await;
    let in_flight = busy.given().into_keys().next().unwrap();
    let begun = Instant::now();
    let other = open(&free).await.unwrap();
    rig.seed(256, |_, _| {}).await;
    free.has(50).await;
    assert!(
        begun.elapsed() < Duration::from_secs(16),
        "{:?}",
        begun.elapsed()
    );
    rig.settled().await;
    let (mut all, others) = (busy.given(), free.given());
    for (row, times) in others {
        *all.entry(row).or_default() += times;
    }
    assert_eq!(all.remove(&in_flight), Some(2));
    assert_eq!(all.len(), 256);
    assert!(all.values().all(|times| *times == 1), "{all:?}");
    join_all([one.shutdown(), other.shutdown()]).await;
}

/// Nobody consumes from the broker, and this service has no handler; another has.
#[tokio::test]
async fn a_service_that_delivers_nothing_itself_writes_for_those_that_do() {
    let mut rig = Rig::shared().await;
    let variable = format!("TOA_EVENTS_{}_POTS", rig.namespace().to_uppercase());
    rig.settings.events = [(variable, Vec::new())].into();
    let billing = slow(0, Duration::ZERO);
    let worker = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
    let worker = worker.sink("billing", ["*"], billing.clone());
    let worker = worker.open().await.unwrap();
    // A row reserved for its writer would be due in a minute, after `has` has timed out.
    rig.settings.interval = Duration::from_secs(20);
    let web = rig.open().await;
    web.create(Document::new(), doc! {}).await.unwrap();
    billing.has(1).await;
    rig.settled().await;
    join_all([web.shutdown(), worker.shutdown()]).await;
}

/// A sidecar that was told of no component waits for a first row, and this service writes none.
#[tokio::test]
async fn a_service_that_writes_for_nobody_says_how_a_sidecar_can_send_its_events() {
    let log = Log::read();
    let mut rig = Rig::shared().await;
    let variable = format!("TOA_EVENTS_{}_POTS", rig.namespace().to_uppercase());
    rig.settings.events = [(variable, Vec::new())].into();
    let pots = rig.open().await;
    let said = log.ours(&format!("{}.pots", rig.namespace()));
    let has_remedy = |line: &String| line.contains("no sink") && line.contains("[[component]]");
    assert!(said.iter().any(has_remedy), "{said:?}");
    pots.shutdown().await;
}

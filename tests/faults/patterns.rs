//! Sinks with several patterns that fit one message by name, and sinks whose patterns are changed.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bson::doc;
use toa_outbox::{BoxError, Event, Message, Outbox, Settings, Sink, SinkOptions, Verdict};

use crate::{
    rig::{PATIENCE, Rig},
    support::{eventually, state},
};

/// Notes the numbers that it takes.
#[derive(Clone, Default)]
struct Hook {
    is_away: Arc<AtomicBool>,
    rejects: Arc<AtomicBool>,
    taken: Arc<Mutex<Vec<i32>>>,
}

impl Hook {
    fn taken(&self) -> Vec<i32> {
        let mut taken = self.taken.lock().unwrap().clone();
        taken.sort();
        taken
    }

    async fn open(&self, rig: &Rig, patterns: &[&str], options: SinkOptions) -> Outbox {
        let patterns = patterns.iter().map(|pattern| rig.exchange(pattern));
        Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone())
            .sink_with("hook", patterns, self.clone(), options)
            .open()
            .await
            .unwrap()
    }
}

impl Sink for Hook {
    async fn deliver(&self, batch: &[Message]) -> Result<Vec<Verdict>, BoxError> {
        let one = |message: &Message| {
            if self.is_away.load(Relaxed) {
                let after = Some(Duration::from_millis(100));
                let reason = "away".into();
                return Verdict::Busy { reason, after };
            }
            if self.rejects.load(Relaxed) {
                return Verdict::Rejected("no".into());
            }
            let number = message.payload().expect("a number");
            self.taken.lock().unwrap().push(number);
            Verdict::Accepted
        };
        Ok(batch.iter().map(one).collect())
    }
}

async fn place(pots: &Outbox, number: i32) {
    let placed = pots.transaction(async move |tx| tx.emit(Event::named("placed", number)).await);
    placed.await.unwrap();
}

/// Without a broker.
async fn rig() -> Rig {
    let mut rig = Rig::shared().await;
    rig.settings.amqp = Vec::new();
    rig
}

#[tokio::test]
async fn an_ordered_sink_gets_a_message_once_that_two_patterns_fit() {
    let (rig, hook) = (rig().await, Hook::default());
    let pots = hook
        .open(&rig, &["placed", "p*"], SinkOptions::ordered())
        .await;
    place(&pots, 1).await;
    rig.settled().await;
    pots.shutdown().await;
    assert_eq!(hook.taken(), [1]);
}

#[tokio::test]
async fn a_replay_by_one_pattern_ends_the_dead_letter_of_the_other() {
    let (rig, hook) = (rig().await, Hook::default());
    hook.rejects.store(true, Relaxed);
    let pots = hook.open(&rig, &["placed", "p*"], SinkOptions::new()).await;
    place(&pots, 1).await;
    eventually(PATIENCE, "it is dead", async || {
        state::has_dead(&rig.rows()).await
    })
    .await;
    hook.rejects.store(false, Relaxed);
    let dead = state::dead(&rig.rows()).await;
    assert_eq!(dead.len(), 2, "one for each pattern");
    state::replay_one(&rig.rows(), &dead[0]).await;
    eventually(PATIENCE, "nothing is dead", async || {
        rig.count(doc! { "publishedAt": { "$exists": true } }).await == 1
    })
    .await;
    pots.shutdown().await;
    assert_eq!(hook.taken(), [1]);
}

/// The sink was away when its pattern was made wider, and the broker was not.
#[tokio::test]
async fn a_wider_pattern_still_gets_what_waits() {
    let (rig, hook) = (Rig::shared().await, Hook::default());
    hook.is_away.store(true, Relaxed);
    let pots = hook.open(&rig, &["placed"], SinkOptions::new()).await;
    place(&pots, 1).await;
    eventually(PATIENCE, "the broker has its part", async || {
        state::count_owing(&rig.rows(), &["hook/*:placed"]).await == 1
    })
    .await;
    pots.shutdown().await;
    hook.is_away.store(false, Relaxed);
    let pots = hook.open(&rig, &["*"], SinkOptions::new()).await;
    place(&pots, 2).await;
    rig.settled().await;
    pots.shutdown().await;
    assert_eq!(hook.taken(), [1, 2]);
}

#[tokio::test]
async fn a_dead_letter_is_replayed_though_the_pattern_is_wider_now() {
    let (rig, hook) = (rig().await, Hook::default());
    hook.rejects.store(true, Relaxed);
    let pots = hook.open(&rig, &["placed"], SinkOptions::new()).await;
    place(&pots, 1).await;
    eventually(PATIENCE, "it is dead", async || {
        state::has_dead(&rig.rows()).await
    })
    .await;
    pots.shutdown().await;
    hook.rejects.store(false, Relaxed);
    let pots = hook.open(&rig, &["*"], SinkOptions::new()).await;
    state::replay_one(&rig.rows(), &state::dead(&rig.rows()).await[0]).await;
    rig.settled().await;
    pots.shutdown().await;
    assert_eq!(hook.taken(), [1]);
}

/// A handler that takes what it gets once it is no longer away.
async fn consume(rig: &Rig, name: &str, pattern: &str, grace: Duration, hook: &Hook) -> Outbox {
    let settings = Settings {
        consumer_grace: grace,
        ..rig.settings.clone()
    };
    let hook = hook.clone();
    Outbox::builder(&rig.database, rig.component.clone(), settings)
        .consume(name, rig.exchange(pattern), move |message| {
            let hook = hook.clone();
            async move {
                if hook.is_away.load(Relaxed) {
                    return Err(toa_outbox::Unreachable::new("away").into());
                }
                hook.taken.lock().unwrap().push(message.payload()?);
                Ok(())
            }
        })
        .open()
        .await
        .unwrap()
}

/// Nobody has had the narrower pattern for longer than the grace, while the sink was away.
#[tokio::test]
async fn what_another_pattern_delivers_is_no_dead_letter() {
    let (rig, hook) = (rig().await, Hook::default());
    let soon = Duration::from_secs(3);
    hook.is_away.store(true, Relaxed);
    let pots = consume(&rig, "billing", "*", soon, &hook).await;
    let narrow = consume(&rig, "billing", "placed", soon, &hook).await;
    narrow.shutdown().await;
    place(&pots, 1).await;
    eventually(PATIENCE, "the narrower pattern is given up", async || {
        state::count_owing(&rig.rows(), &["billing/*"]).await == 1
    })
    .await;
    hook.is_away.store(false, Relaxed);
    rig.settled().await;
    pots.shutdown().await;
    assert_eq!(hook.taken(), [1]);
    assert!(!state::has_dead(&rig.rows()).await);
}

/// Another service beside it has less patience with its own handlers.
#[tokio::test]
async fn a_live_handler_is_not_given_up_by_another_service() {
    let (rig, hook) = (rig().await, Hook::default());
    let (soon, late) = (Duration::from_secs(3), Duration::from_secs(3600));
    hook.is_away.store(true, Relaxed);
    let billing = consume(&rig, "billing", "placed", late, &hook).await;
    let gone = consume(&rig, "gone", "placed", soon, &hook).await;
    let web = consume(&rig, "web", "paid", soon, &hook).await;
    place(&web, 1).await;
    // Stop it only now, so that its grace period cannot expire before the row is written.
    gone.shutdown().await;
    eventually(
        PATIENCE,
        "the handler that is gone is given up",
        async || state::has_dead(&rig.rows()).await,
    )
    .await;
    hook.is_away.store(false, Relaxed);
    rig.settled().await;
    billing.shutdown().await;
    web.shutdown().await;
    let dead = state::dead(&rig.rows()).await;
    let dead: Vec<&str> = dead.iter().map(|dead| dead.route.as_str()).collect();
    assert_eq!(dead, ["gone/*:placed"]);
    assert_eq!(hook.taken(), [1]);
}

/// Where MongoDB was away for longer than the grace, or an older copy of the registry was restored. Another replica looks first.
#[tokio::test]
async fn a_live_handler_is_not_given_up_because_it_could_not_say_that_it_is_there() {
    let (mut rig, hook) = (rig().await, Hook::default());
    let grace = Duration::from_secs(900);
    hook.is_away.store(true, Relaxed);
    rig.settings.interval = Duration::from_secs(5);
    let billing = consume(&rig, "billing", "placed", grace, &hook).await;
    rig.settings.interval = Duration::from_millis(200);
    let web = consume(&rig, "web", "paid", grace, &hook).await;
    place(&web, 1).await;
    for _ in 0..3 {
        state::make_old(&rig.rows(), "billing").await;
        eventually(PATIENCE, "it says that it is there", async || {
            state::is_served(&rig.rows(), "billing").await
        })
        .await;
    }
    hook.is_away.store(false, Relaxed);
    rig.settled().await;
    billing.shutdown().await;
    web.shutdown().await;
    assert!(!state::has_dead(&rig.rows()).await);
    assert_eq!(hook.taken(), [1]);
}

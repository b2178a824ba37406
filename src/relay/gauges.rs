//! Tells the metrics how much waits, and for whom: one loop for all collections of the process.
//!
//! It counts by the indexes and only so far, and rests for many times as long as that took: however much is owed, counting costs the
//! database next to nothing. While nobody answers, what waited when it was last counted waits for longer: what cannot be read is not nothing.

use std::{collections::HashMap, pin::pin, sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep};

use super::{
    Dispatchers, Relay,
    dispatcher::Dispatcher,
    registry::{RegistryCache, given_up},
};
use crate::{
    error::Result,
    store::{
        backlog::{Kept, Waiting},
        registry::{Known, Sink},
    },
    telemetry::{
        log::Reports,
        metrics::{BacklogMeters, DebtMeters},
    },
};

/// The most rows of a collection that are counted, and of those the ones that one sink is still owed.
const MOST: u64 = 100_000;
const MOST_OF_SINK: u64 = 10_000;

/// The least time from one count to the next, and the longest.
const LEAST: Duration = Duration::from_secs(5);
const LONGEST: Duration = Duration::from_secs(30);

/// After each count there is a pause, so many times as long as the count took.
const PAUSE: u32 = 50;

/// Less than what one is alerted on: while nobody answers, the ages still have to go on.
const PATIENCE: Duration = Duration::from_secs(10);

/// How many collections are counted at a time.
const ABREAST: usize = 4;

pub(super) struct Gauges {
    cache: Arc<RegistryCache>,
    dispatchers: Dispatchers,
    /// Whether it is told how much waits in all, and not only for whom.
    with_backlog: bool,
    least: Duration,
    /// By collection.
    told: HashMap<String, Told>,
    reports: Reports,
}

/// What was told of one collection.
struct Told {
    /// With for how long the oldest row had been due.
    backlog: Option<(BacklogMeters, Duration)>,
    /// The same by sink.
    sinks: HashMap<String, (DebtMeters, Duration)>,
    /// When that was.
    at: Instant,
}

impl Gauges {
    pub(super) fn new(relay: &Relay, with_backlog: bool) -> Self {
        Self {
            cache: relay.registry.clone(),
            dispatchers: relay.dispatchers.clone(),
            with_backlog,
            least: relay.settings.interval.max(LEAST),
            told: HashMap::new(),
            reports: Reports::default(),
        }
    }

    /// Ends only by being dropped.
    pub(super) async fn run(mut self) {
        loop {
            let begun = Instant::now();
            let rest = match self.once().await {
                true => (begun.elapsed() * PAUSE).clamp(self.least, LONGEST.max(self.least)),
                false => self.least,
            };
            sleep(rest).await;
        }
    }

    /// Whether all could be counted.
    async fn once(&mut self) -> bool {
        let (begun, known) = (Instant::now(), self.cache.known());
        let dispatchers = self.dispatchers.all();
        for dispatcher in &dispatchers {
            let meters = || BacklogMeters::new(dispatcher.routes.component());
            let told = self.told.entry(dispatcher.store.collection().to_owned());
            told.or_insert_with(|| Told {
                backlog: self.with_backlog.then(|| (meters(), Duration::ZERO)),
                sinks: HashMap::new(),
                at: Instant::now(),
            });
        }
        let counting = stream::iter(dispatchers).map(|dispatcher| async {
            let counted = count(&dispatcher, &known).await;
            (dispatcher, counted)
        });
        let mut counting = pin!(
            counting
                .buffer_unordered(ABREAST)
                .take_until(sleep(PATIENCE))
        );
        while let Some((dispatcher, counted)) = counting.next().await {
            match counted {
                Ok((all, sinks)) => self.tell(&dispatcher, &all, sinks, &known),
                Err(error) => self.unknown(&error.to_string()),
            }
        }
        let mut is_whole = true;
        for told in self.told.values().filter(|told| told.at < begun) {
            is_whole = false;
            // The oldest row has grown older since it was counted, and new rows may have come.
            let since = told.at.elapsed();
            if let Some((meters, age)) = &told.backlog {
                meters.oldest.set(*age + since);
            }
            for (meters, age) in told.sinks.values() {
                meters.oldest.set(*age + since);
            }
        }
        if !is_whole {
            self.unknown("no answer in time");
        }
        is_whole
    }

    fn tell(
        &mut self,
        dispatcher: &Dispatcher,
        all: &Waiting,
        sinks: Vec<SinkBacklog<'_>>,
        known: &Known,
    ) {
        let collection = dispatcher.store.collection();
        let Some(told) = self.told.get_mut(collection) else {
            return;
        };
        told.at = Instant::now();
        if let Some((meters, age)) = &mut told.backlog {
            *age = all.age();
            meters.unpublished.set(MOST.min(all.rows) as f64);
            meters.oldest.set(*age);
        }
        told.sinks.retain(|name, (meters, _)| {
            let is_there = known.of(collection).any(|sink| sink.sink == *name);
            if !is_there {
                meters.gone();
            }
            is_there
        });
        for SinkBacklog { sink, owed, dead } in sinks {
            let name = &sink.sink;
            let meters = || DebtMeters::new(dispatcher.routes.component(), name);
            let (meters, age) = told
                .sinks
                .entry(name.clone())
                .or_insert_with(|| (meters(), Duration::ZERO));
            *age = owed.age();
            meters.owed.set(owed.rows as f64);
            meters.oldest.set(*age);
            meters.retrying.set(owed.failed as f64);
            meters.dead.set(dead as f64);
            meters.paused.set(u8::from(known.paused.contains_key(name)));
            meters.unserved(given_up(sink));
        }
    }

    fn unknown(&mut self, reason: &str) {
        self.reports.alike(reason, |times| {
            tracing::warn!(
                reason,
                times,
                "how much waits is not known, the metrics go on from what was"
            );
        });
    }
}

/// One sink's share of a collection: the rows that it is owed, and its dead letters.
struct SinkBacklog<'a> {
    sink: &'a Sink,
    owed: Waiting,
    dead: u64,
}

/// Counts the rows of one collection that wait, in all and for each registered sink.
async fn count<'a>(
    dispatcher: &Dispatcher,
    known: &'a Known,
) -> Result<(Waiting, Vec<SinkBacklog<'a>>)> {
    let store = &dispatcher.store;
    let mut whole = store.waiting(Kept::Whole, MOST).await?;
    let partly = store.waiting(Kept::Partly, MOST).await?;
    let mut sinks = Vec::new();
    for sink in known.of(store.collection()) {
        let name = &sink.sink;
        let mut owed = match partly.rows {
            0 => Waiting::default(),
            _ => store.waiting(Kept::OwedTo(name), MOST_OF_SINK).await?,
        };
        // What a row does not say, it owes to whoever is registered.
        if !sink.is_leaving() {
            owed.join(whole.clone());
        }
        let dead = store.count_dead(name, MOST_OF_SINK).await?;
        sinks.push(SinkBacklog { sink, owed, dead });
    }
    whole.join(partly);
    Ok((whole, sinks))
}

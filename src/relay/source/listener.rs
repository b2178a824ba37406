//! Follows the rows of other writers as they are committed.
//!
//! The rows are the truth; the change stream only makes them early. So nothing is remembered of where it was: it is opened
//! from now, and then sweeps find what was committed before. Whatever ends it, a lost history, an event
//! over 16 MB, an election, silence, it is opened anew, at most once a second, and the sweeps cover the gap.
//!
//! A row that was swept and published comes here too, later. For the [rows in flight](super::super::in_flight) to know when they may
//! forget it, the tail sets fences: a point in the order of all commits. Once an event after it comes by, or the stream has read up to it,
//! the tail has passed all that was committed before.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Mutex},
    time::Duration,
};

use bson::Timestamp;
use mongodb::Database;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::super::{Dispatchers, dispatcher::Dispatcher, in_flight::Source};
use super::has_passed;
use crate::{
    error::Result,
    model::lock::lock,
    relay::lease::Lanes,
    store::change_stream::{Collections, InsertEvent, InsertStream, operation_time},
    telemetry::{
        log::LogThrottle,
        metrics::{self, Counter},
    },
};

/// The least time from one opening to the next.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);

/// A tail that lags by less keeps up.
const LAG_THRESHOLD: Duration = Duration::from_secs(1);

/// The least time from one fence to the next.
const FENCE_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct ChangeListener {
    pub(crate) database: Database,
    pub(crate) dispatchers: Dispatchers,
    /// Told when lanes come or go.
    pub(crate) assigned: watch::Receiver<()>,
    /// Told when a row comes of a collection that is not known.
    pub(crate) discovery: Arc<Notify>,
    /// Whether every outbox collection is followed, known or not.
    pub(crate) all_outboxes: bool,
    pub(crate) log_throttle: LogThrottle,
}

impl ChangeListener {
    /// Ends only by being dropped.
    pub(crate) async fn run(mut self) {
        loop {
            self.run_once().await;
        }
    }

    /// The life of one stream.
    async fn run_once(&mut self) {
        self.assigned.mark_unchanged();
        let lanes = self.lanes();
        if lanes.is_empty() {
            // Nobody tells of lanes whose term had run out and was extended after all.
            if let Ok(Err(_)) = tokio::time::timeout(REOPEN_INTERVAL, self.assigned.changed()).await
            {
                // The sender lives as long as the membership is kept; without it nothing is ever owned again.
                std::future::pending::<()>().await;
            }
            return;
        }
        let reopen_at = Instant::now() + REOPEN_INTERVAL;
        // Before the stream is opened: what is written from here on it may bring.
        self.dispatchers.set_listening(true);
        let guard = ListenGuard(self.dispatchers.clone());
        let result = self.listen(&lanes).await;
        drop(guard);
        if let Err(error) = result {
            self.log_throttle.log_similar(&error.to_string(), |count| {
                tracing::warn!(
                    %error,
                    count,
                    "the change stream ended and is opened anew; rows that it has not brought are swept"
                );
            });
            metrics::record_reopen();
            tokio::time::sleep_until(reopen_at).await;
        }
    }

    /// The lanes that any collection has.
    fn lanes(&self) -> Vec<u8> {
        let dispatchers = self.dispatchers.list().into_iter();
        let lanes = dispatchers.flat_map(|dispatcher| dispatcher.lanes.lanes().list());
        Vec::from_iter(lanes.collect::<BTreeSet<u8>>())
    }

    /// Until the lanes are others than when it began, or an error.
    async fn listen(&mut self, lanes: &[u8]) -> Result<()> {
        let outboxes = self.dispatchers.list().into_iter().map(|dispatcher| {
            let outbox = WatchedOutbox {
                lanes: dispatcher.lanes.lanes(),
                streamed: metrics::streamed_counter(dispatcher.routes.component()),
                dispatcher: dispatcher.clone(),
            };
            (dispatcher.store.collection().to_owned(), outbox)
        });
        let outboxes: HashMap<_, _> = outboxes.collect();
        let collections = if self.all_outboxes {
            Collections::All
        } else {
            Collections::Only(outboxes.keys().cloned().collect())
        };
        let mut stream = InsertStream::open(&self.database, &collections, lanes).await?;
        tracing::debug!(lanes = lanes.len(), "the change stream is open");
        // Sweeps find all that was committed before.
        self.dispatchers.progress.mark_caught_up();
        self.wake_pumps();
        let mut fences = FenceTracker::default();
        loop {
            fences.refresh(&self.database, &self.dispatchers).await?;
            let started = Instant::now();
            let event = tokio::select! {
                biased;
                // Without a sender nothing is owned.
                _ = self.assigned.changed() => return Ok(()),
                event = stream.next() => event?,
            };
            match event.as_ref().and_then(InsertEvent::cluster_time) {
                Some(commit_time) => self.dispatchers.progress.set_position(Some(commit_time)),
                None if self.dispatchers.progress.mark_caught_up() => self.wake_pumps(),
                None => {}
            }
            if fences.clear_if_passed(event.as_ref(), stream.cluster_time()) {
                for dispatcher in self.dispatchers.list() {
                    dispatcher.in_flight.clear_fence();
                }
            }
            if let Some(inserted) = &event
                && let Some(collection) = inserted.collection()
            {
                match outboxes.get(collection) {
                    Some(outbox) => outbox.dispatch(inserted).await,
                    None => self.discovery.notify_one(),
                }
                self.dispatchers
                    .progress
                    .record_time(collection, started.elapsed());
            }
        }
    }

    /// Has the sweeps of all collections begin at once.
    fn wake_pumps(&self) {
        for dispatcher in self.dispatchers.list() {
            dispatcher.timer.wake();
        }
    }
}

/// While it exists, what the tail may still bring is remembered. The tail may be dropped on the way, too.
struct ListenGuard(Dispatchers);

impl Drop for ListenGuard {
    fn drop(&mut self) {
        self.0.set_listening(false);
        self.0.progress.set_position(None);
    }
}

/// How far the tail has come, so that sweeps leave to it what it will bring soon.
#[derive(Default)]
pub(in super::super) struct StreamProgress(Mutex<ProgressState>);

/// What the tail has brought last, and which collection keeps it busy.
#[derive(Default)]
struct ProgressState {
    /// The place of the last row in the order of all commits, and when the tail came there; none: the tail has brought all there is, or there
    /// is no tail.
    last_commit: Option<(Timestamp, Instant)>,
    /// The collection that takes most of the tail's time, and by how much more than the others, up to [`LAG`].
    busiest: (String, Duration),
    /// Whether a sweep has left rows to the tail since the tail had last brought all.
    has_deferred: bool,
}

impl StreamProgress {
    fn set_position(&self, commit_time: Option<Timestamp>) {
        lock(&self.0).last_commit = commit_time.map(|commit_time| (commit_time, Instant::now()));
    }

    /// The tail has brought all there is. Returns whether sweeps have left rows to it: those that it could not hand over wait for a sweep.
    fn mark_caught_up(&self) -> bool {
        self.set_position(None);
        std::mem::take(&mut lock(&self.0).has_deferred)
    }

    /// The tail took so long to read a row of a collection and to hand it over.
    fn record_time(&self, collection: &str, elapsed: Duration) {
        let (busiest, lead) = &mut lock(&self.0).busiest;
        if busiest == collection {
            *lead = LAG_THRESHOLD.min(*lead + elapsed);
        } else if let Some(remaining) = lead.checked_sub(elapsed) {
            *lead = remaining;
        } else {
            (*busiest, *lead) = (collection.to_owned(), LAG_THRESHOLD.min(elapsed - *lead));
        }
    }

    /// Until when rows of a collection are left to sweeps, in milliseconds since the epoch; none: all of them are.
    ///
    /// A tail that lags will bring what comes after that, so a sweep that took it too would only have the server read it twice. But one that
    /// lags for an interval may stand still, or be busy with another collection, and nobody else is to wait with that one.
    pub(super) fn poll_cutoff(
        &self,
        collection: &str,
        now: i64,
        interval: Duration,
    ) -> Option<i64> {
        let mut progress = lock(&self.0);
        let (commit_time, updated_at) = progress.last_commit?;
        // To the end of that second: what the tail has passed and could not hand over, a sweep alone finds again.
        let cutoff = (i64::from(commit_time.time) + 1) * 1000;
        let lag = Duration::from_millis(u64::try_from(now - cutoff).ok()?);
        let is_advancing = updated_at.elapsed() < LAG_THRESHOLD;
        let will_deliver = lag < interval || is_advancing && progress.busiest.0 == collection;
        let is_deferred = lag >= LAG_THRESHOLD && will_deliver;
        progress.has_deferred |= is_deferred;
        is_deferred.then_some(cutoff)
    }
}

/// A collection, as it was when the stream was opened.
struct WatchedOutbox {
    dispatcher: Arc<Dispatcher>,
    /// What was owned then. A row leaves by this right or not at all: in between, others may have published it.
    lanes: Lanes,
    streamed: Counter,
}

impl WatchedOutbox {
    /// Hands over a row if it is due, and ours. What cannot go now is left to a sweep.
    async fn dispatch(&self, inserted: &InsertEvent) {
        let dispatcher = &self.dispatcher;
        let Some((row, remaining)) = inserted.row().and_then(|raw| dispatcher.decode(raw)) else {
            return;
        };
        // Clocks of writers differ a little.
        if let Ok(delay @ 1..) =
            u64::try_from(row.pending.saturating_sub(dispatcher.registry.now()))
        {
            return dispatcher.timer.wake_after(Duration::from_millis(delay));
        }
        let Some(lease) = self.lanes.lease(row.lane) else {
            return;
        };
        if !dispatcher.has_capacity_soon().await {
            return dispatcher.timer.wake_after(LAG_THRESHOLD);
        }
        let attempts = dispatcher.due_attempts(&row, &remaining);
        dispatcher.dispatch(&row, &attempts, &lease, Source::Listener);
        self.streamed.increment(1);
    }
}

/// Where what is in flight was parted last, for as long as the tail has not passed it.
#[derive(Default)]
struct FenceTracker {
    active: Option<Timestamp>,
    /// When it was last looked whether there is reason for one.
    checked_at: Option<Instant>,
}

impl FenceTracker {
    /// Sets one where something is written and none stands. It is not looked for with every row: that takes the lock of
    /// each collection. Those that were taken up after the stream was opened are fenced too, for what they sweep.
    async fn refresh(&mut self, database: &Database, dispatchers: &Dispatchers) -> Result<()> {
        let is_recent = self
            .checked_at
            .is_some_and(|checked_at| checked_at.elapsed() < FENCE_INTERVAL);
        if self.active.is_some() || is_recent {
            return Ok(());
        }
        self.checked_at = Some(Instant::now());
        let mut needs_fence = false;
        for dispatcher in dispatchers.list() {
            needs_fence |= dispatcher.in_flight.set_fence();
        }
        if needs_fence {
            // Asked after they were parted, so that it comes after all of the one side.
            self.active = Some(operation_time(database).await?);
        }
        Ok(())
    }

    /// Takes the fence down once the tail [has passed](is_past) it; whether it has.
    fn clear_if_passed(
        &mut self,
        event: Option<&InsertEvent>,
        position: Option<Timestamp>,
    ) -> bool {
        let passed = self
            .active
            .take_if(|fence| has_passed(*fence, event, position));
        passed.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Where the server is busy, or a shard is quiet, the stream may bring nothing and be behind.
    #[test]
    fn fence_stays_until_stream_reaches_it() {
        let at = |time| Timestamp { time, increment: 1 };
        let mut fences = FenceTracker {
            active: Some(at(7)),
            checked_at: None,
        };
        fences.clear_if_passed(None, Some(at(6)));
        assert_eq!(fences.active, Some(at(7)));
        fences.clear_if_passed(None, Some(at(7)));
        assert_eq!(fences.active, None);
    }

    #[tokio::test(start_paused = true)]
    async fn listener_without_lanes_rechecks_periodically() {
        // Nobody has to be there: it asks the server nothing.
        let client = mongodb::Client::with_uri_str("mongodb://localhost").await;
        let (_sender, assigned) = watch::channel(());
        let mut listener = ChangeListener {
            database: client.unwrap().database("tea"),
            dispatchers: Dispatchers::default(),
            assigned,
            discovery: Arc::default(),
            all_outboxes: true,
            log_throttle: LogThrottle::default(),
        };
        let result = tokio::time::timeout(REOPEN_INTERVAL * 2, listener.run_once()).await;
        assert!(result.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn pump_has_no_cutoff_after_listener_stops() {
        let dispatchers = Dispatchers::default();
        let guard = ListenGuard(dispatchers.clone());
        dispatchers.progress.set_position(Some(Timestamp {
            time: 100,
            increment: 7,
        }));
        let cutoff = || {
            let interval = Duration::from_secs(5);
            dispatchers.progress.poll_cutoff("pots", 103_000, interval)
        };
        assert_eq!(cutoff(), Some(101_000));
        drop(guard);
        assert_eq!(cutoff(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn pump_defers_recent_rows_to_lagging_listener() {
        let (progress, interval) = (StreamProgress::default(), Duration::from_secs(5));
        let cutoff = |now| progress.poll_cutoff("pots", now, interval);
        let commit_time = Some(Timestamp {
            time: 100,
            increment: 7,
        });
        assert_eq!(cutoff(103_000), None, "there is no tail");
        progress.set_position(commit_time);
        assert_eq!(cutoff(100_500), None, "it keeps up");
        assert_eq!(cutoff(101_900), None, "it keeps up");
        assert_eq!(cutoff(103_000), Some(101_000));
        for _ in 0..10 {
            progress.record_time("pots", Duration::from_millis(20));
            progress.record_time("cups", Duration::from_millis(10));
        }
        assert_eq!(cutoff(109_000), Some(101_000), "it is busy with this one");
        progress.record_time("cups", Duration::from_secs(1));
        assert_eq!(cutoff(103_000), Some(101_000));
        assert_eq!(cutoff(109_000), None, "it is busy with another");
        progress.record_time("pots", 2 * LAG_THRESHOLD);
        assert_eq!(cutoff(109_000), Some(101_000));
        tokio::time::advance(LAG_THRESHOLD).await;
        assert_eq!(cutoff(109_000), None, "it stands still");
        assert!(progress.mark_caught_up(), "sweeps have left rows to it");
        assert_eq!(cutoff(103_000), None, "it has brought all there is");
        assert!(!progress.mark_caught_up());
    }
}

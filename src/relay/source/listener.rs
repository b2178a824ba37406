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

use super::super::{Dispatchers, dispatcher::Dispatcher, in_flight::BroughtBy};
use super::is_past;
use crate::{
    error::Result,
    model::lock::locked,
    relay::lease::Lanes,
    store::change_stream::{Collections, Feed, Inserted, fence},
    telemetry::{
        log::Reports,
        metrics::{self, Counter},
    },
};

/// The least time from one opening to the next.
const PACE: Duration = Duration::from_secs(1);

/// A tail that lags by less keeps up.
const LAG: Duration = Duration::from_secs(1);

/// The least time from one fence to the next.
const BETWEEN_FENCES: Duration = Duration::from_millis(100);

pub(crate) struct Tail {
    pub(crate) database: Database,
    pub(crate) dispatchers: Dispatchers,
    /// Told when lanes come or go.
    pub(crate) assigned: watch::Receiver<()>,
    /// Told when a row comes of a collection that is not known.
    pub(crate) unknown: Arc<Notify>,
    /// Whether every outbox collection is followed, known or not.
    pub(crate) all: bool,
    pub(crate) reports: Reports,
}

impl Tail {
    /// Ends only by being dropped.
    pub(crate) async fn run(mut self) {
        loop {
            self.once().await;
        }
    }

    /// The life of one stream.
    async fn once(&mut self) {
        self.assigned.mark_unchanged();
        let lanes = self.lanes();
        if lanes.is_empty() {
            // Nobody tells of lanes whose term had run out and was extended after all.
            if let Ok(Err(_)) = tokio::time::timeout(PACE, self.assigned.changed()).await {
                // The sender lives as long as the membership is kept; without it nothing is ever owned again.
                std::future::pending::<()>().await;
            }
            return;
        }
        let again = Instant::now() + PACE;
        // Before the stream is opened: what is written from here on it may bring.
        self.dispatchers.tailed(true);
        let open = Tailed(self.dispatchers.clone());
        let ended = self.follow(&lanes).await;
        drop(open);
        if let Err(error) = ended {
            self.reports.alike(&error.to_string(), |times| {
                tracing::warn!(
                    %error,
                    times,
                    "the change stream ended and is opened anew; rows that it has not brought are swept"
                );
            });
            metrics::tail_reopened();
            tokio::time::sleep_until(again).await;
        }
    }

    /// The lanes that any collection has.
    fn lanes(&self) -> Vec<u8> {
        let dispatchers = self.dispatchers.all().into_iter();
        let lanes = dispatchers.flat_map(|dispatcher| dispatcher.lanes.lanes().list());
        Vec::from_iter(lanes.collect::<BTreeSet<u8>>())
    }

    /// Until the lanes are others than when it began, or an error.
    async fn follow(&mut self, lanes: &[u8]) -> Result<()> {
        let followed = self.dispatchers.all().into_iter().map(|dispatcher| {
            let followed = Followed {
                lanes: dispatcher.lanes.lanes(),
                tailed: metrics::tailed(dispatcher.routes.component()),
                dispatcher: dispatcher.clone(),
            };
            (dispatcher.store.collection().to_owned(), followed)
        });
        let followed: HashMap<_, _> = followed.collect();
        let collections = match self.all {
            true => Collections::All,
            false => Collections::These(followed.keys().cloned().collect()),
        };
        let mut feed = Feed::open(&self.database, &collections, lanes).await?;
        tracing::debug!(lanes = lanes.len(), "the change stream is open");
        // Sweeps find all that was committed before.
        self.dispatchers.tail.catches_up();
        self.nudge();
        let mut fences = Fences::default();
        loop {
            fences.set(&self.database, &self.dispatchers).await?;
            let begun = Instant::now();
            let fed = tokio::select! {
                biased;
                // Without a sender nothing is owned.
                _ = self.assigned.changed() => return Ok(()),
                fed = feed.next() => fed?,
            };
            match fed.as_ref().and_then(Inserted::at) {
                Some(committed) => self.dispatchers.tail.reads(Some(committed)),
                None if self.dispatchers.tail.catches_up() => self.nudge(),
                None => {}
            }
            if fences.meet(fed.as_ref(), feed.at()) {
                for dispatcher in self.dispatchers.all() {
                    dispatcher.in_flight.passed();
                }
            }
            if let Some(inserted) = &fed
                && let Some(collection) = inserted.collection()
            {
                match followed.get(collection) {
                    Some(followed) => followed.take(inserted).await,
                    None => self.unknown.notify_one(),
                }
                self.dispatchers.tail.spends(collection, begun.elapsed());
            }
        }
    }

    /// Has the sweeps of all collections begin at once.
    fn nudge(&self) {
        for dispatcher in self.dispatchers.all() {
            dispatcher.timer.now();
        }
    }
}

/// While it exists, what the tail may still bring is remembered. The tail may be dropped on the way, too.
struct Tailed(Dispatchers);

impl Drop for Tailed {
    fn drop(&mut self) {
        self.0.tailed(false);
        self.0.tail.reads(None);
    }
}

/// How far the tail has come, so that sweeps leave to it what it will bring soon.
#[derive(Default)]
pub(in super::super) struct TailPlace(Mutex<Progress>);

/// What the tail has brought last, and which collection keeps it busy.
#[derive(Default)]
struct Progress {
    /// The place of the last row in the order of all commits, and when the tail came there; none: the tail has brought all there is, or there
    /// is no tail.
    committed: Option<(Timestamp, Instant)>,
    /// The collection that takes most of the tail's time, and by how much more than the others, up to [`LAG`].
    busiest: (String, Duration),
    /// Whether a sweep has left rows to the tail since the tail had last brought all.
    is_relied_on: bool,
}

impl TailPlace {
    fn reads(&self, committed: Option<Timestamp>) {
        locked(&self.0).committed = committed.map(|committed| (committed, Instant::now()));
    }

    /// The tail has brought all there is. Returns whether sweeps have left rows to it: those that it could not hand over wait for a sweep.
    fn catches_up(&self) -> bool {
        self.reads(None);
        std::mem::take(&mut locked(&self.0).is_relied_on)
    }

    /// The tail took so long to read a row of a collection and to hand it over.
    fn spends(&self, collection: &str, time: Duration) {
        let (busiest, more) = &mut locked(&self.0).busiest;
        if busiest == collection {
            *more = LAG.min(*more + time);
        } else if let Some(left) = more.checked_sub(time) {
            *more = left;
        } else {
            (*busiest, *more) = (collection.to_owned(), LAG.min(time - *more));
        }
    }

    /// Until when rows of a collection are left to sweeps, in milliseconds since the epoch; none: all of them are.
    ///
    /// A tail that lags will bring what comes after that, so a sweep that took it too would only have the server read it twice. But one that
    /// lags for an interval may stand still, or be busy with another collection, and nobody else is to wait with that one.
    pub(super) fn sweep_until(
        &self,
        collection: &str,
        now: i64,
        interval: Duration,
    ) -> Option<i64> {
        let mut progress = locked(&self.0);
        let (committed, since) = progress.committed?;
        // To the end of that second: what the tail has passed and could not hand over, a sweep alone finds again.
        let until = (i64::from(committed.time) + 1) * 1000;
        let lag = Duration::from_millis(u64::try_from(now - until).ok()?);
        let moves = since.elapsed() < LAG;
        let will_bring = lag < interval || moves && progress.busiest.0 == collection;
        let is_left = lag >= LAG && will_bring;
        progress.is_relied_on |= is_left;
        is_left.then_some(until)
    }
}

/// A collection, as it was when the stream was opened.
struct Followed {
    dispatcher: Arc<Dispatcher>,
    /// What was owned then. A row leaves by this right or not at all: in between, others may have published it.
    lanes: Lanes,
    tailed: Counter,
}

impl Followed {
    /// Hands over a row if it is due, and ours. What cannot go now is left to a sweep.
    async fn take(&self, inserted: &Inserted) {
        let dispatcher = &self.dispatcher;
        let Some((row, owes)) = inserted.row().and_then(|raw| dispatcher.read(raw)) else {
            return;
        };
        // Clocks of writers differ a little.
        if let Ok(wait @ 1..) = u64::try_from(row.pending.saturating_sub(dispatcher.registry.now()))
        {
            return dispatcher.timer.after(Duration::from_millis(wait));
        }
        let Some(lease) = self.lanes.lease(row.lane) else {
            return;
        };
        if !dispatcher.room_soon().await {
            return dispatcher.timer.after(LAG);
        }
        let wanted = dispatcher.due(&row, &owes);
        dispatcher.offer(&row, &wanted, &lease, BroughtBy::Tail);
        self.tailed.increment(1);
    }
}

/// Where what is in flight was parted last, for as long as the tail has not passed it.
#[derive(Default)]
struct Fences {
    standing: Option<Timestamp>,
    /// When it was last looked whether there is reason for one.
    looked: Option<Instant>,
}

impl Fences {
    /// Sets one where something is written and none stands. It is not looked for with every row: that takes the lock of
    /// each collection. Those that were taken up after the stream was opened are fenced too, for what they sweep.
    async fn set(&mut self, database: &Database, dispatchers: &Dispatchers) -> Result<()> {
        let is_soon = self
            .looked
            .is_some_and(|looked| looked.elapsed() < BETWEEN_FENCES);
        if self.standing.is_some() || is_soon {
            return Ok(());
        }
        self.looked = Some(Instant::now());
        let mut any = false;
        for dispatcher in dispatchers.all() {
            any |= dispatcher.in_flight.fence();
        }
        if any {
            // Asked after they were parted, so that it comes after all of the one side.
            self.standing = Some(fence(database).await?);
        }
        Ok(())
    }

    /// Takes the fence down once the tail [has passed](is_past) it; whether it has.
    fn meet(&mut self, fed: Option<&Inserted>, read: Option<Timestamp>) -> bool {
        let passed = self.standing.take_if(|point| is_past(*point, fed, read));
        passed.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Where the server is busy, or a shard is quiet, the stream may bring nothing and be behind.
    #[test]
    fn a_fence_stands_until_the_stream_has_read_up_to_it() {
        let at = |time| Timestamp { time, increment: 1 };
        let mut fences = Fences {
            standing: Some(at(7)),
            looked: None,
        };
        fences.meet(None, Some(at(6)));
        assert_eq!(fences.standing, Some(at(7)));
        fences.meet(None, Some(at(7)));
        assert_eq!(fences.standing, None);
    }

    #[tokio::test(start_paused = true)]
    async fn who_owns_nothing_looks_again_without_being_told() {
        // Nobody has to be there: it asks the server nothing.
        let client = mongodb::Client::with_uri_str("mongodb://localhost").await;
        let (_told, assigned) = watch::channel(());
        let mut tail = Tail {
            database: client.unwrap().database("tea"),
            dispatchers: Dispatchers::default(),
            assigned,
            unknown: Arc::default(),
            all: true,
            reports: Reports::default(),
        };
        let looked = tokio::time::timeout(PACE * 2, tail.once()).await;
        assert!(looked.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn sweeps_leave_nothing_to_a_tail_that_has_ended() {
        let dispatchers = Dispatchers::default();
        let open = Tailed(dispatchers.clone());
        dispatchers.tail.reads(Some(Timestamp {
            time: 100,
            increment: 7,
        }));
        let until = || {
            let interval = Duration::from_secs(5);
            dispatchers.tail.sweep_until("pots", 103_000, interval)
        };
        assert_eq!(until(), Some(101_000));
        drop(open);
        assert_eq!(until(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn sweeps_leave_to_a_tail_that_lags_what_it_will_bring_soon() {
        let (place, interval) = (TailPlace::default(), Duration::from_secs(5));
        let until = |now| place.sweep_until("pots", now, interval);
        let committed = Some(Timestamp {
            time: 100,
            increment: 7,
        });
        assert_eq!(until(103_000), None, "there is no tail");
        place.reads(committed);
        assert_eq!(until(100_500), None, "it keeps up");
        assert_eq!(until(101_900), None, "it keeps up");
        assert_eq!(until(103_000), Some(101_000));
        for _ in 0..10 {
            place.spends("pots", Duration::from_millis(20));
            place.spends("cups", Duration::from_millis(10));
        }
        assert_eq!(until(109_000), Some(101_000), "it is busy with this one");
        place.spends("cups", Duration::from_secs(1));
        assert_eq!(until(103_000), Some(101_000));
        assert_eq!(until(109_000), None, "it is busy with another");
        place.spends("pots", 2 * LAG);
        assert_eq!(until(109_000), Some(101_000));
        tokio::time::advance(LAG).await;
        assert_eq!(until(109_000), None, "it stands still");
        assert!(place.catches_up(), "sweeps have left rows to it");
        assert_eq!(until(103_000), None, "it has brought all there is");
        assert!(!place.catches_up());
    }
}

//! Streams the rows of other writers to the dispatchers as they are committed.
//!
//! The change stream only reduces latency, so it keeps no resume token. It always opens at the
//! current time, and the pumps find earlier rows. After any error (lost history, an event over
//! 16 MB, an election, a timeout) it reopens, at most once per second. While the server refuses
//! to open it, the pumps run fast polls instead.
//!
//! The stream also yields rows that a pump has already delivered, so the in-flight set must
//! remember them. A *fence* is a cluster time after those rows' commits. Once the stream passes
//! the fence, they can be evicted.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use bson::Timestamp;
use toa_outbox_core::{
    error::{Error, Result},
    lease::{Lanes, leased_routes},
    model::row::Date,
    operations::Operation,
    store::feed::{
        OutboxSet,
        change_stream::{ChangeSource, InsertEvent, POLL_INTERVAL, has_passed},
    },
    telemetry::metrics::{self, Counter},
};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use crate::pipeline::{
    dispatcher::Dispatcher,
    in_flight::Source,
    outboxes::Outboxes,
    pump_timer::{PollRange, PollTrigger},
    stream_progress::LAG_THRESHOLD,
};

const REOPEN_INTERVAL: Duration = Duration::from_secs(1);

/// How often to find out whether a refused stream has been permitted.
const REFUSED_INTERVAL: Duration = Duration::from_secs(5);

const FENCE_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct ChangeListener {
    pub(crate) source: Arc<dyn ChangeSource>,
    pub(crate) outboxes: Outboxes,
    /// Changes whenever lanes are assigned or revoked.
    pub(crate) assigned: watch::Receiver<()>,
    /// Notified of a stream's first insert into each outbox that is not attached.
    pub(crate) discovery: Arc<Notify>,
    /// Whether to watch unattached outboxes too.
    pub(crate) all_outboxes: bool,
    pub(crate) operation: Operation,
}

impl ChangeListener {
    pub(crate) async fn run(mut self) {
        loop {
            self.run_once().await;
        }
    }

    /// Listens until the lanes change or the stream fails, and then waits until it may be reopened.
    async fn run_once(&mut self) {
        self.assigned.mark_unchanged();
        let lanes = self.lanes();
        if lanes.is_empty() {
            self.operation.set_error(None);
            // Wait for lanes. Use a timeout, because renewing an expired lease sends no
            // notification.
            if let Ok(Err(_)) = tokio::time::timeout(REOPEN_INTERVAL, self.assigned.changed()).await
            {
                // The membership task has ended, so no lane will be assigned again.
                std::future::pending::<()>().await;
            }
            return;
        }

        let reopen_at = Instant::now() + REOPEN_INTERVAL;
        // Make the in-flight sets remember delivered rows, until `guard` is dropped. This comes
        // before opening the stream, which may yield any row written from then on.
        self.outboxes.open_listener();
        let guard = ListenGuard(self.outboxes.clone());
        let result = self.listen(&lanes).await;
        drop(guard);

        match result {
            // The lanes have changed, so reopen at once.
            Ok(None) => {}
            // The server does not permit the stream, so enable fast polls until the next try.
            Ok(Some(refusal)) => {
                self.outboxes.set_polling(Some(PollRange {
                    min: POLL_INTERVAL,
                    max: POLL_INTERVAL,
                    trigger: PollTrigger::Rows,
                }));
                self.operation.fail(&refusal, "; polling instead");
                tokio::time::sleep(REFUSED_INTERVAL).await;
            }
            Err(error) => {
                self.operation.fail(&error, "; polling covers the gap");
                metrics::record_reopen();
                tokio::time::sleep_until(reopen_at).await;
            }
        }
    }

    /// Returns the lanes that this instance owns in any outbox, in ascending order.
    fn lanes(&self) -> Vec<u8> {
        let lanes: BTreeSet<u8> = self
            .outboxes
            .dispatchers()
            .into_iter()
            .flat_map(|dispatcher| dispatcher.lanes().list())
            .collect();
        lanes.into_iter().collect()
    }

    /// Returns the attached outboxes by name, with the leases that are held now.
    fn watched_outboxes(&self) -> HashMap<String, WatchedOutbox> {
        self.outboxes
            .dispatchers()
            .into_iter()
            .map(|dispatcher| {
                let outbox = dispatcher.outbox();
                let name = outbox.table().to_owned();
                let watched = WatchedOutbox {
                    lanes: dispatcher.lanes(),
                    streamed: metrics::streamed_counter(outbox.routes().component()),
                    dispatcher,
                };
                (name, watched)
            })
            .collect()
    }

    /// Dispatches the rows that are inserted into `lanes`, until the lane assignment changes
    /// (`Ok(None)`) or the stream fails (`Err`). Returns `Ok(Some(error))` if the server is
    /// reachable but refuses to open the stream.
    async fn listen(&mut self, lanes: &[u8]) -> Result<Option<Error>> {
        let by_table = self.watched_outboxes();

        let watched = if self.all_outboxes {
            OutboxSet::All
        } else {
            OutboxSet::Only(by_table.keys().cloned().collect())
        };
        let mut stream = match self.source.open(&watched, lanes).await {
            Err(error) if !error.is_outage() => return Ok(Some(error)),
            result => result?,
        };

        // The stream replaces the fast polls that an earlier refusal has enabled.
        self.outboxes.set_polling(None);
        tracing::debug!(lanes = lanes.len(), "change stream opened");
        for WatchedOutbox { dispatcher, .. } in by_table.values() {
            dispatcher.outbox().set_streamed_lanes(lanes);
        }
        // The pumps find the rows committed before the stream opened.
        self.outboxes.progress().mark_caught_up();
        self.outboxes.wake_pumps();

        let mut fences = FenceTracker::default();
        let mut unattached = HashSet::new();
        let mut is_first = true;
        loop {
            // Set a new fence if there is none, and delivered rows are waiting to be evicted.
            fences.refresh(&*self.source, &self.outboxes).await?;

            let started = Instant::now();
            let event = tokio::select! {
                biased;
                // Also resolves if the sender is dropped, in which case no lanes are owned.
                _ = self.assigned.changed() => return Ok(None),
                event = stream.next() => event?,
            };
            // The first response shows that the stream works again.
            if std::mem::take(&mut is_first) {
                self.operation.set_error(None);
            }

            // `event` is `None` if the stream has caught up and has no new row.
            self.record_progress(event.as_deref());

            // Evict the remembered rows once the stream has passed the fence. Its position comes
            // from the resume token, which is expensive to parse, so check for a fence first.
            if fences.active.is_some()
                && fences.clear_if_passed(event.as_deref(), stream.cluster_time())
            {
                for outbox in self.outboxes.list() {
                    outbox.in_flight().clear_fence();
                }
            }

            if let Some(inserted) = event.as_deref()
                && let Some(name) = inserted.outbox()
            {
                if let Some(outbox) = by_table.get(name) {
                    outbox.dispatch(inserted).await;
                } else if !unattached.contains(name) {
                    // One row is enough to attach or exclude an outbox.
                    unattached.insert(name.to_owned());
                    self.discovery.notify_one();
                }
                self.outboxes
                    .progress()
                    .record_time(name, started.elapsed());
            }
        }
    }

    /// Records how far the stream has come. Wakes the pumps once it has caught up, because they
    /// leave recent rows to a stream that lags.
    fn record_progress(&self, event: Option<&dyn InsertEvent>) {
        let commit_time = event.and_then(InsertEvent::cluster_time);
        if commit_time.is_some() {
            self.outboxes.progress().set_position(commit_time);
        } else if self.outboxes.progress().mark_caught_up() {
            self.outboxes.wake_pumps();
        }
    }
}

/// Stops tracking rows for the listener on drop, including when the task is cancelled.
struct ListenGuard(Outboxes);

impl Drop for ListenGuard {
    fn drop(&mut self) {
        self.0.close_listener();
    }
}

struct WatchedOutbox {
    dispatcher: Arc<Dispatcher>,
    /// The leases held when the stream opened. A newer lease must not be used, because another
    /// instance may have delivered the row in between.
    lanes: Lanes,
    streamed: Counter,
}

impl WatchedOutbox {
    /// Dispatches a row if it is due and in an owned lane. Otherwise leaves it to the pump.
    async fn dispatch(&self, inserted: &dyn InsertEvent) {
        let dispatcher = &self.dispatcher;
        let outbox = dispatcher.outbox();
        outbox.mark_awake();

        let fetched = inserted.row(outbox.store().as_ref());
        // `accept` reports and drops a malformed row, and ignores one that Toa manages.
        let Some((row, remaining)) = fetched.and_then(|fetched| dispatcher.accept(fetched)) else {
            return;
        };

        let leases = self.lanes.leases(row.lane);
        let routes = leased_routes(&leases);
        let candidate = dispatcher.candidate(row, remaining, leases);
        let row = &candidate.row;

        // Leave two kinds of rows to the pump, and wake it when they are due. One is a row whose
        // `pending` time is still ahead, if only by clock skew. The other is a scheduled row
        // (`not_before`), which may have been cancelled since it was inserted.
        let delay = Date(row.pending).duration_since(Date(outbox.now()));
        if !delay.is_zero() || row.not_before.is_some() {
            // `pending` gives the writer time to send the row itself. It never does that for
            // key-ordered sinks, so those get the row now.
            dispatcher.offer_streamed(&candidate);
            return outbox.wake_pumps_after(delay);
        }

        // This instance does not own the row's lane for any sink.
        if routes.is_empty() {
            return;
        }
        // The sinks are full. Waiting would stall the other outboxes, so have the pump poll later.
        if !dispatcher.has_capacity_soon(routes).await {
            return outbox.wake_pumps_after(LAG_THRESHOLD);
        }

        dispatcher.dispatch(&[candidate], Source::Listener);
        self.streamed.increment(1);
    }
}

#[derive(Default)]
struct FenceTracker {
    active: Option<Timestamp>,
    checked_at: Option<Instant>,
}

impl FenceTracker {
    /// Sets a fence if one is needed and none is active. Throttled, because it locks every outbox's
    /// in-flight set. Outboxes attached after the stream opened need fences for their polled rows.
    async fn refresh(&mut self, source: &dyn ChangeSource, outboxes: &Outboxes) -> Result<()> {
        let is_recent = self
            .checked_at
            .is_some_and(|checked_at| checked_at.elapsed() < FENCE_INTERVAL);
        if self.active.is_some() || is_recent {
            return Ok(());
        }

        self.checked_at = Some(Instant::now());
        let mut needs_fence = false;
        for outbox in outboxes.list() {
            needs_fence |= outbox.in_flight().set_fence();
        }
        if needs_fence {
            // Read the time after `set_fence`, so that it is later than every fenced row.
            self.active = Some(source.fence().await?);
        }
        Ok(())
    }

    fn clear_if_passed(
        &mut self,
        event: Option<&dyn InsertEvent>,
        position: Option<Timestamp>,
    ) -> bool {
        self.active
            .take_if(|fence| has_passed(*fence, event, position))
            .is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With a busy server, the stream can be empty and still behind.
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
        use toa_outbox_core::store::NewRows;
        use toa_outbox_mongodb::MongoDatabase;

        // No server is needed, because the listener sends no request.
        let client = mongodb::Client::with_uri_str("mongodb://localhost").await;
        let database = MongoDatabase::shared(&client.unwrap().database("tea"));
        let NewRows::Stream(source) = database.capabilities().new_rows else {
            panic!("expected a change stream");
        };
        let (_sender, assigned) = watch::channel(());
        let mut listener = ChangeListener {
            source,
            outboxes: Outboxes::default(),
            assigned,
            discovery: Arc::default(),
            all_outboxes: true,
            operation: Operation::default(),
        };

        let result = tokio::time::timeout(REOPEN_INTERVAL * 2, listener.run_once()).await;
        assert!(result.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn pump_has_no_cutoff_after_listener_stops() {
        let outboxes = Outboxes::default();
        let guard = ListenGuard(outboxes.clone());
        outboxes.progress().set_position(Some(Timestamp {
            time: 100,
            increment: 7,
        }));

        let cutoff = || {
            let interval = Duration::from_secs(5);
            outboxes.progress().poll_cutoff("pots", 103_000, interval)
        };
        assert_eq!(cutoff(), Some(101_000));
        drop(guard);
        assert_eq!(cutoff(), None);
    }
}

//! Writes delivery outcomes to the rows of one outbox, in batches.
//!
//! A row first waits for its remaining outcomes, so that it needs only one update. It then lingers
//! to share that update with other rows. A batch takes at most two updates, whatever its event
//! names and outcomes are: a cheap one for the rows that every sink accepted, and one for the
//! others.
//!
//! The server refuses an update based on a stale registry snapshot. This looks the same as rows
//! that another instance has completed: nothing matches. So if the snapshot may have expired, the
//! completer reloads it and repeats the update, which is idempotent. Before each batch it also
//! checks for new routes, so a sink receives every row committed after its registration.
//!
//! Transient errors are retried indefinitely. Meanwhile the rows stay
//! [in flight](super::in_flight), which applies backpressure to the sources. A result that the
//! server rejects for its row is [set aside](rejected) instead, so that it blocks no other row.
//!
//! A [`Completion`] holds the outcomes of the routes that the dispatcher has
//! [claimed](super::in_flight) in one row. A *chain* is the rows that a key or an ordered sink has
//! in flight. Their completions have equal `ack`s, and none is written before an earlier one.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route*, *routed* and *registry*.

#![expect(clippy::disallowed_types, reason = "this module records outcomes")]

mod rejected;

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use futures::future::join_all;
use hashbrown::HashMap;
use toa_outbox_core::{
    error::Result,
    model::{
        event::EventKind,
        route::RouteId,
        row::RowRef,
        transition::{DeliveryUpdate, RegisteredRoutes, Transition, UpdateGroup},
    },
    operations::Operation,
    routing::routes::{RouteSet, Routes, matches_name},
    store::StoreRef,
    util::{backoff::retry_delays, clock::sleep_until_opt},
};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{
    completion::{Ack, Completion, EventKey, RowOutcome, Written},
    in_flight::{Attempts, InFlight},
    pump_timer::PumpTimer,
    worker::SinkHandle,
};
use crate::registry::cache::RegistryCache;
use rejected::{Rejected, RejectedQueue};

pub(crate) use rejected::Rejections;

/// Maximum rows per update. Larger batches gain little and hold document locks longer.
pub(crate) const BATCH_SIZE: usize = 1000;

/// Maximum concurrent updates. The server runs each on one thread, which limits throughput.
const CONCURRENCY: usize = 2;

/// How long a row waits for its remaining outcomes after the latest one.
const PARTIAL_LINGER: Duration = Duration::from_millis(500);

/// A batch with fewer rows is *sparse*, if all were delivered.
const SPARSE_ROWS: usize = 8;

pub(crate) struct Completer {
    pub(crate) store: StoreRef,
    pub(crate) routes: Arc<Routes>,
    pub(crate) registry: Arc<RegistryCache>,
    pub(crate) in_flight: Arc<InFlight>,
    /// How long a row waits to be batched. Longer means fewer updates but more repeats on a crash.
    pub(crate) linger: Duration,
    /// Replaces `linger` for a sparse batch.
    pub(crate) sparse_linger: Option<Duration>,
    /// `true` while a rebalance is draining, which disables lingering.
    pub(crate) flush_rx: watch::Receiver<bool>,
    pub(crate) timer: Arc<PumpTimer>,
    pub(crate) sinks: Vec<Arc<SinkHandle>>,
    pub(crate) operation: Operation,
    pub(crate) rejections: Rejections,
}

/// The rows whose update the server rejects, each with `true` if it is oversized.
type Refused = HashMap<RowRef, bool>;

/// The update of each route of a row.
type RouteUpdates = Vec<(RouteId, DeliveryUpdate)>;

#[derive(Default)]
struct Batch {
    ready: Vec<Completion>,
    ready_since: Option<Instant>,
    /// Whether a sender is waiting for one of the `ready` completions.
    is_awaited: bool,
    /// Rows that await more outcomes, with the arrival time of the latest one.
    partial: HashMap<RowRef, (Instant, Completion)>,
    /// No later than the earliest time in `partial`, which therefore needs no scan per completion.
    partial_since: Option<Instant>,
}

impl Completer {
    /// Collects completions, and writes them whenever a batch or a retry of rejected ones is due.
    /// Runs until `drained` is cancelled and nothing more can be written. Completions that the
    /// server still rejects then are dropped, and their rows stay outstanding.
    pub(crate) async fn run(
        mut self,
        mut receiver: mpsc::UnboundedReceiver<Vec<Completion>>,
        drained: CancellationToken,
    ) {
        let mut batch = Batch::default();
        let mut rejected = RejectedQueue::default();
        let mut buffer = Vec::with_capacity(BATCH_SIZE);

        loop {
            // Read once, or a cancellation during this iteration would wake no branch below.
            let is_closing = drained.is_cancelled();
            let is_drained = is_closing && receiver.is_empty();
            // A shutdown or a rebalance (`flush_rx`) waits for the writes, so do not linger then.
            // Otherwise a row waits first for its other outcomes, and then for other rows.
            let is_flushing = is_drained || *self.flush_rx.borrow_and_update();
            let (partial_linger, batch_linger) = if is_flushing {
                (Duration::ZERO, Duration::ZERO)
            } else {
                let sparse_linger = self.sparse_linger.filter(|_| batch.is_sparse());
                (PARTIAL_LINGER, sparse_linger.unwrap_or(self.linger))
            };

            // Write nothing new while the queue of rejected completions is full. That bounds the
            // queue, and the resulting backpressure stops the sources.
            let is_blocked = rejected.is_full();
            let due = if is_blocked {
                None
            } else {
                batch.take_due(partial_linger, batch_linger)
            };
            let is_retry_due = rejected.is_due();
            if due.is_some() || is_retry_due {
                // Keep receiving during the write. `enqueue` counts the rows as unwritten, and the
                // sources stop reading when there are too many of those.
                let mut write = pin!(self.write_due(due, is_retry_due, &mut rejected));
                loop {
                    tokio::select! {
                        biased;
                        () = &mut write => break,
                        // A count of zero means that the channel is closed.
                        1.. = receiver.recv_many(&mut buffer, BATCH_SIZE) => {
                            self.enqueue(&mut batch, buffer.drain(..).flatten());
                        }
                    }
                }
                continue;
            }

            if is_drained {
                return;
            }

            // Nothing is due, so wait for more completions or the next deadline.
            let write_at = batch
                .next_deadline(partial_linger, batch_linger)
                .filter(|_| !is_blocked);
            let deadline = earliest(write_at, rejected.retry_at());
            tokio::select! {
                biased;
                1.. = receiver.recv_many(&mut buffer, BATCH_SIZE) => {
                    self.enqueue(&mut batch, buffer.drain(..).flatten());
                }
                () = self.in_flight.write_requested() => batch.is_awaited = true,
                () = sleep_until_opt(deadline) => {}
                () = drained.cancelled(), if !is_closing => {}
                Ok(()) = self.flush_rx.changed() => {}
            }
        }
    }

    /// Writes the `due` completions, and then retries the rejected ones if `is_retry_due`.
    async fn write_due(
        &self,
        due: Option<Vec<Completion>>,
        is_retry_due: bool,
        rejected: &mut RejectedQueue,
    ) {
        if let Some(completions) = due {
            rejected.extend(self.write(completions).await);
        }
        if is_retry_due {
            self.retry(rejected).await;
        }
    }

    /// Marks the routes of `completions` as sent, and adds them to `batch`. A row becomes ready
    /// with the outcome of its last route.
    fn enqueue(&self, batch: &mut Batch, completions: impl IntoIterator<Item = Completion>) {
        let mut claims = self.in_flight.lock();
        for mut completion in completions {
            // The worker returned a message unsent, and asks for the row to be polled again later.
            if let Some(delay) = completion.reread_in {
                self.timer.wake_after(delay);
            }

            // An ordered sender claims nothing, and submits all its outcomes of a row at once, so
            // there are no others to wait for.
            if !completion.holds_claim() {
                batch.push_ready(completion);
                continue;
            }

            let routes = completion.attempts.routes;
            let unattempted = completion.unattempted();
            let is_last = claims.mark_sent(&completion.row, routes, unattempted);
            // Routes without an outcome are still outstanding. Poll for them now, unless a delay
            // was requested above.
            if !unattempted.is_empty() && completion.reread_in.is_none() {
                self.timer.wake();
            }

            // Merge with the row's earlier outcomes, so that it needs only one update.
            if !batch.partial.is_empty()
                && let Some((_, mut earlier)) = batch.partial.remove(&completion.row)
            {
                earlier.merge(completion);
                completion = earlier;
            }

            if is_last {
                batch.push_ready(completion);
            } else {
                batch.push_partial(completion);
            }
        }
    }

    /// Writes the completions, retrying transient errors indefinitely. Returns the rejected ones.
    async fn write(&self, completions: Vec<Completion>) -> Vec<Rejected> {
        self.operation.expect_within(Duration::ZERO);
        let mut backoff = retry_delays();
        while let Err(error) = self.registry.sync_routes(self.store.outbox()).await {
            self.operation.set_error(Some(&error));
            tokio::time::sleep(backoff.next().unwrap_or_default()).await;
        }

        let mut refused = Refused::new();
        for round in rounds(&completions) {
            let updates = chunks(&round).map(|chunk| self.complete(chunk));
            refused.extend(join_all(updates).await.into_iter().flatten());
            self.operation.set_error(None);
            self.operation.expect_within(Duration::ZERO);
            tracing::debug!(rows = round.len(), "completed");
        }
        self.operation.set_idle();

        self.record_metrics(&completions, &refused);
        self.mark_written(&completions, &refused);
        acknowledge(completions, &refused)
    }

    fn record_metrics(&self, completions: &[Completion], refused: &Refused) {
        for sink in &self.sinks {
            let completed = completions.iter().filter(|completion| {
                completion.finishes(sink.routes) && !refused.contains_key(&completion.row)
            });
            sink.metrics.record_completed(completed.count());
        }
    }

    /// Ends the claims of written completions.
    fn mark_written(&self, completions: &[Completion], refused: &Refused) {
        let spent: Vec<Attempts> = completions.iter().map(Completion::spent_attempts).collect();
        let written = completions
            .iter()
            .zip(&spent)
            .filter(|(completion, _)| completion.holds_claim())
            .map(|(completion, spent)| (&completion.row, completion.outcome.routes(), spent));
        self.in_flight
            .mark_written(written, &refused.keys().cloned().collect());

        if completions
            .iter()
            .any(|completion| !completion.unattempted().is_empty())
        {
            // The rows now list their unattempted routes, so the per-sink pumps can find them.
            self.timer.wake();
        }
    }

    /// Writes `batch`, which is a part of one of the [`rounds`] and so has each row only once.
    /// Returns the rows whose update the server rejects, each with `true` if the update would make
    /// it too large.
    ///
    /// Retries other errors indefinitely, and reports them in `self.operation` for the health
    /// report. The caller must clear that error.
    ///
    /// An update that fails is bisected. That finds a rejected row, and lets an overloaded server
    /// make progress: the whole update might outlast its timeout or its snapshot every time.
    async fn complete(&self, batch: &[&Completion]) -> Vec<(RowRef, bool)> {
        let mut chunks = vec![batch];
        let mut refused = Vec::new();
        let mut backoff = retry_delays();

        while let Some(chunk) = chunks.pop() {
            match self.try_complete(chunk).await {
                Ok(true) => continue,
                // The registry snapshot may have been stale.
                Ok(false) => {}
                Err(error) if error.is_rejected_write() => {
                    if let [completion @ Completion { row, .. }] = chunk {
                        completion.reject();
                        self.rejections.report(row, &error);
                        refused.push((row.clone(), error.is_too_large()));
                        continue;
                    }
                }
                Err(error) => {
                    self.operation.set_error(Some(&error));
                    tokio::time::sleep(backoff.next().unwrap_or_default()).await;
                }
            }

            // `chunks` is a stack, so this keeps the rows in order.
            let (first, second) = chunk.split_at(chunk.len() / 2);
            chunks.extend([second, first].into_iter().filter(|half| !half.is_empty()));
        }

        // Wake the pumps when the first of the failed deliveries is due for its retry.
        for (_, update) in batch
            .iter()
            .flat_map(|completion| &completion.outcome.failures)
        {
            if let DeliveryUpdate::Failed { delay, .. } | DeliveryUpdate::Postponed { delay, .. } =
                update
            {
                self.timer.wake_after(*delay);
            }
        }
        refused
    }

    /// Writes `batch` in at most two updates: a cheap one that publishes the finished rows, and one
    /// for the others. Returns `false` if the server may have refused them for a stale snapshot.
    async fn try_complete(&self, batch: &[&Completion]) -> Result<bool> {
        let outbox = self.store.outbox();
        let snapshot = self.registry.fresh_snapshot().await?;
        let mut registry = snapshot.registered_routes(outbox, &self.routes);
        // `by_writer` means that this process wrote the row, so other instances leave it alone for
        // a while. But only they can send the routes that this process does not have. `for_writer`
        // marks those routes, so that the update makes them due at once.
        if batch.iter().all(|completion| completion.outcome.by_writer) {
            registry = registry.for_writer(|route| self.routes.index_of(route).is_some());
        }

        // Record outcomes only on the routes that this instance still serves. A discovered route is
        // lost once another instance declares the sink for this outbox, perhaps with another
        // destination. Its rows then stay outstanding for that instance.
        let served = snapshot.served(outbox, &self.routes);
        let (mut finished, mut groups) = self.group(batch, served, &registry);

        let rows: Vec<_> = finished
            .iter()
            .flat_map(|group| group.rows.iter().cloned())
            .collect();
        let publish = Transition::Publish {
            registry: &registry,
        };
        if !rows.is_empty() && self.store.apply(&rows, &publish).await? < rows.len() as u64 {
            // Some rows did not match, for example because they already list per-route state, which
            // the cheap update cannot change. Repeat them all in the full update.
            groups.append(&mut finished);
        }

        // `complete` returns `true` if any row matched, which proves that the server accepted the
        // snapshot. If none did but the snapshot is still fresh, the rows were already completed.
        Ok(groups.is_empty()
            || self.store.complete(&groups, &registry).await?
            || snapshot.is_fresh())
    }

    /// Groups the rows by their updates on the `served` routes. Returns two lists: the groups of
    /// new rows that finish every registered route, which the cheap update publishes, and the
    /// others.
    fn group(
        &self,
        batch: &[&Completion],
        served: RouteSet,
        registry: &RegisteredRoutes,
    ) -> (Vec<UpdateGroup>, Vec<UpdateGroup>) {
        // Both map to an index of `groups`, whose flag is `true` for a finished group. `by_outcome`
        // only saves planning the same outcome twice.
        let mut by_outcome = HashMap::new();
        let mut by_plan = HashMap::new();
        let mut groups: Vec<(bool, UpdateGroup)> = Vec::new();
        // The ack that identifies the chain of the latest unfinished row.
        let mut unfinished_chain = &None;

        for Completion {
            row, outcome, ack, ..
        } in batch
            .iter()
            .filter(|completion| !completion.follows_rejection())
        {
            // The cheap update is written first, so a row must not use it if an earlier row of its
            // chain needs the other update. A crash in between would leave only the earlier row
            // outstanding, and it would be sent again out of order. Nor can a routed row use it.
            let follows_unfinished = ack.is_some() && ack == unfinished_chain;
            let may_finish = !outcome.is_routed && !follows_unfinished;

            let index = by_outcome.entry((outcome, may_finish)).or_insert_with(|| {
                let plan = self.plan(&outcome.restrict(served), may_finish, registry)?;
                let index = by_plan
                    .entry(plan)
                    .or_insert_with_key(|(is_finished, updates)| {
                        let group = UpdateGroup {
                            rows: Vec::new(),
                            updates: updates.clone(),
                        };
                        groups.push((*is_finished, group));
                        groups.len() - 1
                    });
                Some(*index)
            });
            // The row has no outcome on a served route, so there is nothing to write.
            let Some(index) = *index else {
                continue;
            };

            let (is_finished, group) = &mut groups[index];
            group.rows.push(row.clone());
            if !*is_finished {
                unfinished_chain = ack;
            }
        }

        let finished = groups
            .extract_if(.., |(is_finished, _)| *is_finished)
            .map(|(_, group)| group)
            .collect();
        let others = groups.into_iter().map(|(_, group)| group).collect();
        (finished, others)
    }

    /// Returns whether the cheap update finishes a row with `outcome`, and the row's updates.
    /// Returns `None` if there is nothing to write.
    fn plan(
        &self,
        outcome: &RowOutcome,
        may_finish: bool,
        registry: &RegisteredRoutes,
    ) -> Option<(bool, RouteUpdates)> {
        if outcome.routes().is_empty() {
            return None;
        }

        let is_finished = may_finish
            && outcome.failures.is_empty()
            && registry
                .routes
                .iter()
                .all(|entry| self.is_done(outcome, &entry.route));
        Some((is_finished, self.route_updates(outcome, registry)))
    }

    /// Returns `true` if `route` was delivered or does not match the event.
    fn is_done(&self, outcome: &RowOutcome, route: &RouteId) -> bool {
        let is_done = |index| outcome.done.contains(index);
        if self.routes.index_of(route).is_some_and(is_done) {
            return true;
        }

        match &outcome.event {
            None => false,
            Some(EventKey::Change) => route.kind() != EventKind::Change,
            // Delivery through one of a sink's patterns counts for all of them.
            Some(EventKey::Named(name)) => {
                let covers = |index: usize| {
                    let done: &RouteId = &self.routes.list[index].id;
                    done.sink == route.sink && matches_name(done, name)
                };
                !matches_name(route, name) || outcome.done.iter().any(covers)
            }
        }
    }

    /// Returns the updates of the routes in `outcome`. For a named event, adds those of the other
    /// routes that the outcome settles.
    fn route_updates(&self, outcome: &RowOutcome, registry: &RegisteredRoutes) -> RouteUpdates {
        // The earlier failures of a route precede its result.
        let delivered = outcome
            .done
            .iter()
            .map(|route| (route, DeliveryUpdate::Delivered));
        let mut updates: Vec<_> = outcome
            .failures
            .iter()
            .cloned()
            .chain(delivered)
            .filter_map(|(route, update)| Some((self.routes.list.get(route)?.id.clone(), update)))
            .collect();

        let Some(EventKey::Named(name)) = &outcome.event else {
            return updates;
        };

        // A row lists the delivery under each of the sink's patterns that selects the event, so
        // update them all. An entry left under a removed pattern would be sent again or
        // dead-lettered by that pattern's cleanup.
        let registered = registry.routes.iter().map(|entry| &entry.route);
        let removed = registry
            .removed
            .iter()
            .filter(|route| matches_name(route, name));
        for route in registered.chain(removed) {
            if updates.iter().any(|(id, _)| id == route) {
                continue;
            }

            let is_sibling = |id: &RouteId| id.sink == route.sink && matches_name(id, name);
            // A route is done if it does not select the event, or if the sink received the event
            // through another pattern. Otherwise it shares the failure of that other pattern.
            if self.is_done(outcome, route) {
                updates.push((route.clone(), DeliveryUpdate::Delivered));
            } else if let Some((_, update)) = updates.iter().rfind(|(id, _)| is_sibling(id)) {
                updates.push((route.clone(), update.clone()));
            }
        }

        // A success may add to the row's history, which must not grow with every other handler.
        for (route, update) in &mut updates {
            if *update == DeliveryUpdate::Delivered && !matches_name(route, name) {
                *update = DeliveryUpdate::Unselected;
            }
        }
        updates
    }
}

/// Tells the waiting senders that their completions are written. Returns the rejected ones.
fn acknowledge(completions: Vec<Completion>, refused: &Refused) -> Vec<Rejected> {
    let mut rejected = Vec::new();
    for mut completion in completions {
        let Some(&is_oversized) = refused.get(&completion.row) else {
            if let Some(ack) = &completion.ack
                && !completion.follows_rejection()
            {
                ack.record(completion.written());
            }
            continue;
        };

        // A sender that keeps an order waits for any other rejection to end.
        if is_oversized && let Some(ack) = &completion.ack {
            ack.record(Written::Refused);
            // The retry gets an ack that nobody awaits, so that it still holds no claim.
            completion.ack = Some(Ack::new(1).0);
        }
        rejected.push(Rejected {
            completion,
            is_oversized,
        });
    }
    rejected
}

/// Splits `completions` into rounds that must be written in sequence. A round has each id at most
/// once, and a single value of [`by_writer`](RowOutcome::by_writer), which affects the routing.
///
/// The completions of one chain are adjacent within a round, and none precedes an earlier one.
fn rounds(completions: &[Completion]) -> Vec<Vec<&Completion>> {
    let ack_id = |completion: &Completion| completion.ack.as_ref().map(Ack::id);
    let mut rounds = BTreeMap::<_, Vec<_>>::new();
    // The first round that the next completion of each row id, and of each ack, may be in.
    let mut next_rounds = HashMap::with_capacity(completions.len());
    let mut acks = HashMap::new();

    for completion in completions {
        let next: &mut usize = next_rounds.entry(&completion.row.id).or_default();
        if let Some(id) = ack_id(completion) {
            let previous = acks.entry(id).or_default();
            *next = (*next).max(*previous);
            *previous = *next;
        }

        let key = (*next, completion.outcome.by_writer);
        rounds.entry(key).or_default().push(completion);
        *next += 1;
    }

    let mut rounds: Vec<_> = rounds.into_values().collect();
    for round in &mut rounds {
        round.sort_by_key(|completion| ack_id(completion));
    }
    rounds
}

/// Splits a round into concurrent updates. A chain stays in one, or a crash could leave only its
/// start outstanding, and the sink would end with an older row.
fn chunks<'a>(round: &'a [&'a Completion]) -> impl Iterator<Item = &'a [&'a Completion]> {
    let mut len = 0;
    round.chunk_by(move |previous, next| {
        len += 1;
        let is_same_chain = previous.ack.is_some() && previous.ack == next.ack;
        let continues = len < BATCH_SIZE || is_same_chain;
        if !continues {
            len = 0;
        }
        continues
    })
}

impl Batch {
    fn push_ready(&mut self, completion: Completion) {
        if completion.answer() {
            self.is_awaited = true;
        }

        let outcome = &completion.outcome;
        if outcome.done.is_empty() && outcome.failures.is_empty() {
            // No route was attempted, so there is nothing to write.
            return;
        }

        self.ready_since.get_or_insert_with(Instant::now);
        self.ready.push(completion);
    }

    fn is_sparse(&self) -> bool {
        let is_delivered = |completion: &Completion| completion.outcome.failures.is_empty();
        self.ready.len() < SPARSE_ROWS && self.ready.iter().all(is_delivered)
    }

    fn push_partial(&mut self, completion: Completion) {
        let now = Instant::now();
        self.partial_since.get_or_insert(now);
        self.partial
            .insert(completion.row.clone(), (now, completion));
    }

    /// Takes up to `CONCURRENCY` batches if one is full or awaited, or the linger has elapsed.
    fn take_due(
        &mut self,
        partial_linger: Duration,
        batch_linger: Duration,
    ) -> Option<Vec<Completion>> {
        // Stop waiting for the remaining outcomes of rows that have lingered long enough.
        let now = Instant::now();
        let is_late = |since: Instant| now - since >= partial_linger;
        if self.partial_since.is_some_and(is_late) {
            let late = self.partial.extract_if(|_, (since, _)| is_late(*since));
            for (_, (_, completion)) in late.collect::<Vec<_>>() {
                self.push_ready(completion);
            }
            self.partial_since = self.partial.values().map(|(since, _)| *since).min();
        }

        let Some(since) = self.ready_since else {
            self.is_awaited = false;
            return None;
        };
        if now - since < batch_linger && !self.is_awaited && self.ready.len() < BATCH_SIZE {
            return None;
        }

        let count = self.ready.len().min(CONCURRENCY * BATCH_SIZE);
        let completions = self.ready.drain(..count).collect();
        self.ready_since = (!self.ready.is_empty()).then(Instant::now);
        self.is_awaited &= !self.ready.is_empty();
        Some(completions)
    }

    fn next_deadline(&self, partial_linger: Duration, batch_linger: Duration) -> Option<Instant> {
        let ready = self.ready_since.map(|since| since + batch_linger);
        let partial = self.partial_since.map(|since| since + partial_linger);
        earliest(partial, ready)
    }
}

fn earliest(first: Option<Instant>, second: Option<Instant>) -> Option<Instant> {
    first.into_iter().chain(second).min()
}

/// Lists the registered routes as outstanding in those of `rows` that are not routed yet.
pub(crate) async fn route_rows(
    store: &StoreRef,
    rows: &[RowRef],
    registry: &RegisteredRoutes,
) -> Result<()> {
    let transition = Transition::Complete {
        registry,
        updates: &[],
    };
    store.apply(rows, &transition).await.map(drop)
}

#[cfg(test)]
mod batch_tests;
#[cfg(test)]
mod property_tests;
#[cfg(test)]
mod tests;

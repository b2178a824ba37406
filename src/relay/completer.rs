//! Writes down what became of rows: the only code that does. (When an ordered sink begins, [pinning](crate::store::cursors) has rows owe
//! more besides.)
//!
//! There is one for each collection. If the sinks have answered for some messages of a row, it waits for the other answers, at most half a second
//! after the latest, so that there is one update and not one for each message. Then it waits for other rows of which the same has become, a
//! tenth of an interval.
//!
//! **What it knows of the registry is of some seconds ago**, and the server refuses an update that relies on what was read
//! [too long ago](crate::store::state::FRESH). A refusal looks like rows that somebody else has settled: nothing matches. So
//! where that much time may have passed by the clock of this process, it reads the registry again and settles the rows once
//! more. That is safe to repeat.
//!
//! Before each batch it also checks for newly registered routes, so a sink receives every row that
//! was committed after its registration.
//!
//! Whatever the server says that may pass is repeated for as long as it takes: until then the rows are remembered as
//! [unwritten](super::in_flight), and beyond a bound nothing more is taken.

use std::{
    collections::{HashMap, HashSet},
    mem,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bson::{Bson, DateTime, RawDocument};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{
    in_flight::{Attempts, InFlight},
    registry::RegistryCache,
    worker::SinkHandle,
};
use crate::{
    error::Result,
    model::{
        clock::sleep_until_opt,
        route::RouteId,
        row::{EventData, EventKind, RowId},
    },
    routing::routes::{RouteSet, Routes, matches_name},
    store::{
        DeadDelivery, DeliveryUpdate, RegisteredRoutes, Store,
        registry::Registry,
        retry_delays,
        state::{self, RegisteredRoute},
    },
    telemetry::log::TaskErrors,
};

/// The most rows of one update: larger ones take less of the server a row, and hold their documents' locks longer. The gain past
/// this is small.
pub(super) const BATCH_SIZE: usize = 1000;

/// How long a row waits for other answers after the latest one, so that one update is enough for all of them.
const PARTIAL_LINGER: Duration = Duration::from_millis(500);

/// How long somebody who waits for a whole batch takes to hand it in.
const AWAITED_LINGER: Duration = Duration::from_millis(1);

/// How much later than it is due something is looked for: the server's clock is known only so well.
const CLOCK_MARGIN: Duration = Duration::from_millis(20);

/// An event is a change of a record, or a message by name. This decides which routes its row owes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum EventKey {
    Change,
    /// An event with this name.
    Named(Arc<str>),
}

impl EventKey {
    pub(super) fn new(event: &EventData) -> Self {
        match event {
            EventData::Change(_) => Self::Change,
            EventData::Named(named) => Self::Named(named.name.as_str().into()),
        }
    }
}

/// What a worker says of a row.
pub(crate) struct Completion {
    row: RowId,
    /// The routes that it speaks of.
    pub(super) attempts: Attempts,
    pub(super) outcome: RowOutcome,
    /// The row owes its sink these routes as well. Their answers come later, since the worker hands in each as it comes.
    unreported: RouteSet,
    /// Set by the change stream of an ordered sink, which waits for the update. The update is then
    /// written without lingering. Dropped if nothing will be written.
    pub(super) ack: Option<oneshot::Sender<()>>,
}

impl Completion {
    /// Returns `true` if the sender claimed these routes in [`InFlight`].
    ///
    /// The change stream of an ordered sink claims nothing, so its updates must not release a
    /// claim: the pump may already be delivering the same route.
    fn holds_claim(&self) -> bool {
        self.ack.is_none()
    }

    /// Whether the last of these routes, those to one sink, are done by it.
    fn finishes(&self, routes: RouteSet) -> bool {
        !self.outcome.done.intersection(routes).is_empty()
            && self.outstanding().intersection(routes).is_empty()
    }

    /// The routes that the row still owes, by what is known here.
    fn outstanding(&self) -> RouteSet {
        let outstanding = self.attempts.routes.difference(self.outcome.done);
        outstanding.union(self.unreported)
    }

    /// The row still owes these routes, and nothing is written of them. A sweep tries them again.
    pub(super) fn unattempted(&self) -> RouteSet {
        self.attempts.routes.difference(self.outcome.routes())
    }

    /// Nothing is said yet.
    pub(super) fn new(row: &RowId, attempts: Attempts) -> Self {
        Self {
            row: row.clone(),
            attempts,
            outcome: RowOutcome::default(),
            unreported: RouteSet::default(),
            ack: None,
        }
    }

    /// Splits off the outcomes received so far. `self` keeps the routes that are `under_way`.
    pub(super) fn split(&mut self, unacked: RouteSet) -> Self {
        let mut remainder = Self::new(&self.row, self.attempts.restrict(unacked));
        remainder.unreported = self.outstanding().difference(unacked);
        remainder.outcome.by_writer = self.outcome.by_writer;
        remainder.outcome.event = self.outcome.event.clone();
        let mut finished = mem::replace(self, remainder);
        finished.attempts = finished
            .attempts
            .restrict(finished.attempts.routes.difference(unacked));
        finished.unreported = finished.unreported.union(unacked);
        finished
    }

    /// What became of one of its routes; none: it is [left](Self::left).
    pub(super) fn record(&mut self, route: usize, update: Option<DeliveryUpdate>) {
        match update {
            Some(DeliveryUpdate::Delivered) => self.outcome.done.insert(route),
            Some(other) => self.outcome.failures.push((route, other)),
            None => {}
        }
    }

    /// The attempts that must not be made again: none of a route that was left, or only has to wait.
    fn spent_attempts(&self) -> Attempts {
        let failures = self.outcome.failures.iter();
        let postponed =
            failures.filter(|(_, update)| matches!(update, DeliveryUpdate::Postponed { .. }));
        let postponed = postponed.map(|(route, _)| *route).collect();
        self.attempts
            .restrict(self.outcome.routes().difference(postponed))
    }

    /// Adds a later answer for the same row: for other messages, or for routes that were left before.
    pub(super) fn merge(&mut self, other: Self) {
        let unreported = other.unreported.difference(self.attempts.routes);
        self.unreported = self
            .unreported
            .difference(other.attempts.routes)
            .union(unreported);
        self.attempts.merge(&other.attempts);
        let (outcome, later) = (&mut self.outcome, other.outcome);
        outcome.done = outcome.done.union(later.done);
        outcome.failures.extend(later.failures);
        outcome.by_writer &= later.by_writer;
    }
}

/// What became of a row. Rows of which it is the same are one update.
#[derive(Default, PartialEq)]
pub(super) struct RowOutcome {
    pub(super) done: RouteSet,
    /// What became of those that are neither done nor left.
    pub(super) failures: Vec<(usize, DeliveryUpdate)>,
    /// Whether this process wrote the row and `pending` still kept others from it.
    pub(super) by_writer: bool,
    /// The subject of the event; none where nobody has read it.
    pub(super) event: Option<EventKey>,
}

impl RowOutcome {
    /// The routes of which something is written.
    fn routes(&self) -> RouteSet {
        let failures = self.failures.iter().map(|(route, _)| *route);
        failures.collect::<RouteSet>().union(self.done)
    }
}

pub(crate) struct Completer {
    pub(super) store: Store,
    pub(super) routes: Arc<Routes>,
    pub(super) registry: Arc<RegistryCache>,
    pub(super) in_flight: Arc<InFlight>,
    /// How long a row may wait for others to be written with. The longer, the fewer updates, and the more a crash repeats.
    pub(super) linger: Duration,
    /// Whether somebody waits for what is written, so that no row waits for others.
    pub(super) flush_rx: watch::Receiver<bool>,
    /// Told when something was left, or is soon due again.
    pub(super) timer: Arc<PumpTimer>,
    /// Where it is counted for each sink.
    pub(super) sinks: Vec<Arc<SinkHandle>>,
    pub(super) errors: TaskErrors,
}

/// When it is worth looking for rows before the next interval is over.
#[derive(Default)]
pub(crate) struct PumpTimer {
    /// Told to have every sweep begin at once.
    pub(super) wakeups: watch::Sender<()>,
    /// When some route is due again.
    pub(super) scheduled: watch::Sender<Option<Instant>>,
}

impl PumpTimer {
    /// Has every sweep begin at once. Calls coalesce.
    pub(crate) fn wake(&self) {
        self.wakeups.send_replace(());
    }

    /// Has every sweep begin after so long.
    pub(super) fn wake_after(&self, delay: Duration) {
        let now = Instant::now();
        let wake_at = now + delay + CLOCK_MARGIN;
        self.scheduled.send_if_modified(|current| {
            let is_sooner = current.is_none_or(|current| current <= now || wake_at < current);
            if is_sooner {
                *current = Some(wake_at);
            }
            is_sooner
        });
    }
}

/// Rows that are to be written.
#[derive(Default)]
struct Batch {
    /// All their workers have answered, or enough time has passed.
    ready: Vec<Completion>,
    /// Since when the first of them has waited.
    ready_since: Option<Instant>,
    /// Whether somebody waits for one of them.
    is_awaited: bool,
    /// Rows for which the latest answer came at this moment, and others are still to come.
    partial: HashMap<RowId, (Instant, Completion)>,
}

impl Completer {
    /// Runs until the workers are `over` and everything is written.
    pub(super) async fn run(
        mut self,
        mut receiver: mpsc::UnboundedReceiver<Completion>,
        drained: CancellationToken,
    ) {
        let mut batch = Batch::default();
        let mut buffer = Vec::with_capacity(BATCH_SIZE);
        loop {
            let is_drained = drained.is_cancelled() && receiver.is_empty();
            // Whoever waits for what is written should not wait for other rows.
            let is_flushing = is_drained || *self.flush_rx.borrow_and_update();
            let (partial_linger, batch_linger) = match is_flushing {
                true => (Duration::ZERO, Duration::ZERO),
                false if batch.is_awaited => (PARTIAL_LINGER, AWAITED_LINGER),
                false => (PARTIAL_LINGER, self.linger),
            };
            if let Some(completions) = batch.take_due(partial_linger, batch_linger) {
                let mut write = pin!(self.write(completions));
                // What is answered meanwhile counts as unwritten at once. Left in the inbox it would be counted by nobody, however much it is.
                loop {
                    tokio::select! {
                        biased;
                        () = &mut write => break,
                        _ = receiver.recv_many(&mut buffer, BATCH_SIZE), if !receiver.is_closed() || !receiver.is_empty() => {
                            buffer.drain(..).for_each(|completion| self.enqueue(&mut batch, completion));
                        }
                    }
                }
                continue;
            }
            if is_drained {
                return;
            }
            tokio::select! {
                biased;
                _ = receiver.recv_many(&mut buffer, BATCH_SIZE), if !receiver.is_closed() || !receiver.is_empty() => {
                    buffer.drain(..).for_each(|completion| self.enqueue(&mut batch, completion));
                }
                () = sleep_until_opt(batch.next_deadline(partial_linger, batch_linger)) => {}
                () = drained.cancelled(), if !drained.is_cancelled() => {}
                Ok(()) = self.flush_rx.changed() => {}
            }
        }
    }

    fn enqueue(&self, batch: &mut Batch, mut completion: Completion) {
        if !completion.holds_claim() {
            return batch.push_ready(completion);
        }
        let (routes, unattempted) = (completion.attempts.routes, completion.unattempted());
        let is_last = self
            .in_flight
            .mark_sent(&completion.row, routes, unattempted);
        if !unattempted.is_empty() {
            self.timer.wake();
        }
        if let Some((_, mut earlier)) = batch.partial.remove(&completion.row) {
            earlier.merge(completion);
            completion = earlier;
        }
        if is_last {
            batch.push_ready(completion);
        } else {
            let row = completion.row.clone();
            batch.partial.insert(row, (Instant::now(), completion));
        }
    }

    /// Writes all of these, for as long as it takes.
    async fn write(&self, completions: Vec<Completion>) {
        let mut groups: Vec<(&RowOutcome, Vec<RowId>)> = Vec::new();
        // In the order in which they were read, which is the server's.
        for Completion { row, outcome, .. } in &completions {
            match groups.iter_mut().rev().find(|(key, _)| *key == outcome) {
                Some((_, ids)) => ids.push(row.clone()),
                None => groups.push((outcome, vec![row.clone()])),
            }
        }
        let mut backoff = retry_delays();
        while let Err(error) = self.registry.sync_routes(self.store.collection()).await {
            tracing::warn!(%error, rows = completions.len(), "cannot record deliveries, retrying");
            tokio::time::sleep(backoff.next().unwrap_or_default()).await;
        }
        let mut refused = HashSet::new();
        for (outcome, ids) in groups {
            refused.extend(self.complete(&ids, outcome).await);
            tracing::debug!(rows = ids.len(), "settled");
        }
        for sink in &self.sinks {
            let is_done = |completion: &&Completion| completion.finishes(sink.routes);
            sink.metrics
                .record_marked(completions.iter().filter(is_done).count());
        }
        let spent: Vec<Attempts> = completions.iter().map(Completion::spent_attempts).collect();
        let written = completions
            .iter()
            .zip(&spent)
            .filter(|(completion, _)| completion.holds_claim())
            .map(|(completion, spent)| (&completion.row, completion.outcome.routes(), spent));
        self.in_flight.mark_written(written, &refused);
        if completions
            .iter()
            .any(|completion| !completion.unattempted().is_empty())
        {
            // The rows name now what was left of them, so that other sweeps find it.
            self.timer.wake();
        }
        for ack in completions
            .into_iter()
            .filter_map(|completion| completion.ack)
        {
            // Nobody waits who was stopped meanwhile.
            let _ = ack.send(());
        }
    }

    /// Writes the same of these rows, for as long as it takes. Where the server refuses one of them for good, they are halved until it is alone;
    /// which those were.
    async fn complete(&self, ids: &[RowId], outcome: &RowOutcome) -> Vec<RowId> {
        let (mut chunks, mut refused, mut backoff) = (vec![ids], Vec::new(), retry_delays());
        let task = format!("complete {}", self.store.name());
        while let Some(chunk) = chunks.pop() {
            match (self.try_complete(chunk, outcome).await, chunk) {
                (Ok(true), _) => {}
                // The registry was read too long ago.
                (Ok(false), _) => chunks.push(chunk),
                (Err(error), [row]) if error.is_rejected_write() => {
                    tracing::error!(
                        %row, %error,
                        "what became of the row cannot be written, so the next process will deliver it again: delete the row"
                    );
                    refused.push(row.clone());
                }
                (Err(error), _) if error.is_rejected_write() => {
                    let (first, second) = chunk.split_at(chunk.len() / 2);
                    chunks.extend([second, first]);
                }
                // The fault is not that of the rows.
                (Err(error), _) => {
                    tracing::warn!(%error, rows = chunk.len(), "what became of rows could not be written, which is repeated");
                    self.errors.set(&task, Some(&error));
                    chunks.push(chunk);
                    tokio::time::sleep(backoff.next().unwrap_or_default()).await;
                }
            }
        }
        self.errors.set(&task, None);
        for (_, update) in &outcome.failures {
            if let DeliveryUpdate::Failed { delay: after, .. }
            | DeliveryUpdate::Postponed { delay: after, .. } = update
            {
                self.timer.wake_after(*after);
            }
        }
        refused
    }

    /// One update of these rows. Whether it counts: not if the server may have refused it because the registry was read too long ago.
    async fn try_complete(&self, ids: &[RowId], outcome: &RowOutcome) -> Result<bool> {
        let snapshot = self.registry.fresh_snapshot().await?;
        let mut registrations = snapshot.registered_routes(self.store.collection(), &self.routes);
        if outcome.by_writer {
            registrations = registrations.for_writer(|route| self.routes.index_of(route).is_some());
        }
        let mut registered = registrations
            .routes
            .iter()
            .map(|registered| &registered.route);
        if outcome.failures.is_empty() && registered.all(|route| self.is_done(outcome, route)) {
            let published = self
                .store
                .apply(state::mark_published(ids, &registrations))
                .await?;
            if published == ids.len() as u64 {
                return Ok(true);
            }
        }
        // This publishes those rows too that owe nothing more.
        let updates = self.route_updates(outcome, &registrations);
        let transition = state::complete(ids, &registrations, &updates);
        let matched = self.store.apply(transition).await?;
        // If it applied to any row, the server did not refuse it, however late a majority acknowledged it.
        Ok(matched > 0 || snapshot.is_fresh())
    }

    /// Whether a registered route is owed no more: it is done, or was never concerned.
    fn is_done(&self, outcome: &RowOutcome, route: &RouteId) -> bool {
        let is_done = |index| outcome.done.contains(index);
        if self.routes.index_of(route).is_some_and(is_done) {
            return true;
        }
        match &outcome.event {
            None => false,
            Some(EventKey::Change) => route.kind() != EventKind::Change,
            // A sink that has the message has it, by whichever of its patterns.
            Some(EventKey::Named(name)) => {
                let covers = |index: usize| {
                    let done: &RouteId = &self.routes.list[index].id;
                    done.sink == route.sink && matches_name(done, name)
                };
                !matches_name(route, name) || outcome.done.iter().any(covers)
            }
        }
    }

    fn route_updates(
        &self,
        outcome: &RowOutcome,
        registrations: &RegisteredRoutes,
    ) -> Vec<(RouteId, DeliveryUpdate)> {
        let done = outcome
            .done
            .iter()
            .map(|route| (route, DeliveryUpdate::Delivered));
        let indexed = done.chain(outcome.failures.iter().cloned());
        let updates = indexed
            .filter_map(|(route, update)| Some((self.routes.list.get(route)?.id.clone(), update)));
        let mut updates: Vec<_> = updates.collect();
        // A sink that has a message by name owes it by none of its patterns any more. This also ends the dead letters of the others.
        if let Some(EventKey::Named(_)) = outcome.event {
            for RegisteredRoute { route, .. } in &registrations.routes {
                let has_update = updates.iter().any(|(id, _)| id == route);
                if !has_update && self.is_done(outcome, route) {
                    updates.push((route.clone(), DeliveryUpdate::Delivered));
                }
            }
        }
        updates
    }
}

impl Batch {
    fn push_ready(&mut self, completion: Completion) {
        let outcome = &completion.outcome;
        if outcome.done.is_empty() && outcome.failures.is_empty() {
            // All of it was left, so there is nothing to write.
            return;
        }
        self.ready_since.get_or_insert_with(Instant::now);
        self.is_awaited |= completion.ack.is_some();
        self.ready.push(completion);
    }

    /// Takes as many of those that are ready as one update is for, if they are that many or have waited long enough. The others wait anew.
    fn take_due(
        &mut self,
        partial_linger: Duration,
        batch_linger: Duration,
    ) -> Option<Vec<Completion>> {
        // Rows that have waited long enough for other answers are written without them.
        let is_late =
            |_: &RowId, (since, _): &mut (Instant, Completion)| since.elapsed() >= partial_linger;
        let late: Vec<_> = self.partial.extract_if(is_late).collect();
        for (_, (_, completion)) in late {
            self.push_ready(completion);
        }
        let is_due = self
            .ready_since
            .is_some_and(|since| since.elapsed() >= batch_linger);
        if !is_due && self.ready.len() < BATCH_SIZE {
            return None;
        }
        let completions = self
            .ready
            .drain(..BATCH_SIZE.min(self.ready.len()))
            .collect();
        self.ready_since = (!self.ready.is_empty()).then(Instant::now);
        self.is_awaited = self.ready.iter().any(|completion| completion.ack.is_some());
        Some(completions)
    }

    /// When something has waited long enough.
    fn next_deadline(&self, partial_linger: Duration, batch_linger: Duration) -> Option<Instant> {
        let ready = self.ready_since.map(|since| since + batch_linger);
        let partial = self
            .partial
            .values()
            .map(|(since, _)| *since + partial_linger);
        partial.chain(ready).min()
    }
}

/// Has a dead letter delivered again, if it is still the one that was looked at; whether it was.
pub(crate) async fn replay(store: &Store, row: &Bson, dead: &DeadDelivery) -> Result<bool> {
    Ok(store.apply(state::replay(row, dead)).await? > 0)
}

/// Gives a dead letter up for good, if it is still the one that was looked at; whether it was.
pub(crate) async fn discard(store: &Store, row: &Bson, dead: &DeadDelivery) -> Result<bool> {
    Ok(store.apply(state::discard(row, dead)).await? > 0)
}

/// Gives up a route that nobody serves any more for some of the rows that owe it, so that it can be replayed. Those owe it no more of which its
/// label, as it is known here, makes no message, and those that owe the same message to the sink by another pattern. Whether there may be more.
pub(crate) async fn expire_route(
    store: &Store,
    routes: &Routes,
    route: &RouteId,
    registrations: &RegisteredRoutes,
    registry: &Registry,
) -> Result<bool> {
    let mut registered = registrations.routes.iter();
    let is_registered = registered.any(|registered| registered.route == *route);
    let is_skippable = |raw: &RawDocument| {
        let Ok((row, remaining)) = store.decode(raw) else {
            return false;
        };
        let has_other = |name: &str| {
            let mut others = registrations
                .routes
                .iter()
                .map(|registered| &registered.route);
            others.any(|other| {
                let is_other = other != route && other.sink == route.sink;
                is_other && matches_name(other, name) && remaining.contains(other)
            })
        };
        routes.filters_out(route, &row.event)
            || match &row.event {
                EventData::Change(_) => false,
                EventData::Named(named) => has_other(&named.name),
            }
    };
    let (rows, mut has_more) = store
        .find_outstanding(route, is_registered, is_skippable)
        .await?;
    // A route registered since `known` was read may need these rows, so start over.
    let current = registry.routes(store.collection()).await?;
    let is_known = |route: &RouteId| {
        registrations
            .routes
            .iter()
            .any(|entry| entry.route == *route)
    };
    if !current.iter().all(is_known) {
        return Ok(true);
    }
    // While the route is registered, rows that were just written owe it too, so a busy collection always has some. Those that others settle
    // meanwhile name the route, and are found once it is leaving.
    has_more |= !is_registered && !rows.is_empty();
    let (skippable, outstanding): (Vec<_>, Vec<_>) = rows
        .into_iter()
        .partition(|(_, is_skippable)| *is_skippable);
    let ids = |rows: Vec<(RowId, bool)>| rows.into_iter().map(|(id, _)| id).collect::<Vec<_>>();
    if !skippable.is_empty() {
        let transition = state::complete(
            &ids(skippable),
            registrations,
            &[(route.clone(), DeliveryUpdate::Delivered)],
        );
        store.apply(transition).await?;
    }
    if !outstanding.is_empty() {
        let transition = state::dead_letter_orphans(&ids(outstanding), registrations, route);
        // Where none matched, the server may have refused it because the registry was read too long ago.
        has_more |= store.apply(transition).await? == 0;
    }
    Ok(has_more)
}

/// Takes a route that was removed off some of the rows that say that they owe it, and says off how many. None where there are no more, or it
/// is registered again.
pub(crate) async fn release_route(
    store: &Store,
    route: &RouteId,
    registry: &Registry,
) -> Result<Option<u64>> {
    let rows = store.outstanding_ids(route).await?;
    let snapshot = registry.load().await?;
    if rows.is_empty() || snapshot.registration(store.collection(), route).is_some() {
        return Ok(None);
    }
    let transition = state::remove_route(&rows, route, snapshot.read_at);
    store.apply(transition).await.map(Some)
}

/// Forgets what was given up for a sink before a moment.
pub(crate) async fn prune_dead(store: &Store, sink: &str, cutoff: DateTime) -> Result<()> {
    loop {
        let rows = store.dead_ids_before(sink, cutoff).await?;
        if rows.is_empty() {
            return Ok(());
        }
        store.apply(state::expire_dead(&rows, sink, cutoff)).await?;
    }
}

#[cfg(test)]
mod property_tests;
#[cfg(test)]
mod tests;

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
    worker::Recipient,
};
use crate::{
    error::Result,
    model::{
        clock::at,
        route::RouteId,
        row::{Content, EventKind, RowId},
    },
    routing::routes::{RouteSet, Routes, carries},
    store::{
        Dead, Fate, Registrations, Store,
        registry::Registry,
        retry_delays,
        state::{self, Registered},
    },
    telemetry::log::TaskErrors,
};

/// The most rows of one update: larger ones take less of the server a row, and hold their documents' locks longer. The gain past
/// this is small.
pub(super) const MOST: usize = 1000;

/// How long a row waits for other answers after the latest one, so that one update is enough for all of them.
const OTHER_ANSWERS: Duration = Duration::from_millis(500);

/// How long somebody who waits for a whole batch takes to hand it in.
const ONE_BATCH: Duration = Duration::from_millis(1);

/// How much later than it is due something is looked for: the server's clock is known only so well.
const LATE: Duration = Duration::from_millis(20);

/// An event is a change of a record, or a message by name. This decides which routes its row owes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Subject {
    Change,
    /// An event with this name.
    Named(Arc<str>),
}

impl Subject {
    pub(super) fn of(event: &Content) -> Self {
        match event {
            Content::Change(_) => Self::Change,
            Content::Named(named) => Self::Named(named.name.as_str().into()),
        }
    }
}

/// What a worker says of a row.
pub(crate) struct Answered {
    row: RowId,
    /// The routes that it speaks of.
    pub(super) attempts: Attempts,
    pub(super) outcome: Outcome,
    /// The row owes its sink these routes as well. Their answers come later, since the worker hands in each as it comes.
    owed_besides: RouteSet,
    /// Set by the change stream of an ordered sink, which waits for the update. The update is then
    /// written without lingering. Dropped if nothing will be written.
    pub(super) waits: Option<oneshot::Sender<()>>,
}

impl Answered {
    /// Returns `true` if the sender claimed these routes in [`InFlight`].
    ///
    /// The change stream of an ordered sink claims nothing, so its updates must not release a
    /// claim: the pump may already be delivering the same route.
    fn holds_claim(&self) -> bool {
        self.waits.is_none()
    }

    /// Whether the last of these routes, those to one sink, are done by it.
    fn is_last_of(&self, routes: RouteSet) -> bool {
        !self.outcome.done.intersection(routes).is_empty()
            && self.owing().intersection(routes).is_empty()
    }

    /// The routes that the row still owes, by what is known here.
    fn owing(&self) -> RouteSet {
        let owing = self.attempts.routes.without(self.outcome.done);
        owing.union(self.owed_besides)
    }

    /// The row still owes these routes, and nothing is written of them. A sweep tries them again.
    pub(super) fn left(&self) -> RouteSet {
        self.attempts.routes.without(self.outcome.routes())
    }

    /// Nothing is said yet.
    pub(super) fn new(row: &RowId, attempts: Attempts) -> Self {
        Self {
            row: row.clone(),
            attempts,
            outcome: Outcome::default(),
            owed_besides: RouteSet::default(),
            waits: None,
        }
    }

    /// Splits off the outcomes received so far. `self` keeps the routes that are `under_way`.
    pub(super) fn split(&mut self, under_way: RouteSet) -> Self {
        let mut rest = Self::new(&self.row, self.attempts.only(under_way));
        rest.owed_besides = self.owing().without(under_way);
        rest.outcome.by_writer = self.outcome.by_writer;
        rest.outcome.event = self.outcome.event.clone();
        let mut said = mem::replace(self, rest);
        said.attempts = said.attempts.only(said.attempts.routes.without(under_way));
        said.owed_besides = said.owed_besides.union(under_way);
        said
    }

    /// What became of one of its routes; none: it is [left](Self::left).
    pub(super) fn add(&mut self, route: usize, fate: Option<Fate>) {
        match fate {
            Some(Fate::Done) => self.outcome.done.insert(route),
            Some(other) => self.outcome.others.push((route, other)),
            None => {}
        }
    }

    /// The attempts that must not be made again: none of a route that was left, or only has to wait.
    fn made(&self) -> Attempts {
        let others = self.outcome.others.iter();
        let waiting = others.filter(|(_, fate)| matches!(fate, Fate::Postponed { .. }));
        let waiting = waiting.map(|(route, _)| *route).collect();
        self.attempts.only(self.outcome.routes().without(waiting))
    }

    /// Adds a later answer for the same row: for other messages, or for routes that were left before.
    pub(super) fn join(&mut self, other: Self) {
        let owed_by_other = other.owed_besides.without(self.attempts.routes);
        self.owed_besides = self
            .owed_besides
            .without(other.attempts.routes)
            .union(owed_by_other);
        self.attempts.join(&other.attempts);
        let (outcome, later) = (&mut self.outcome, other.outcome);
        outcome.done = outcome.done.union(later.done);
        outcome.others.extend(later.others);
        outcome.by_writer &= later.by_writer;
    }
}

/// What became of a row. Rows of which it is the same are one update.
#[derive(Default, PartialEq)]
pub(super) struct Outcome {
    pub(super) done: RouteSet,
    /// What became of those that are neither done nor left.
    pub(super) others: Vec<(usize, Fate)>,
    /// Whether this process wrote the row and `pending` still kept others from it.
    pub(super) by_writer: bool,
    /// The subject of the event; none where nobody has read it.
    pub(super) event: Option<Subject>,
}

impl Outcome {
    /// The routes of which something is written.
    fn routes(&self) -> RouteSet {
        let others = self.others.iter().map(|(route, _)| *route);
        others.collect::<RouteSet>().union(self.done)
    }
}

pub(crate) struct Settler {
    pub(super) store: Store,
    pub(super) routes: Arc<Routes>,
    pub(super) registry: Arc<RegistryCache>,
    pub(super) in_flight: Arc<InFlight>,
    /// How long a row may wait for others to be written with. The longer, the fewer updates, and the more a crash repeats.
    pub(super) linger: Duration,
    /// Whether somebody waits for what is written, so that no row waits for others.
    pub(super) is_hurried: watch::Receiver<bool>,
    /// Told when something was left, or is soon due again.
    pub(super) timer: Arc<SweepTimer>,
    /// Where it is counted for each sink.
    pub(super) sinks: Vec<Arc<Recipient>>,
    pub(super) errors: TaskErrors,
}

/// When it is worth looking for rows before the next interval is over.
#[derive(Default)]
pub(crate) struct SweepTimer {
    /// Told to have every sweep begin at once.
    pub(super) asked: watch::Sender<()>,
    /// When some route is due again.
    pub(super) due: watch::Sender<Option<Instant>>,
}

impl SweepTimer {
    /// Has every sweep begin at once. Calls coalesce.
    pub(crate) fn now(&self) {
        self.asked.send_replace(());
    }

    /// Has every sweep begin after so long.
    pub(super) fn after(&self, wait: Duration) {
        let now = Instant::now();
        let then = now + wait + LATE;
        self.due.send_if_modified(|due| {
            let is_next = due.is_none_or(|due| due <= now || then < due);
            if is_next {
                *due = Some(then);
            }
            is_next
        });
    }
}

/// Rows that are to be written.
#[derive(Default)]
struct Batch {
    /// All their workers have answered, or enough time has passed.
    ready: Vec<Answered>,
    /// Since when the first of them has waited.
    since: Option<Instant>,
    /// Whether somebody waits for one of them.
    is_awaited: bool,
    /// Rows for which the latest answer came at this moment, and others are still to come.
    waiting: HashMap<RowId, (Instant, Answered)>,
}

impl Settler {
    /// Runs until the workers are `over` and everything is written.
    pub(super) async fn run(
        mut self,
        mut inbox: mpsc::UnboundedReceiver<Answered>,
        over: CancellationToken,
    ) {
        let mut batch = Batch::default();
        let mut answers = Vec::with_capacity(MOST);
        loop {
            let is_over = over.is_cancelled() && inbox.is_empty();
            // Whoever waits for what is written should not wait for other rows.
            let is_hurried = is_over || *self.is_hurried.borrow_and_update();
            let (for_answers, for_rows) = match is_hurried {
                true => (Duration::ZERO, Duration::ZERO),
                false if batch.is_awaited => (OTHER_ANSWERS, ONE_BATCH),
                false => (OTHER_ANSWERS, self.linger),
            };
            if let Some(due) = batch.due(for_answers, for_rows) {
                let mut writing = pin!(self.write(due));
                // What is answered meanwhile counts as unwritten at once. Left in the inbox it would be counted by nobody, however much it is.
                loop {
                    tokio::select! {
                        biased;
                        () = &mut writing => break,
                        _ = inbox.recv_many(&mut answers, MOST), if !inbox.is_closed() || !inbox.is_empty() => {
                            answers.drain(..).for_each(|answered| self.take(&mut batch, answered));
                        }
                    }
                }
                continue;
            }
            if is_over {
                return;
            }
            tokio::select! {
                biased;
                _ = inbox.recv_many(&mut answers, MOST), if !inbox.is_closed() || !inbox.is_empty() => {
                    answers.drain(..).for_each(|answered| self.take(&mut batch, answered));
                }
                () = at(batch.next(for_answers, for_rows)) => {}
                () = over.cancelled(), if !over.is_cancelled() => {}
                Ok(()) = self.is_hurried.changed() => {}
            }
        }
    }

    fn take(&self, batch: &mut Batch, mut answered: Answered) {
        if !answered.holds_claim() {
            return batch.ready(answered);
        }
        let (routes, left) = (answered.attempts.routes, answered.left());
        let is_last = self.in_flight.answered(&answered.row, routes, left);
        if !left.is_empty() {
            self.timer.now();
        }
        if let Some((_, mut before)) = batch.waiting.remove(&answered.row) {
            before.join(answered);
            answered = before;
        }
        if is_last {
            batch.ready(answered);
        } else {
            let row = answered.row.clone();
            batch.waiting.insert(row, (Instant::now(), answered));
        }
    }

    /// Writes all of these, for as long as it takes.
    async fn write(&self, ready: Vec<Answered>) {
        let mut groups: Vec<(&Outcome, Vec<RowId>)> = Vec::new();
        // In the order in which they were read, which is the server's.
        for Answered { row, outcome, .. } in &ready {
            match groups.iter_mut().rev().find(|(known, _)| *known == outcome) {
                Some((_, ids)) => ids.push(row.clone()),
                None => groups.push((outcome, vec![row.clone()])),
            }
        }
        let mut backoff = retry_delays();
        while let Err(error) = self.registry.sync_routes(self.store.collection()).await {
            tracing::warn!(%error, rows = ready.len(), "cannot record deliveries, retrying");
            tokio::time::sleep(backoff.next().unwrap_or_default()).await;
        }
        let mut refused = HashSet::new();
        for (outcome, ids) in groups {
            refused.extend(self.settle(&ids, outcome).await);
            tracing::debug!(rows = ids.len(), "settled");
        }
        for sink in &self.sinks {
            let is_done = |answered: &&Answered| answered.is_last_of(sink.routes);
            sink.meters.marked(ready.iter().filter(is_done).count());
        }
        let made: Vec<Attempts> = ready.iter().map(Answered::made).collect();
        let written = ready
            .iter()
            .zip(&made)
            .filter(|(answered, _)| answered.holds_claim())
            .map(|(answered, made)| (&answered.row, answered.outcome.routes(), made));
        self.in_flight.written(written, &refused);
        if ready.iter().any(|answered| !answered.left().is_empty()) {
            // The rows name now what was left of them, so that other sweeps find it.
            self.timer.now();
        }
        for waits in ready.into_iter().filter_map(|answered| answered.waits) {
            // Nobody waits who was stopped meanwhile.
            let _ = waits.send(());
        }
    }

    /// Writes the same of these rows, for as long as it takes. Where the server refuses one of them for good, they are halved until it is alone;
    /// which those were.
    async fn settle(&self, ids: &[RowId], outcome: &Outcome) -> Vec<RowId> {
        let (mut parts, mut refused, mut waits) = (vec![ids], Vec::new(), retry_delays());
        let task = format!("complete {}", self.store.name());
        while let Some(part) = parts.pop() {
            match (self.once(part, outcome).await, part) {
                (Ok(true), _) => {}
                // The registry was read too long ago.
                (Ok(false), _) => parts.push(part),
                (Err(refusal), [row]) if refusal.is_refused_write() => {
                    tracing::error!(
                        %row, %refusal,
                        "what became of the row cannot be written, so the next process will deliver it again: delete the row"
                    );
                    refused.push(row.clone());
                }
                (Err(refusal), _) if refusal.is_refused_write() => {
                    let (first, second) = part.split_at(part.len() / 2);
                    parts.extend([second, first]);
                }
                // The fault is not that of the rows.
                (Err(error), _) => {
                    tracing::warn!(%error, rows = part.len(), "what became of rows could not be written, which is repeated");
                    self.errors.set(&task, Some(&error));
                    parts.push(part);
                    tokio::time::sleep(waits.next().unwrap_or_default()).await;
                }
            }
        }
        self.errors.set(&task, None);
        for (_, fate) in &outcome.others {
            if let Fate::Failed { after, .. } | Fate::Postponed { after, .. } = fate {
                self.timer.after(*after);
            }
        }
        refused
    }

    /// One update of these rows. Whether it counts: not if the server may have refused it because the registry was read too long ago.
    async fn once(&self, ids: &[RowId], outcome: &Outcome) -> Result<bool> {
        let read = self.registry.fresh().await?;
        let mut known = read.registrations(self.store.collection(), &self.routes);
        if outcome.by_writer {
            known = known.by_writer(|route| self.routes.find(route).is_some());
        }
        let mut registered = known.routes.iter().map(|registered| &registered.route);
        if outcome.others.is_empty() && registered.all(|route| self.is_done(outcome, route)) {
            let published = self.store.apply(state::published(ids, &known)).await?;
            if published == ids.len() as u64 {
                return Ok(true);
            }
        }
        // This publishes those rows too that owe nothing more.
        let fates = self.fates(outcome, &known);
        let settled = state::settled(ids, &known, &fates);
        let settled = self.store.apply(settled).await?;
        // If it applied to any row, the server did not refuse it, however late a majority acknowledged it.
        Ok(settled > 0 || read.is_fresh())
    }

    /// Whether a registered route is owed no more: it is done, or was never concerned.
    fn is_done(&self, outcome: &Outcome, route: &RouteId) -> bool {
        let is_done = |index| outcome.done.contains(index);
        if self.routes.find(route).is_some_and(is_done) {
            return true;
        }
        match &outcome.event {
            None => false,
            Some(Subject::Change) => route.kind() != EventKind::Change,
            // A sink that has the message has it, by whichever of its patterns.
            Some(Subject::Named(name)) => {
                let has_it = |index: usize| {
                    let done: &RouteId = &self.routes.all[index].id;
                    done.sink == route.sink && carries(done, name)
                };
                !carries(route, name) || outcome.done.iter().any(has_it)
            }
        }
    }

    fn fates(&self, outcome: &Outcome, known: &Registrations) -> Vec<(RouteId, Fate)> {
        let done = outcome.done.iter().map(|route| (route, Fate::Done));
        let all = done.chain(outcome.others.iter().cloned());
        let named =
            all.filter_map(|(route, fate)| Some((self.routes.all.get(route)?.id.clone(), fate)));
        let mut fates: Vec<_> = named.collect();
        // A sink that has a message by name owes it by none of its patterns any more. This also ends the dead letters of the others.
        if let Some(Subject::Named(_)) = outcome.event {
            for Registered { route, .. } in &known.routes {
                let has_fate = fates.iter().any(|(known, _)| known == route);
                if !has_fate && self.is_done(outcome, route) {
                    fates.push((route.clone(), Fate::Done));
                }
            }
        }
        fates
    }
}

impl Batch {
    fn ready(&mut self, answered: Answered) {
        let outcome = &answered.outcome;
        if outcome.done.is_empty() && outcome.others.is_empty() {
            // All of it was left, so there is nothing to write.
            return;
        }
        self.since.get_or_insert_with(Instant::now);
        self.is_awaited |= answered.waits.is_some();
        self.ready.push(answered);
    }

    /// Takes as many of those that are ready as one update is for, if they are that many or have waited long enough. The others wait anew.
    fn due(&mut self, for_answers: Duration, for_rows: Duration) -> Option<Vec<Answered>> {
        // Rows that have waited long enough for other answers are written without them.
        let is_late =
            |_: &RowId, (since, _): &mut (Instant, Answered)| since.elapsed() >= for_answers;
        let late: Vec<_> = self.waiting.extract_if(is_late).collect();
        for (_, (_, answered)) in late {
            self.ready(answered);
        }
        let is_time = self.since.is_some_and(|since| since.elapsed() >= for_rows);
        if !is_time && self.ready.len() < MOST {
            return None;
        }
        let due = self.ready.drain(..MOST.min(self.ready.len())).collect();
        self.since = (!self.ready.is_empty()).then(Instant::now);
        self.is_awaited = self.ready.iter().any(|answered| answered.waits.is_some());
        Some(due)
    }

    /// When something has waited long enough.
    fn next(&self, for_answers: Duration, for_rows: Duration) -> Option<Instant> {
        let ready = self.since.map(|since| since + for_rows);
        let waiting = self.waiting.values().map(|(since, _)| *since + for_answers);
        waiting.chain(ready).min()
    }
}

/// Has a dead letter delivered again, if it is still the one that was looked at; whether it was.
pub(crate) async fn replay(store: &Store, row: &Bson, dead: &Dead) -> Result<bool> {
    Ok(store.apply(state::replayed(row, dead)).await? > 0)
}

/// Gives a dead letter up for good, if it is still the one that was looked at; whether it was.
pub(crate) async fn discard(store: &Store, row: &Bson, dead: &Dead) -> Result<bool> {
    Ok(store.apply(state::discarded(row, dead)).await? > 0)
}

/// Gives up a route that nobody serves any more for some of the rows that owe it, so that it can be replayed. Those owe it no more of which its
/// label, as it is known here, makes no message, and those that owe the same message to the sink by another pattern. Whether there may be more.
pub(crate) async fn abandon(
    store: &Store,
    routes: &Routes,
    route: &RouteId,
    known: &Registrations,
    registry: &Registry,
) -> Result<bool> {
    let mut registered = known.routes.iter();
    let is_registered = registered.any(|registered| registered.route == *route);
    let is_unmet = |raw: &RawDocument| {
        let Ok((row, owes)) = store.decode(raw) else {
            return false;
        };
        let has_other = |name: &str| {
            let mut others = known.routes.iter().map(|registered| &registered.route);
            others.any(|other| {
                let is_other = other != route && other.sink == route.sink;
                is_other && carries(other, name) && owes.has(other)
            })
        };
        routes.makes_nothing(route, &row.event)
            || match &row.event {
                Content::Change(_) => false,
                Content::Named(named) => has_other(&named.name),
            }
    };
    let (owing, mut are_more) = store.owing_at_all(route, is_registered, is_unmet).await?;
    // A route registered since `known` was read may need these rows, so start over.
    let current = registry.routes(store.collection()).await?;
    let is_known = |route: &RouteId| known.routes.iter().any(|known| known.route == *route);
    if !current.iter().all(is_known) {
        return Ok(true);
    }
    // While the route is registered, rows that were just written owe it too, so a busy collection always has some. Those that others settle
    // meanwhile name the route, and are found once it is leaving.
    are_more |= !is_registered && !owing.is_empty();
    let (unmet, owed): (Vec<_>, Vec<_>) = owing.into_iter().partition(|(_, is_unmet)| *is_unmet);
    let ids = |rows: Vec<(RowId, bool)>| rows.into_iter().map(|(id, _)| id).collect::<Vec<_>>();
    if !unmet.is_empty() {
        let settled = state::settled(&ids(unmet), known, &[(route.clone(), Fate::Done)]);
        store.apply(settled).await?;
    }
    if !owed.is_empty() {
        let abandoned = state::abandoned(&ids(owed), known, route);
        // Where none matched, the server may have refused it because the registry was read too long ago.
        are_more |= store.apply(abandoned).await? == 0;
    }
    Ok(are_more)
}

/// Takes a route that was removed off some of the rows that say that they owe it, and says off how many. None where there are no more, or it
/// is registered again.
pub(crate) async fn release(
    store: &Store,
    route: &RouteId,
    registry: &Registry,
) -> Result<Option<u64>> {
    let rows = store.owing(route).await?;
    let known = registry.look().await?;
    if rows.is_empty() || known.served(store.collection(), route).is_some() {
        return Ok(None);
    }
    let released = state::released(&rows, route, known.read);
    store.apply(released).await.map(Some)
}

/// Forgets what was given up for a sink before a moment.
pub(crate) async fn expire(store: &Store, sink: &str, before: DateTime) -> Result<()> {
    loop {
        let rows = store.dead_before(sink, before).await?;
        if rows.is_empty() {
            return Ok(());
        }
        store.apply(state::expired(&rows, sink, before)).await?;
    }
}

#[cfg(test)]
mod property_tests;
#[cfg(test)]
mod tests;

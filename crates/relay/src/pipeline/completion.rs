//! The outcomes that a sender reports to the completer.

use std::{
    mem,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use toa_outbox_core::{
    model::{raw_event::RawEvent, row::RowRef, transition::DeliveryUpdate},
    routing::routes::RouteSet,
    util::lock::lock,
};
use tokio::sync::oneshot;

use super::in_flight::Attempts;

/// The part of an event that determines which routes match it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum EventKey {
    Change,
    Named(Arc<str>),
}

impl EventKey {
    pub(crate) fn new(event: &RawEvent) -> Self {
        event
            .shared_name()
            .cloned()
            .map_or(Self::Change, Self::Named)
    }

    pub(crate) fn name(&self) -> Option<&str> {
        match self {
            Self::Change => None,
            Self::Named(name) => Some(&**name),
        }
    }
}

/// The outcomes of some routes of one row.
pub(crate) struct Completion {
    pub(super) row: RowRef,
    pub(crate) attempts: Attempts,
    pub(crate) outcome: RowOutcome,
    /// The row's other outstanding routes to this sink, which separate completions report.
    unreported: RouteSet,
    /// Set by a sender that keeps an order.
    pub(crate) ack: Option<Ack>,
    /// When the pump should look for the unattempted routes, if not at once.
    pub(super) reread_in: Option<Duration>,
}

/// Tells a sender that keeps an order what became of some completions.
///
/// Acks are equal if their completions must be written in the order of their arrival.
#[derive(Clone)]
pub(crate) struct Ack {
    tally: Arc<Mutex<Tally>>,
    chain: Option<Chain>,
}

/// Links the acks of the rows that one key has in flight. Holds the first of them whose update the
/// server has rejected.
pub(crate) type Chain = Arc<OnceLock<RowRef>>;

struct Tally {
    unanswered: usize,
    unwritten: usize,
    worst: Written,
    /// `None` if the sender waits for the updates instead, which then do not linger.
    on_accepted: Option<oneshot::Sender<()>>,
    on_written: Option<oneshot::Sender<Written>>,
}

impl Ack {
    /// The receiver gets the worst result once `completions` are written. It fails if one of them
    /// never will be.
    pub(crate) fn new(completions: usize) -> (Self, oneshot::Receiver<Written>) {
        let (sender, receiver) = oneshot::channel();
        let tally = Arc::new(Mutex::new(Tally {
            unanswered: completions,
            unwritten: completions,
            worst: Written::Finished,
            on_accepted: None,
            on_written: Some(sender),
        }));
        (Self { tally, chain: None }, receiver)
    }

    /// Makes the completions follow all earlier ones of `chain`, and lets their updates linger. The
    /// receiver fails unless the sink accepts every one of them.
    pub(crate) fn follow(&mut self, chain: Chain) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        lock(&self.tally).on_accepted = Some(sender);
        self.chain = Some(chain);
        receiver
    }

    /// Counts a completion that has arrived. Returns `true` if the sender waits for its update.
    fn answer(&self, is_accepted: bool) -> bool {
        let tally = &mut *lock(&self.tally);
        if !is_accepted || tally.on_accepted.is_none() {
            tally.on_accepted = None;
            return true;
        }

        tally.unanswered -= 1;
        if let Some(sender) = tally.on_accepted.take_if(|_| tally.unanswered == 0) {
            // The sender may have stopped in the meantime.
            let _ = sender.send(());
        }
        false
    }

    pub(super) fn record(&self, written: Written) {
        let tally = &mut *lock(&self.tally);
        tally.unwritten -= 1;
        tally.worst = tally.worst.max(written);

        if let Some(sender) = tally.on_written.take_if(|_| tally.unwritten == 0) {
            // The sender may have stopped in the meantime.
            let _ = sender.send(tally.worst);
        }
    }

    pub(super) fn id(&self) -> usize {
        match &self.chain {
            Some(chain) => Arc::as_ptr(chain).addr(),
            None => Arc::as_ptr(&self.tally).addr(),
        }
    }
}

impl PartialEq for Ack {
    fn eq(&self, other: &Self) -> bool {
        self.id() == other.id()
    }
}

/// The state of a completion's routes after its update, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Written {
    /// All were delivered, dead-lettered or skipped.
    Finished,
    Outstanding,
    /// The server rejects the update, because the row has no room for it.
    Refused,
}

impl Completion {
    /// Returns `true` if the sender claimed these routes [in flight](super::in_flight).
    ///
    /// A sender that keeps an order claims nothing, so its updates must not release a
    /// claim: the pump may already be delivering the same route.
    pub(super) fn holds_claim(&self) -> bool {
        self.ack.is_none()
    }

    /// Tells a sender that keeps an order about the outcomes. Returns `true` if it waits for their
    /// update. It always does for a dead letter, which a crash would otherwise send again after
    /// its successors.
    pub(super) fn answer(&self) -> bool {
        self.ack
            .as_ref()
            .is_some_and(|ack| ack.answer(self.outstanding().is_empty()))
    }

    fn chain(&self) -> Option<&Chain> {
        self.ack.as_ref()?.chain.as_ref()
    }

    /// Notes that the server has rejected the update.
    pub(super) fn reject(&self) {
        if let Some(chain) = self.chain() {
            chain.get_or_init(|| self.row.clone());
        }
    }

    /// Returns `true` if the update of another row of its key was rejected. This one must then stay
    /// outstanding too, or a restart would end the key with that older row.
    pub(super) fn follows_rejection(&self) -> bool {
        let rejected = self.chain().and_then(|chain| chain.get());
        rejected.is_some_and(|row| *row != self.row)
    }

    /// Returns `true` if this completion finishes the last of one sink's `routes`.
    pub(super) fn finishes(&self, routes: RouteSet) -> bool {
        self.outcome.finished().intersects(routes) && !self.outstanding().intersects(routes)
    }

    fn outstanding(&self) -> RouteSet {
        let outstanding = self.attempts.routes.difference(self.outcome.finished());
        outstanding.union(self.unreported)
    }

    /// Returns the state of the row once the server has accepted this update.
    pub(super) fn written(&self) -> Written {
        let dead = self
            .outcome
            .failed_routes(|update| matches!(update, DeliveryUpdate::Dead { .. }));
        if self.outstanding().difference(dead).is_empty() {
            Written::Finished
        } else {
            Written::Outstanding
        }
    }

    /// Returns the routes without an outcome. They stay outstanding, and the pump retries them.
    pub(crate) fn unattempted(&self) -> RouteSet {
        self.attempts.routes.difference(self.outcome.routes())
    }

    pub(crate) fn new(row: RowRef, attempts: Attempts) -> Self {
        Self {
            row,
            attempts,
            outcome: RowOutcome::default(),
            unreported: RouteSet::default(),
            ack: None,
            reread_in: None,
        }
    }

    /// Returns a completion with the same `update` for the first attempt on each of `routes`.
    pub(crate) fn uniform(row: &RowRef, routes: RouteSet, update: &DeliveryUpdate) -> Self {
        let mut completion = Self::new(row.clone(), Attempts::first(routes));
        for route in routes.iter() {
            completion.record(route, Some(update.clone()));
        }
        completion
    }

    /// Splits off the outcomes received so far. `self` keeps the `unacked` routes.
    pub(super) fn split(&mut self, unacked: RouteSet) -> Self {
        let mut remainder = Self::new(self.row.clone(), self.attempts.restrict(unacked));
        remainder.unreported = self.outstanding().difference(unacked);
        remainder.outcome.by_writer = self.outcome.by_writer;
        remainder.outcome.is_routed = self.outcome.is_routed;
        remainder.outcome.event = self.outcome.event.clone();

        let mut finished = mem::replace(self, remainder);
        finished.attempts = finished
            .attempts
            .restrict(finished.attempts.routes.difference(unacked));
        finished.unreported = finished.unreported.union(unacked);
        finished
    }

    /// Records a route's outcome. `None` leaves it [unattempted](Self::unattempted).
    pub(crate) fn record(&mut self, route: usize, update: Option<DeliveryUpdate>) {
        match update {
            Some(DeliveryUpdate::Delivered) => self.outcome.done.insert(route),
            Some(other) => self.outcome.failures.push((route, other)),
            None => {}
        }
    }

    /// Returns the attempts that were used up, leaving out those that may be made again.
    pub(super) fn spent_attempts(&self) -> Attempts {
        let unspent = self.outcome.failed_routes(|update| {
            matches!(
                update,
                DeliveryUpdate::Postponed { .. } | DeliveryUpdate::FailedInOrder { .. }
            )
        });
        self.attempts
            .restrict(self.outcome.routes().difference(unspent))
    }

    pub(crate) fn merge(&mut self, other: Self) {
        let unreported = other.unreported.difference(self.attempts.routes);
        self.unreported = self
            .unreported
            .difference(other.attempts.routes)
            .union(unreported);

        self.attempts.merge(&other.attempts);

        self.outcome.done = self.outcome.done.union(other.outcome.done);
        self.outcome.failures.extend(other.outcome.failures);
        self.outcome.by_writer &= other.outcome.by_writer;
    }
}

/// What happened to a row. The registry snapshot determines the update that follows from it.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct RowOutcome {
    pub(crate) done: RouteSet,
    pub(crate) failures: Vec<(usize, DeliveryUpdate)>,
    /// Whether this process wrote the row and sent it before `pending`.
    pub(crate) by_writer: bool,
    /// Whether the row is known to list its deliveries, so that the cheap update cannot match.
    pub(crate) is_routed: bool,
    /// `None` if the event was not decoded.
    pub(crate) event: Option<EventKey>,
}

impl RowOutcome {
    /// Returns the routes that were delivered or skipped.
    fn finished(&self) -> RouteSet {
        let skipped = self.failed_routes(|update| {
            matches!(
                update,
                DeliveryUpdate::Unroutable { .. } | DeliveryUpdate::Filtered { .. }
            )
        });
        skipped.union(self.done)
    }

    /// Returns the routes in `failures` whose update satisfies `predicate`.
    fn failed_routes(&self, predicate: impl Fn(&DeliveryUpdate) -> bool) -> RouteSet {
        self.failures
            .iter()
            .filter(|(_, update)| predicate(update))
            .map(|(route, _)| *route)
            .collect()
    }

    pub(super) fn restrict(&self, routes: RouteSet) -> Self {
        let mut subset = self.clone();
        subset.done = self.done.intersection(routes);
        subset.failures.retain(|(route, _)| routes.contains(*route));
        subset
    }

    pub(super) fn routes(&self) -> RouteSet {
        self.failed_routes(|_| true).union(self.done)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::{DeliveryUpdate::Delivered, *};
    use toa_outbox_core::model::{row::RowId, transition::Attempt};

    /// Returns a completion of the row `id`, with the outcome of each route.
    pub(crate) fn completion(id: &str, updates: &[(usize, DeliveryUpdate)]) -> Completion {
        let attempts = Attempts::first(updates.iter().map(|it| it.0).collect());
        let mut completion = Completion::new(RowRef::any(RowId::Text(id.into())), attempts);
        for (route, update) in updates {
            completion.record(*route, Some(update.clone()));
        }
        completion
    }

    /// Makes `completion` that of a sender that keeps an order.
    pub(crate) fn awaited(mut completion: Completion) -> Completion {
        completion.ack = Some(Ack::new(1).0);
        completion
    }

    pub(crate) fn failed() -> DeliveryUpdate {
        DeliveryUpdate::Failed {
            attempt: Attempt::default(),
            delay: Duration::ZERO,
            error: "HTTP 500".into(),
        }
    }

    pub(crate) fn dead() -> DeliveryUpdate {
        DeliveryUpdate::Dead {
            attempt: Attempt::default(),
            error: "HTTP 422".into(),
        }
    }

    #[test]
    fn dead_letter_unblocks_an_ordered_sender_but_finishes_nothing() {
        let attempt = Attempt::default();
        for (update, written, finishes) in [
            (Delivered, Written::Finished, true),
            (
                DeliveryUpdate::Filtered { attempt },
                Written::Finished,
                true,
            ),
            (dead(), Written::Finished, false),
            (failed(), Written::Outstanding, false),
        ] {
            let completion = completion("a", &[(0, Delivered), (1, update)]);
            assert_eq!(completion.written(), written);
            assert_eq!(completion.finishes(RouteSet::all()), finishes);
            assert!(!completion.finishes(RouteSet::single(2)));
        }
    }

    #[test]
    fn postponed_and_unattempted_routes_spend_no_attempt() {
        let postponed = DeliveryUpdate::Postponed {
            attempt: Attempt::default(),
            delay: Duration::ZERO,
            error: "HTTP 429".into(),
            is_sent: true,
        };
        let mut completion = completion("a", &[(0, failed()), (1, postponed)]);

        completion.attempts.routes.insert(2);

        assert_eq!(completion.spent_attempts().routes, RouteSet::single(0));
        assert_eq!(completion.unattempted(), RouteSet::single(2));
    }

    #[test]
    fn split_row_is_outstanding_until_its_parts_are_merged() {
        let mut last = completion("a", &[(0, Delivered)]);
        last.attempts.routes.insert(1);
        let mut first = last.split(RouteSet::single(1));
        assert_eq!(first.written(), Written::Outstanding);

        last.record(1, Some(Delivered));
        first.outcome.by_writer = true;
        first.merge(last);
        assert_eq!(first.written(), Written::Finished);
        assert!(!first.outcome.by_writer);
    }

    #[test]
    fn ack_waits_for_every_completion_and_reports_the_worst() {
        let (ack, mut written) = Ack::new(2);

        ack.record(Written::Outstanding);
        assert!(written.try_recv().is_err());
        ack.record(Written::Finished);
        assert_eq!(written.try_recv(), Ok(Written::Outstanding));
    }

    #[test]
    fn only_a_named_event_has_a_name() {
        assert_eq!(EventKey::Named("boiled".into()).name(), Some("boiled"));
        assert_eq!(EventKey::Change.name(), None);
    }
}

//! A row on its way through an ordered stream.
//!
//! It can have a result for each of its routes.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route*.

use bson::Bson;
use toa_outbox_core::{
    model::{
        failure::Reason,
        row::RowRef,
        transition::{Attempt, DeliveryUpdate},
    },
    routing::{message::Message, routes::RouteSet},
    sink::Outcome,
    store::{feed::ordered::Phase, sanitize_reason},
};
use tokio::sync::OwnedSemaphorePermit;

use crate::pipeline::{
    completion::{Completion, EventKey},
    in_flight::Attempts,
    worker::SinkHandle,
};

pub(super) struct Item {
    /// The phase it was read in. The cursor enters this phase once it advances past the item.
    pub(super) phase: Phase,
    /// `None` if the item only reports stream progress.
    pub(super) row: Option<RowRef>,
    /// Whether Toa manages the row, so that only the cursor records its delivery.
    pub(super) is_toa_managed: bool,
    /// Whether it was a row of Toa, and was deleted before the sink had it.
    pub(super) is_lost: bool,
    /// The resume token after this item. `None` in the backlog phase.
    pub(super) token: Option<Bson>,
    /// Messages not yet delivered, each with the routes it covers.
    pub(super) unsent: Vec<(RouteSet, Message)>,
    /// Final results for the other routes, from the sink or from rendering.
    pub(super) results: Vec<(usize, Attempt, Outcome)>,
    /// The routes whose message the sink's filter has left out.
    pub(super) filtered: RouteSet,
    /// The partition of each route whose message was unroutable.
    pub(super) partitions: Vec<(RouteSet, String)>,
    /// Why the row can be neither delivered nor dead-lettered.
    pub(super) blocked: Option<Reason>,
    /// In Unix milliseconds.
    pub(super) created_at: Option<i64>,
    /// When the row was last known to exist and not to be discarded.
    pub(super) checked_at: Option<i64>,
    /// `None` if the row could not be decoded.
    pub(super) event: Option<EventKey>,
    /// Rows that the stream has passed by this point and that may still be outstanding.
    pub(super) passed_rows: Vec<RowRef>,
    /// The row's share of the stream's byte budget.
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

impl Item {
    pub(super) fn new(phase: Phase, row: Option<RowRef>, token: Option<Bson>) -> Self {
        Self {
            phase,
            created_at: row.as_ref().and_then(|row| row.id.timestamp_millis()),
            checked_at: None,
            row,
            is_toa_managed: false,
            is_lost: false,
            token,
            unsent: Vec::new(),
            results: Vec::new(),
            filtered: RouteSet::default(),
            partitions: Vec::new(),
            blocked: None,
            event: None,
            passed_rows: Vec::new(),
            permit: None,
        }
    }

    /// Returns an item without a row or a resume token.
    pub(super) fn empty(phase: Phase) -> Self {
        Self::new(phase, None, None)
    }

    pub(super) fn event_name(&self) -> Option<&str> {
        self.event.as_ref()?.name()
    }

    pub(super) fn is_finished(&self) -> bool {
        self.unsent.is_empty() && self.blocked.is_none()
    }

    /// Records the final outcome of the unsent message at `index`.
    pub(super) fn finish(&mut self, index: usize, attempt: Attempt, outcome: &Outcome) {
        let (routes, message) = self.unsent.remove(index);
        if *outcome == Outcome::Unroutable {
            self.partitions
                .push((routes, message.partition().to_owned()));
        }
        let results = routes.iter().map(|route| (route, attempt, outcome.clone()));
        self.results.extend(results);
    }

    /// Notes for the row's history that its next message has failed, and will be retried.
    ///
    /// Returns the update that stores the failure. An outage rewrites no rows, so that of an
    /// unavailable sink waits for the row's next result.
    pub(super) fn note_failure(&self, sink: &SinkHandle, outcome: &Outcome) -> Option<Completion> {
        let row = self.row.as_ref().filter(|_| !self.is_toa_managed)?;
        let (routes, _) = self.unsent.first()?;
        let error = outcome.error()?;

        if let Outcome::Throttled { .. } = outcome {
            // Replays bypass commit order.
            for route in routes.iter() {
                sink.unrecorded
                    .add(&row.id, route, Attempt::default(), error);
            }
            return None;
        }

        let error = sanitize_reason(error);
        let update = DeliveryUpdate::FailedInOrder { error };
        let mut completion = Completion::new(row.clone(), Attempts::first(*routes));
        completion.outcome.event = self.event.clone();
        for route in routes.iter() {
            let earlier = sink.unrecorded.take(&row.id, route, Attempt::default());
            completion.record(route, earlier);
            completion.record(route, Some(update.clone()));
        }
        Some(completion)
    }

    /// Drops the messages for `routes`. Returns `true` if that changes what is left to send.
    pub(super) fn discard(&mut self, routes: RouteSet) -> bool {
        let before = self.unsent.len();
        let is_kept = |(covered, _): &(RouteSet, Message)| !covered.difference(routes).is_empty();
        self.unsent.retain(is_kept);
        self.results.retain(|(route, ..)| !routes.contains(*route));
        self.filtered = self.filtered.difference(routes);

        self.blocked.take().is_some() || self.unsent.len() < before
    }

    /// Drops all messages, because the row was deleted. Returns `true` if any was left to send.
    pub(super) fn delete(&mut self) -> bool {
        let has_changed = self.discard(RouteSet::all());
        if self.is_toa_managed && has_changed {
            self.is_lost = true;
        }
        has_changed
    }

    /// Takes the messages from `current`, a later read of the same row, except for routes that
    /// already have a result. Returns `true` if the messages have changed.
    pub(super) fn update(&mut self, mut current: Self) -> bool {
        if self.blocked.is_some() {
            // Nothing was sent, and the repair may change which routes apply.
            self.results.clear();
        }

        let finished: RouteSet = self.results.iter().map(|(route, ..)| *route).collect();
        current
            .unsent
            .retain(|(routes, _)| !routes.difference(finished).is_empty());
        current
            .results
            .retain(|(route, ..)| !finished.contains(*route));
        self.results.append(&mut current.results);
        self.filtered = current.filtered.difference(finished);

        let has_changed = self.blocked != current.blocked || !self.bodies().eq(current.bodies());
        self.unsent = current.unsent;
        self.blocked = current.blocked;
        self.is_toa_managed |= current.is_toa_managed;
        self.row = current.row.or(self.row.take());
        self.event = current.event.or(self.event.take());
        has_changed
    }

    fn bodies(&self) -> impl Iterator<Item = &[u8]> {
        self.unsent.iter().map(|(_, message)| message.body())
    }

    /// Returns the results to write to the row, or `None` if there are none.
    ///
    /// Also returns `None` for a row that the Toa framework manages. Such a row cannot record a
    /// result, so only the stream's cursor tracks its delivery.
    pub(super) fn to_completion(&self, sink: &SinkHandle) -> Option<Completion> {
        let has_results = !self.results.is_empty() || !self.filtered.is_empty();
        if !has_results || self.is_toa_managed {
            return None;
        }
        let row = self.row.as_ref()?;

        let mut completion = Completion::new(row.clone(), Attempts::default());
        completion.outcome.event = self.event.clone();

        for (route, attempt, result) in &self.results {
            completion.attempts.add(*route, *attempt);
            // Only an unroutable message records its partition, such as the exchange without a
            // queue. The other outcomes ignore the name.
            let partition = self
                .partitions
                .iter()
                .find(|(routes, _)| routes.contains(*route))
                .map_or("", |(_, name)| name);
            // Apply the retry policy to the outcome, and log a failure. `update` is `None` if the
            // route must stay unchanged, as when the sink is paused.
            let update = sink.resolve(
                &row.id,
                self.event_name(),
                *route,
                partition,
                *attempt,
                result,
            );
            let earlier = sink.take_earlier_failure(&row.id, *route, *attempt, self.created_at);
            completion.record(*route, earlier);
            completion.record(*route, update);
        }

        // The sink's filter left these routes out, so they end without a send.
        for route in self.filtered.iter() {
            let attempt = Attempt::default();
            completion.attempts.add(route, attempt);
            completion.record(route, Some(DeliveryUpdate::Filtered { attempt }));
        }
        Some(completion)
    }
}

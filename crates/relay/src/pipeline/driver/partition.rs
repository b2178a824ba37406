//! Sizes the batches of one partition and interprets their results. Performs no I/O.
//!
//! A failure delays only what shares its cause:
//!
//! | The destination | What waits |
//! | --- | --- |
//! | Is unavailable, or asks to slow down | The partition |
//! | Fails, refuses or times out on most messages of an event | That [event](super::events) |
//! | Fails, or names a delay, for one message | That message |
//! | Is slow to answer the messages of a flow | That [flow](super::flows) |
//!
//! The partition has a circuit breaker, and one more for each event name. A breaker's *generation*
//! changes each time it opens, which makes the earlier batches stale. An
//! [unroutable](super::unroutable) message is *kept* if it stays in the backlog.
//!
//! See the [glossary](toa_outbox_core::glossary) for *partition* and *probe*.

use std::{collections::HashMap, time::Duration};

use toa_outbox_core::{
    model::failure::Reason,
    routing::message::Message,
    sink::{BatchError, Limits, Outcome},
    telemetry::metrics::PartitionLabel,
    util::{hash::hash_of, variant::unknown_variant},
};
use tokio::time::Instant;

use super::{
    breaker::Breaker,
    call::SendResult,
    concurrency::{Concurrency, Request},
    events::{EventId, Events},
    flows::{FlowId, Flows},
    load::Load,
    suspects::{Cause, Suspects},
};

/// How long a failure is reported as a health issue after its retry was due. It only expires if no
/// message is waiting any more.
const ISSUE_TTL: Duration = Duration::from_secs(120);

/// After a successful batch, the batch size grows by one part in this many.
const GROWTH_DIVISOR: usize = 8;

pub(super) struct Partition {
    pub(super) breaker: Breaker,
    events: Events,
    /// Whether nothing has been delivered since an event began to fail. Then all of them may be
    /// failing.
    is_down: bool,
    pub(super) concurrency: Concurrency,
    /// The requests in flight, except for the `event_probes`.
    flows: Flows,
    /// The probes in flight for failing events. They may hang, so the limits do not count them.
    event_probes: usize,
    suspects: Suspects,
    /// The current limit, at most `max_batch_size`.
    pub(super) batch_size: usize,
    max_batch_size: usize,
    /// The messages in flight, and those that wait for them in a run.
    pub(super) load: Load,
    /// When the last batch ended.
    pub(super) progress_at: Instant,
    /// Whether a breaker has opened for an outage, as opposed to one request to slow down.
    pub(super) is_outage: bool,
    /// Whether its latest batch succeeded completely. Only then may it share a batch with others.
    pub(super) is_proven: bool,
    /// Whether it has its own metrics and log messages.
    pub(super) has_metrics: bool,
    pub(super) label: PartitionLabel,
    /// Why messages are waiting, and when that stops being reported.
    issue: Option<(Reason, Instant)>,
}

/// Identifies a batch in flight.
#[derive(Clone, Copy)]
pub(super) struct Ticket {
    /// The generation of the partition's breaker.
    generation: u64,
    /// Set for the probe of a failing event, with the generation of its breaker.
    event: Option<(EventId, u64)>,
    flow: FlowId,
    pub(super) request: Request,
    load: Load,
}

/// A batch that has ended.
pub(super) struct Ended {
    pub(super) request: Request,
    pub(super) at: Instant,
    /// `false` if a breaker that admitted it has opened since.
    is_current: bool,
    is_probe: bool,
    pub(super) is_timeout: bool,
    /// Whether it has timed out while no later request was answered.
    has_stalled: bool,
    /// The positions of the messages that failed because they are unroutable.
    pub(super) kept: Vec<usize>,
}

/// The messages of a partition that wait in one queue, so that they delay no others.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Group {
    New,
    /// The new messages of the tenants that have few.
    Light,
    Postponed,
    /// These stay apart, so that a poison message does not fail new messages again.
    Retried,
    /// The candidates for the probe of the partition's breaker.
    Held,
    /// The candidates for the probe of an event's breaker.
    HeldEvent(EventId),
}

/// The change in the destination's health that a batch result indicates.
pub(super) enum Signal {
    /// A probe was delivered, and its breakers have closed.
    Recovered,
    Opened {
        reason: String,
        /// Set if only this event waits.
        event: Option<String>,
        retry_in: Duration,
    },
}

impl Partition {
    pub(super) fn new(
        limits: &Limits,
        timeout: Duration,
        max_backoff: Duration,
        now: Instant,
    ) -> Self {
        Self {
            breaker: Breaker::new(max_backoff),
            events: Events::new(max_backoff),
            is_down: false,
            concurrency: Concurrency::new(limits, timeout),
            flows: Flows::new(limits),
            event_probes: 0,
            suspects: Suspects::default(),
            batch_size: limits.batch_size,
            max_batch_size: limits.batch_size,
            load: Load::default(),
            progress_at: now,
            is_outage: false,
            is_proven: false,
            has_metrics: false,
            label: PartitionLabel::default(),
            issue: None,
        }
    }

    /// Returns `true` if `message` has recently failed alone, without using an attempt.
    pub(super) fn is_suspect(&self, message: &Message) -> bool {
        !self.suspects.is_empty() && self.suspects.contains(hash(message))
    }

    fn has_failed(&self, message: &Message) -> bool {
        message.attempt > 1 || self.is_suspect(message)
    }

    /// Returns `true` if any breaker is open or half-open.
    pub(super) fn is_failing(&self) -> bool {
        !self.breaker.is_closed() || self.events.failing().next().is_some()
    }

    /// Returns the event of `message` if its breaker holds the message back.
    pub(super) fn failing_event(&self, message: &Message) -> Option<EventId> {
        self.events.holding(message).map(|_| EventId::of(message))
    }

    pub(super) fn group(&self, message: &Message) -> Group {
        if let Some(event) = self.failing_event(message) {
            Group::HeldEvent(event)
        } else if !self.breaker.is_closed() {
            Group::Held
        } else if self.is_suspect(message) {
            // It stays behind the messages that have waited for the same outage.
            Group::HeldEvent(EventId::of(message))
        } else if message.attempt > 1 {
            Group::Retried
        } else if message.is_waiting {
            Group::Postponed
        } else {
            Group::New
        }
    }

    /// Returns the open and half-open breakers that apply to `message`.
    fn tripped(&self, message: &Message) -> impl Iterator<Item = &Breaker> {
        let of_event = self.events.holding(message).map(|event| &event.breaker);
        let own = Some(&self.breaker).filter(|breaker| !breaker.is_closed());
        own.into_iter().chain(of_event)
    }

    /// Returns when the backoff of `message` ends, unless it has.
    pub(super) fn open_until(&self, message: &Message, now: Instant) -> Option<Instant> {
        self.tripped(message)
            .filter_map(|breaker| breaker.open_until(now))
            .max()
    }

    /// Returns `true` if `message`, or one like it that has never failed, may be a probe now.
    pub(super) fn needs_probe(&self, message: &Message, now: Instant) -> bool {
        self.tripped(message).next().is_some()
            && self.open_until(message, now).is_none()
            && self
                .tripped(message)
                .all(|breaker| breaker.admits_new_probe(now))
    }

    /// Returns the most messages that a batch starting with `first` may have now, provided that its
    /// backoff has ended.
    pub(super) fn capacity(&self, first: &Message, now: Instant) -> usize {
        if self.tripped(first).next().is_some() {
            // A probe is a batch of one message.
            let has_failed = self.has_failed(first);
            let is_admitted = self
                .tripped(first)
                .all(|breaker| breaker.admits_probe(has_failed, now));
            return if is_admitted { 1 } else { 0 };
        }

        let window = self.breaker.capacity().saturating_add(self.event_probes);
        let limit = self.concurrency.limit();
        if !self.flows.admits(self.flows.id(first), limit, now) {
            0
        } else if self.is_suspect(first) {
            window.min(1)
        } else {
            window.min(self.batch_size)
        }
    }

    /// Counts a batch of `messages` messages, which starts with `first`, as in flight. Returns the
    /// ticket that the caller passes to `end` when the batch has finished.
    ///
    /// `load` is the number of messages and bytes that the batch keeps in memory. It counts towards
    /// the partition's share of the sink's in-flight limit.
    pub(super) fn begin(
        &mut self,
        first: &Message,
        messages: usize,
        load: Load,
        now: Instant,
    ) -> Ticket {
        self.load = self.load + load;

        // An open breaker normally admits one probe at a time. If the probe is a message that has
        // failed before, it may hang through its own fault. The breakers remember `has_failed`, and
        // if such a probe is slow, they admit a second one that has never failed.
        let has_failed = self.has_failed(first);
        // If the breaker of the first message's event is not closed, this batch is its probe. It
        // then counts towards that breaker instead of its flow. `admit` returns the breaker's
        // generation.
        let event = self.failing_event(first).map(|id| {
            self.event_probes += 1;
            let breaker = &mut self.events.entry(first).breaker;
            (id, breaker.admit(messages, has_failed, now))
        });
        let flow = self.flows.id(first);
        if event.is_none() {
            self.flows.begin(flow, now);
        }

        Ticket {
            generation: self.breaker.admit(messages, has_failed, now),
            event,
            flow,
            request: self.concurrency.begin(now),
            load,
        }
    }

    /// Frees the capacity that [`begin`](Self::begin) took, and returns what the breakers say about
    /// the batch. The caller fills in the fields that depend on its result.
    pub(super) fn end(&mut self, ticket: &Ticket, messages: usize, now: Instant) -> Ended {
        self.progress_at = now;
        self.concurrency.end();
        self.load = self.load - ticket.load;

        // The batch is current unless one of its breakers has opened since it began. If it is
        // current although a breaker is not closed, it was that breaker's probe.
        let mut ended = Ended {
            request: ticket.request,
            at: now,
            is_current: self.breaker.release(ticket.generation, messages),
            is_probe: !self.breaker.is_closed(),
            is_timeout: false,
            has_stalled: false,
            kept: Vec::new(),
        };
        if let Some((id, generation)) = ticket.event {
            self.event_probes -= 1;
            if let Some(event) = self.events.by_id.get_mut(&id) {
                if !event.breaker.release(generation, messages) {
                    ended.is_current = false;
                }
                if !event.breaker.is_closed() {
                    ended.is_probe = true;
                }
            }
        } else {
            self.flows.end(ticket.flow, now);
        }
        ended
    }

    /// Opens the partition's breaker for `retry_after`, or else for the next backoff.
    pub(super) fn open(
        &mut self,
        reason: &Reason,
        retry_after: Option<Duration>,
        now: Instant,
    ) -> Signal {
        let retry_in = self.breaker.open(now, retry_after);
        self.suspects.on_outage(self.concurrency.sent());
        self.set_issue(reason, now + retry_in);

        Signal::Opened {
            reason: reason.to_string(),
            event: None,
            retry_in,
        }
    }

    /// Opens the breaker of the event of `message`.
    pub(super) fn open_event(
        &mut self,
        message: &Message,
        reason: &Reason,
        now: Instant,
    ) -> Signal {
        let was_closed = self.events.entry(message).breaker.is_closed();
        let retry_in = self.events.open(message, self.is_down, now);
        if was_closed {
            self.is_down = true;
        }
        self.is_outage = true;
        self.suspects.on_outage(self.concurrency.sent());
        if self.is_down {
            self.set_issue(reason, now + retry_in);
        }

        let event = self.events.entry(message);
        event.admits_new = false;
        reason.clone_into(&mut event.reason);
        Signal::Opened {
            reason: reason.to_string(),
            event: Some(event.name.clone()),
            retry_in,
        }
    }

    /// Closes the breakers that a delivered probe has passed.
    fn close(&mut self, probe: &Message, now: Instant) {
        if self.is_down {
            self.events.skip_backoffs(now);
        }
        if self.events.holding(probe).is_some() {
            self.events.entry(probe).breaker.reset();
        }
        self.breaker.reset();
        self.breaker.start_slowly();
    }

    /// Makes every open breaker admit its probe now.
    pub(super) fn skip_backoffs(&mut self, now: Instant) {
        self.breaker.skip_backoff(now);
        self.events.skip_backoffs(now);
    }

    /// Closes every breaker without a probe.
    pub(super) fn reset(&mut self) {
        if self.is_failing() {
            self.breaker.reset();
            self.breaker.start_slowly();
        }
        self.events.clear();
        self.is_down = false;
        self.is_outage = false;
    }

    /// Feeds the result of a batch that has ended to the concurrency limit and the suspects.
    /// Returns the cause if the result is `Overloaded`, which includes a timeout.
    pub(super) fn adapt(
        &mut self,
        ended: &mut Ended,
        batch: &[Message],
        result: &SendResult,
    ) -> Option<Cause> {
        match result.as_deref() {
            Err(BatchError::Overloaded(_)) => return Some(self.on_overload(ended, batch)),
            // These never use an attempt, but another message makes a better probe.
            Err(BatchError::Unavailable(_) | BatchError::Throttled { .. })
            | Ok([Outcome::Throttled { .. }]) => {
                self.suspect(batch, self.concurrency.sent(), ended.is_probe);
            }
            Err(BatchError::Failed(_)) => {}
            Ok(outcomes) => {
                let is_final = |outcome: &Outcome| {
                    outcome.error().is_none() || matches!(outcome, Outcome::Reject(_))
                };
                if outcomes.iter().any(is_final) {
                    self.concurrency.on_response(&ended.request, ended.at);
                }
            }
            Err(_) => unknown_variant(),
        }
        None
    }

    /// Returns the likely cause of a timeout or refusal, and lowers the concurrency limit if that
    /// may be the load.
    fn on_overload(&mut self, ended: &mut Ended, batch: &[Message]) -> Cause {
        let request = &ended.request;
        let is_overtaken = self.concurrency.is_overtaken(request, ended.at);
        ended.has_stalled = ended.is_timeout && !is_overtaken;

        let since = if is_overtaken {
            request.number
        } else {
            self.concurrency.sent()
        };
        let cause = self.suspect(batch, since, ended.is_probe);

        // The request did not time out behind others of ours.
        let has_hung = ended.is_timeout && (is_overtaken || request.is_alone);
        if has_hung || cause == Cause::Message {
            return Cause::Message;
        }

        // A message that was refused before says little about the load.
        let is_refused_again = cause == Cause::Unknown && !ended.is_timeout;
        // The probe of a failing event must not slow down the events that are delivered.
        let is_event_probe = ended.is_probe && !self.is_down;
        if is_overtaken || is_refused_again || is_event_probe {
            return Cause::Unknown;
        }

        self.concurrency.on_overload(request, ended.at);
        cause
    }

    /// Makes the message of a failed batch a suspect, if it was the only one.
    fn suspect(&mut self, batch: &[Message], since: u64, is_probe: bool) -> Cause {
        match batch {
            [message] => self.suspects.on_failure(hash(message), since, is_probe),
            _ => Cause::Destination,
        }
    }

    /// Halves the batch size after a batch of `failed` messages. Sending them again bisects them.
    pub(super) fn shrink(&mut self, failed: usize) {
        self.batch_size = self.batch_size.min(failed.div_ceil(2));
    }

    /// Grows the batch size, unless a full batch would take more than half the timeout at the pace
    /// of this one. `timeout_share` is the fraction of the timeout that `messages` took.
    pub(super) fn grow(&mut self, messages: usize, timeout_share: f64) {
        if timeout_share * self.batch_size as f64 <= messages as f64 / 2.0 {
            let grown = self.batch_size + self.batch_size.div_ceil(GROWTH_DIVISOR);
            self.batch_size = grown.min(self.max_batch_size);
        }
    }

    /// Feeds the result of a batch to the breakers. Returns a signal if one opens or closes. For an
    /// `Overloaded` result, `cause` says whether the destination or the message is to blame.
    pub(super) fn observe(
        &mut self,
        ended: &Ended,
        batch: &[Message],
        result: &SendResult,
        cause: Option<Cause>,
    ) -> Option<Signal> {
        let now = ended.at;
        if !ended.is_current {
            // A breaker opened after this batch began, so the result is stale. Only honor a request
            // for a longer delay.
            if let Err(BatchError::Throttled { retry_after, .. }) = result {
                self.breaker.extend(now + retry_after.unwrap_or_default());
            }
            return None;
        }

        match result {
            Ok(outcomes) => self.observe_outcomes(ended, batch, outcomes),
            Err(BatchError::Unavailable(reason)) => {
                self.is_outage = true;
                Some(self.open(reason, None, now))
            }
            Err(BatchError::Throttled {
                reason,
                retry_after,
                ..
            }) => {
                // `is_outage` can pause the sink for an operator's review. One request to slow down
                // does not justify that, but a throttled probe does.
                if ended.is_probe {
                    self.is_outage = true;
                }
                Some(self.open(reason, *retry_after, now))
            }
            Err(BatchError::Overloaded(reason)) => {
                // The caller has already adapted the concurrency limit, which may be enough. Open
                // the event's breaker only if a probe failed, or if the destination is to blame, no
                // other regular request is in flight, and that breaker is not open yet.
                let is_last = self.concurrency.in_flight() == self.event_probes;
                let first = &batch[0];
                let is_new_outage = is_last
                    && self.events.holding(first).is_none()
                    && cause == Some(Cause::Destination);
                let is_failing = ended.is_probe || is_new_outage;
                is_failing.then(|| self.open_event(first, reason, now))
            }
            // Bisection will show which messages fail.
            Err(BatchError::Failed(_)) => None,
            Err(_) => unknown_variant(),
        }
    }

    /// Closes the breakers that a delivered probe has passed, and opens those of failing events.
    /// Returns the last of these changes.
    fn observe_outcomes(
        &mut self,
        ended: &Ended,
        batch: &[Message],
        outcomes: &[Outcome],
    ) -> Option<Signal> {
        let now = ended.at;
        let mut signal = None;
        // The events whose breakers open, unless the remainder of the batch delivers them.
        let mut failing = HashMap::new();
        let mut follows_rejection = false;
        let mut is_refused = false;

        // `informative` leaves out the messages of a key that follow a failed one.
        for (index, (message, outcome)) in informative(batch, outcomes) {
            let is_kept = ended.kept.contains(&index);
            #[deny(clippy::wildcard_enum_match_arm)]
            match outcome {
                Outcome::Delivered | Outcome::Unroutable => {
                    self.on_delivery(message, ended);
                    if ended.is_probe {
                        signal = Some(Signal::Recovered);
                    }
                    if !failing.is_empty() {
                        failing.remove(&EventId::of(message));
                    }
                }

                // The delay concerns this message only.
                Outcome::Throttled {
                    retry_after: Some(_),
                    ..
                } => {}
                // The sink may have withheld the message because its lease ended, or so that it
                // does not overtake a rejected one.
                Outcome::Throttled { .. } if follows_rejection || !message.deadline.is_valid() => {}
                // The sink routes by content and found no consumer for this message, which says
                // nothing about other messages.
                Outcome::Retry(_) if is_kept => {}

                Outcome::Retry(reason) | Outcome::Throttled { reason, .. } => {
                    if matches!(outcome, Outcome::Throttled { .. }) {
                        is_refused = true;
                    }
                    // If a first attempt timed out while the destination answered nothing else,
                    // open the breaker at once: waiting for more timeouts would hold up other
                    // events. Otherwise `on_failure` counts it, and says if the event fails too
                    // often.
                    let has_stalled = ended.has_stalled && message.attempt == 1;
                    if ended.is_probe || has_stalled || self.on_failure(message, outcome, now) {
                        failing.insert(EventId::of(message), (message, reason, is_kept));
                    }
                }

                // The destination responds, but that does not show that it can accept messages, so
                // the breakers stay as they are. An ordered sink withholds the next messages.
                Outcome::Reject(_) => follows_rejection = message.is_ordered,
                Outcome::Pause { .. } => {}
                _ => unknown_variant(),
            }
        }

        // The destination throttled part of a batch, so ramp up again from a small window. Kept
        // messages also count as throttled, but are no sign of load.
        if is_refused && batch.len() > 1 && ended.kept.is_empty() && self.breaker.is_closed() {
            self.breaker.start_slowly();
        }

        for (message, reason, is_kept) in failing.into_values() {
            signal = Some(self.open_event(message, reason, now));
            // If the event only lacks a consumer, keep sending its new messages: that costs no more
            // than postponing them, and they may find one.
            self.events.entry(message).admits_new = is_kept;
        }
        signal
    }

    fn on_delivery(&mut self, message: &Message, ended: &Ended) {
        if ended.is_probe {
            self.close(message, ended.at);
        } else {
            self.breaker.on_success();
        }

        let hash = hash(message);
        self.events.on_success(message, hash);
        self.suspects.on_delivery(hash, ended.request.number);
        self.is_down = false;
        self.issue = None;
    }

    /// Records a failed message that was no probe. Returns `true` if its event is failing.
    fn on_failure(&mut self, message: &Message, outcome: &Outcome, now: Instant) -> bool {
        if !self.events.entry(message).breaker.is_closed() {
            return false;
        }
        if let Outcome::Throttled { reason, .. } = outcome {
            self.set_issue(reason, now);
        }

        // Only first attempts count: a failed retry may be due to a poison message.
        message.attempt == 1 && (self.events.on_failure(message, hash(message)) || self.is_down)
    }

    /// Reports `reason` as the cause of waiting messages, which are not retried before `retry_at`.
    pub(super) fn set_issue(&mut self, reason: &Reason, retry_at: Instant) {
        self.issue = Some((reason.clone(), retry_at + ISSUE_TTL));
    }

    /// Returns why messages are waiting, if they all may be.
    pub(super) fn issue(&self, now: Instant) -> Option<&Reason> {
        let (reason, expires_at) = self.issue.as_ref()?;
        (self.breaker.open_until(now).is_some() || now < *expires_at).then_some(reason)
    }

    /// Returns the names of the failing events, each with the reason.
    pub(super) fn event_issues(&self, now: Instant) -> impl Iterator<Item = (&str, &Reason)> {
        self.events.failing().filter_map(move |event| {
            let expires_at = event.breaker.outage()?.probe_at + ISSUE_TTL;
            (now < expires_at).then_some((&*event.name, &event.reason))
        })
    }

    /// Returns why `message` has to wait, if the cause is a failure.
    pub(super) fn last_error(&self, message: &Message, now: Instant) -> Option<&Reason> {
        let of_event = self.events.holding(message).map(|event| &event.reason);
        of_event.or(self.issue(now))
    }
}

/// Returns the messages of a batch with their positions and outcomes. Leaves out what follows a
/// failure within a run, which says nothing about the destination.
fn informative<'a>(
    batch: &'a [Message],
    outcomes: &'a [Outcome],
) -> impl Iterator<Item = (usize, (&'a Message, &'a Outcome))> {
    let mut failed_run = None;
    batch
        .iter()
        .zip(outcomes)
        .enumerate()
        .filter(move |&(_, (message, outcome))| {
            let run = message.run_key();
            if run.is_some() && run == failed_run {
                return false;
            }
            failed_run = run.filter(|_| outcome.error().is_some());
            true
        })
}

fn hash(message: &Message) -> u64 {
    // The id alone may belong to another row after a failover or truncation.
    let stamp = message
        .row
        .stamp
        .map_or(message.row.pending, |stamp| stamp.0);
    let identity = (message.row_id(), stamp, message.label());
    hash_of(identity)
}

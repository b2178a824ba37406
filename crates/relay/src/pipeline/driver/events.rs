//! The circuit breakers of the event names within one partition. Performs no I/O.
//!
//! A destination that answers with errors may be failing for one event only, so those failures are
//! sampled per name, and hold back no other name. If several names fail in a row, each is held back
//! from its first failure.
//!
//! A series of poison messages looks like an outage that ends with every good probe. Each time the
//! failure rate opens a breaker, it therefore takes twice as many failures to open it again, until
//! 20 messages in a row have been delivered.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    time::Duration,
};

use toa_outbox_core::{model::failure::Reason, routing::message::Message, util::hash::hash_of};
use tokio::time::Instant;

use super::breaker::Breaker;

/// How many distinct recent messages the failure rate covers, at least and at most.
const MIN_SAMPLES: usize = 5;
const MAX_SAMPLES: usize = 20;

/// The share of failures among the samples that indicates an outage.
const OUTAGE_PERCENT: usize = 90;

/// Bounds the memory. An event that never occurs again is not removed otherwise.
const MAX_EVENTS: usize = 1024;

#[derive(PartialEq, Eq)]
enum Sample {
    Delivered,
    Failed,
}

/// Identifies the full name of an event, and its tenant, whose failures hold back no other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct EventId(u64);

impl EventId {
    pub(super) fn of(message: &Message) -> Self {
        let name = (
            message.database_tenant(),
            message.component(),
            message.label(),
        );
        Self(hash_of(name))
    }
}

/// The events that have failed recently. It is empty while the destination is healthy.
pub(super) struct Events {
    pub(super) by_id: HashMap<EventId, EventState>,
    /// Those that have failed since the last delivery, up to [`MIN_SAMPLES`].
    in_a_row: HashSet<EventId>,
    max_backoff: Duration,
}

pub(super) struct EventState {
    pub(super) name: String,
    pub(super) breaker: Breaker,
    /// Why the breaker last opened.
    pub(super) reason: Reason,
    /// Whether it opened for lack of a consumer. A new message is then still sent: that costs no
    /// more than postponing it, and the destination may route it by its content.
    pub(super) admits_new: bool,
    /// The hashes of recent messages, each with `true` if it failed. Oldest first.
    samples: VecDeque<(u64, Sample)>,
    /// The failures since the breaker last opened, and how many it takes to open it.
    failures: usize,
    min_failures: usize,
}

impl Events {
    pub(super) fn new(max_backoff: Duration) -> Self {
        Self {
            by_id: HashMap::new(),
            in_a_row: HashSet::new(),
            max_backoff,
        }
    }

    /// Returns the event of `message` if its breaker holds the message back.
    pub(super) fn holding(&self, message: &Message) -> Option<&EventState> {
        if self.by_id.is_empty() {
            return None;
        }

        let event = self.by_id.get(&EventId::of(message))?;
        let is_exempt = event.admits_new && !message.is_waiting;
        (!event.breaker.is_closed() && !is_exempt).then_some(event)
    }

    /// Returns the events whose breakers are open or half-open.
    pub(super) fn failing(&self) -> impl Iterator<Item = &EventState> {
        self.by_id
            .values()
            .filter(|event| !event.breaker.is_closed())
    }

    /// Returns the event of `message`, and starts to track it if necessary.
    pub(super) fn entry(&mut self, message: &Message) -> &mut EventState {
        if self.by_id.len() > MAX_EVENTS {
            self.by_id.clear();
        }

        self.by_id
            .entry(EventId::of(message))
            .or_insert_with(|| EventState {
                name: message.full_name(),
                breaker: Breaker::new(self.max_backoff),
                reason: Reason::default(),
                admits_new: false,
                samples: VecDeque::new(),
                failures: 0,
                min_failures: 0,
            })
    }

    /// Records a delivered message, and stops tracking its event once that is healthy.
    pub(super) fn on_success(&mut self, message: &Message, hash: u64) {
        if self.by_id.is_empty() {
            return;
        }

        self.in_a_row.clear();
        let id = EventId::of(message);
        if let Some(event) = self.by_id.get_mut(&id)
            && event.breaker.is_closed()
        {
            event.sample(hash, Sample::Delivered);
            if event.samples.len() == MAX_SAMPLES && event.failed_samples() == 0 {
                self.by_id.remove(&id);
            }
        }
    }

    /// Records a failed first attempt. Returns `true` if the breaker of its event should open.
    pub(super) fn on_failure(&mut self, message: &Message, hash: u64) -> bool {
        if self.in_a_row.len() < MIN_SAMPLES {
            self.in_a_row.insert(EventId::of(message));
        }
        self.entry(message).on_failure(hash) || self.in_a_row.len() == MIN_SAMPLES
    }

    /// Opens the breaker of the event of `message`, and returns the delay. If the events
    /// `take_turns`, together they send no more probes than one would.
    pub(super) fn open(&mut self, message: &Message, take_turns: bool, now: Instant) -> Duration {
        let outages = self.failing().filter_map(|event| event.breaker.outage());
        let last_turn = outages.max_by_key(|outage| outage.probe_at);

        let event = self.entry(message);
        event.samples.clear();
        event.failures = 0;
        match last_turn {
            Some(previous) if take_turns => event.breaker.open_after(previous, now),
            _ => event.breaker.open(now, None),
        }
    }

    pub(super) fn clear(&mut self) {
        self.by_id.clear();
        self.in_a_row.clear();
    }

    pub(super) fn skip_backoffs(&mut self, now: Instant) {
        for event in self.by_id.values_mut() {
            event.breaker.skip_backoff(now);
        }
    }
}

impl EventState {
    fn on_failure(&mut self, message: u64) -> bool {
        self.sample(message, Sample::Failed);
        self.failures += 1;

        let failed = self.failed_samples();
        let is_outage = failed >= MIN_SAMPLES
            && failed * 100 >= self.samples.len() * OUTAGE_PERCENT
            && self.failures >= self.min_failures;
        if is_outage {
            self.min_failures = self.min_failures.max(failed) * 2;
        }
        is_outage
    }

    fn failed_samples(&self) -> usize {
        self.samples
            .iter()
            .filter(|(_, sample)| *sample == Sample::Failed)
            .count()
    }

    fn sample(&mut self, message: u64, sample: Sample) {
        self.samples.retain(|(other, _)| *other != message);
        if self.samples.len() == MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back((message, sample));
    }
}

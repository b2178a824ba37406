//! Shares the concurrency of one partition among its *flows*. Performs no I/O.
//!
//! A flow is the messages of one event to one destination. A request that hangs is not known to
//! have failed until it times out, and a slow one never fails, so no breaker helps the other flows.
//! Instead, the flows take turns, as in fair queueing, and one that is silent leaves room.
//!
//! A sink that sends batches has only one flow, because separate flows would not fill them.

use std::time::Duration;

use hashbrown::HashMap;
use toa_outbox_core::{routing::message::Message, sink::Limits, util::hash::hash_of};
use tokio::time::Instant;

/// A flow is silent if none of its requests has ended for this long.
const SILENCE: Duration = Duration::from_secs(1);

/// A silent flow gets at most this many requests for each that the partition still has room for.
/// One flow thus leaves a quarter of the concurrency, and several leave less.
const REQUESTS_PER_FREE: usize = 3;

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct FlowId(u64);

impl FlowId {
    pub(crate) fn of(message: &Message) -> Self {
        let name = (message.component(), message.label(), message.destination());
        Self(hash_of(name))
    }
}

pub(super) struct Flows {
    /// Those that have requests in flight.
    active: HashMap<FlowId, Flow>,
    is_split: bool,
    ceiling: usize,
    first: Option<FlowId>,
    /// Whether there has been another flow than the first. Until then, nothing needs room.
    has_several: bool,
}

struct Flow {
    requests: usize,
    began_at: Instant,
    /// When a request last ended, if one has since the flow was idle.
    ended_at: Option<Instant>,
}

impl Flows {
    pub(super) fn new(limits: &Limits) -> Self {
        Self {
            active: HashMap::new(),
            is_split: limits.batch_size == 1 && limits.concurrency > 1,
            ceiling: limits.concurrency,
            first: None,
            has_several: false,
        }
    }

    pub(super) fn id(&self, message: &Message) -> FlowId {
        if self.is_split {
            FlowId::of(message)
        } else {
            FlowId::default()
        }
    }

    /// Returns `true` if the flow `id` may send a request under the adaptive `limit`.
    pub(super) fn admits(&self, id: FlowId, limit: usize, now: Instant) -> bool {
        let own = self.active.get(&id);
        let requests = own.map_or(0, |flow| flow.requests);

        // A burst can take every slot at once, so a flow counts as silent until its first answer.
        let is_answered = own.is_some_and(|flow| flow.ended_at.is_some() && !flow.is_silent(now));
        let total: usize = self.active.values().map(|flow| flow.requests).sum();
        let free = self.ceiling.saturating_sub(total);
        if self.has_several && !is_answered && requests >= free * REQUESTS_PER_FREE {
            return false;
        }

        // The requests of a silent flow may be no load at all, so they only count up to our own.
        let loads = self.active.values().map(|flow| {
            if flow.is_silent(now) {
                flow.requests.min(requests + 1)
            } else {
                flow.requests
            }
        });
        loads.sum::<usize>() < limit
    }

    pub(super) fn begin(&mut self, id: FlowId, now: Instant) {
        if *self.first.get_or_insert(id) != id {
            self.has_several = true;
        }

        let flow = self.active.entry(id).or_insert(Flow {
            requests: 0,
            began_at: now,
            ended_at: None,
        });
        flow.requests += 1;
    }

    pub(super) fn end(&mut self, id: FlowId, now: Instant) {
        if let Some(flow) = self.active.get_mut(&id)
            && flow.requests > 1
        {
            flow.requests -= 1;
            flow.ended_at = Some(now);
        } else {
            self.active.remove(&id);
        }
    }
}

impl Flow {
    fn is_silent(&self, now: Instant) -> bool {
        now - self.ended_at.unwrap_or(self.began_at) >= SILENCE
    }
}

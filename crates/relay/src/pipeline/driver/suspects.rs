//! Tells a message that the destination cannot handle from an outage or overload. Performs no I/O.
//!
//! A message that fails in a request of its own, without using an attempt, becomes a *suspect*.
//! Each time it fails although the destination has since accepted another, it gets a *strike*. An
//! outage voids that evidence until the next delivery, and so does a new suspect. A delivered
//! suspect shows that the destination was at fault, and clears them all.

use std::collections::HashMap;

/// The strike from which on a failure counts as an attempt. The first may be bad luck.
const MAX_STRIKES: u32 = 2;

/// Bounds the memory. Suspects that were discarded or dead-lettered are never removed otherwise.
const MAX_SUSPECTS: usize = 4096;

/// Messages are identified by their hash, and requests by their number.
#[derive(Default)]
pub(super) struct Suspects {
    by_message: HashMap<u64, Suspect>,
    /// The latest request that delivered a message.
    last_delivery: u64,
    /// The latest request that was sent before the breaker opened.
    last_outage: u64,
    /// The latest `since` of a new suspect. A rate-limited destination refuses any message then.
    last_new_suspect: u64,
    /// Set once a message that had never failed has failed as a probe. The destination may then
    /// be rate limited, and fail again right after a delivery.
    is_outage_confirmed: bool,
}

struct Suspect {
    /// Only later requests are evidence against the message.
    since: u64,
    strikes: u32,
}

/// The likely cause of a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    Destination,
    /// The destination works, but the message has not failed often enough to be blamed.
    Unknown,
    Message,
}

impl Suspects {
    pub(super) fn is_empty(&self) -> bool {
        self.by_message.is_empty()
    }

    pub(super) fn contains(&self, message: u64) -> bool {
        self.by_message.contains_key(&message)
    }

    /// Records a failure of `message`. If it is the first, requests after `since` are evidence.
    pub(super) fn on_failure(&mut self, message: u64, since: u64, is_probe: bool) -> Cause {
        if !self.contains(message) {
            self.is_outage_confirmed |= is_probe;
            self.last_new_suspect = self.last_new_suspect.max(since);
        }
        if self.by_message.len() == MAX_SUSPECTS {
            self.by_message.clear();
        }

        let suspect = self
            .by_message
            .entry(message)
            .or_insert(Suspect { since, strikes: 0 });
        suspect.since = suspect.since.min(since);
        if self.last_delivery <= suspect.since.max(self.last_outage) {
            return Cause::Destination;
        }
        if self.last_delivery <= self.last_new_suspect {
            return Cause::Unknown;
        }

        suspect.strikes = suspect.strikes.saturating_add(1);
        if suspect.strikes < MAX_STRIKES {
            Cause::Unknown
        } else {
            Cause::Message
        }
    }

    pub(super) fn on_delivery(&mut self, message: u64, request: u64) {
        self.last_delivery = self.last_delivery.max(request);
        if self.contains(message) {
            self.by_message.clear();
        }

        if std::mem::take(&mut self.is_outage_confirmed) {
            // Start over at the next failure of each.
            for suspect in self.by_message.values_mut() {
                if suspect.strikes == 0 {
                    suspect.since = u64::MAX;
                }
            }
        }
    }

    pub(super) fn on_outage(&mut self, last_request: u64) {
        self.last_outage = last_request;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUSPECT: u64 = 0;

    /// Numbers the requests, which end before the next one starts.
    #[derive(Default)]
    struct Requests {
        suspects: Suspects,
        sent: u64,
    }

    impl Requests {
        fn refuse(&mut self, message: u64) -> Cause {
            self.sent += 1;
            self.suspects.on_failure(message, self.sent, false)
        }

        fn accept(&mut self, message: u64) {
            self.sent += 1;
            self.suspects.on_delivery(message, self.sent);
        }
    }

    #[test]
    fn message_is_not_blamed_while_a_rate_limit_refuses_new_ones() {
        let mut requests = Requests::default();
        requests.refuse(SUSPECT);

        for round in 1..10 {
            requests.accept(100 + round);
            requests.refuse(round);
            assert_eq!(requests.refuse(SUSPECT), Cause::Unknown);
        }
    }

    #[test]
    fn poison_message_is_blamed_although_others_keep_arriving() {
        let mut requests = Requests::default();
        requests.refuse(SUSPECT);

        let causes = [1, 2, 3].map(|round| {
            requests.refuse(round);
            requests.accept(100 + round);
            requests.refuse(SUSPECT)
        });
        assert_eq!(causes, [Cause::Unknown, Cause::Message, Cause::Message]);
    }
}

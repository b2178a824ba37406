//! Adapts the heartbeat interval to the latency of the database. Performs no I/O.
//!
//! Only late *successes* lengthen it, and one is not enough. An outage or a single stall therefore
//! leaves it as configured, and with it the time until a crashed instance is replaced.

use std::{collections::VecDeque, time::Duration};

use crate::lease::protocol::Timing;

/// The number of recent latencies that are considered.
const WINDOW: usize = 5;

/// A lengthened interval is this multiple of the latency.
const HEADROOM: u32 = 4;

/// The longest latency that can be measured, in configured intervals.
const MAX_LATENCY_INTERVALS: u32 = 8;

pub(super) struct Pace {
    configured: Timing,
    current: Timing,
    latencies: VecDeque<Duration>,
}

impl Pace {
    pub(super) fn new(configured: Timing) -> Self {
        Self {
            configured,
            current: configured,
            latencies: VecDeque::new(),
        }
    }

    pub(super) fn timing(&self) -> Timing {
        self.current
    }

    pub(super) fn max_latency(&self) -> Duration {
        self.configured.heartbeat * MAX_LATENCY_INTERVALS
    }

    /// Returns `true` if a recent request was too slow for the configured interval.
    pub(super) fn is_slow(&self) -> bool {
        self.latencies
            .iter()
            .any(|latency| *latency > self.configured.timeout)
    }

    /// Records the latency of a heartbeat, or of any request that succeeded after its timeout.
    pub(super) fn record(&mut self, latency: Duration) {
        self.latencies.push_front(latency.min(self.max_latency()));
        self.latencies.truncate(WINDOW);

        let mut sorted: Vec<_> = self.latencies.iter().copied().collect();
        sorted.sort_unstable();
        let [.., second_slowest, slowest] = sorted[..] else {
            return;
        };

        if second_slowest > self.current.timeout {
            self.current = Timing::new(second_slowest * HEADROOM);
        } else if sorted.len() == WINDOW && slowest < self.configured.timeout / 4 {
            self.current = self.configured;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the interval in seconds after `latencies`, which are in milliseconds.
    fn interval_after(latencies: &[u64]) -> u64 {
        let mut pace = Pace::new(Timing::new(Duration::from_secs(2)));
        for &latency in latencies {
            pace.record(Duration::from_millis(latency));
        }
        pace.timing().heartbeat.as_secs()
    }

    #[test]
    fn isolated_stalls_keep_the_interval() {
        assert_eq!(interval_after(&[5, 9000, 5, 5, 5, 5, 9000]), 2);
    }

    #[test]
    fn interval_grows_with_the_latency_up_to_a_limit() {
        assert_eq!(interval_after(&[3000, 5, 9000]), 12);
        assert_eq!(interval_after(&[3000, 3000, 10_000, 10_000]), 40);
        assert_eq!(interval_after(&[600_000, 600_000]), 64);
    }

    #[test]
    fn interval_is_restored_after_a_window_of_prompt_heartbeats() {
        assert_eq!(interval_after(&[3000, 3000, 5, 5, 5, 5]), 12);
        assert_eq!(interval_after(&[3000, 3000, 5, 5, 5, 5, 5]), 2);
    }
}

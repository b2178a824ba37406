//! Protocol timeouts, derived from the heartbeat interval.

use std::time::Duration;

/// The protocol requires `lease > abort_after > stop_after > heartbeat`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Timing {
    pub heartbeat: Duration,
    /// The request timeout. Short enough to retry one lost heartbeat before `stop_after`.
    pub timeout: Duration,
    /// No send starts this long after the last acknowledged heartbeat was sent.
    pub stop_after: Duration,
    /// In-flight sends are aborted this long after the last acknowledged heartbeat was sent.
    pub abort_after: Duration,
    /// Peers may evict a member after this long. The margin over `abort_after` covers clock drift.
    pub lease: Duration,
    pub retry_delay: Duration,
}

impl Timing {
    pub fn new(heartbeat: Duration) -> Timing {
        // The lease is stored in milliseconds, and must be read back unchanged.
        let heartbeat = Duration::new(heartbeat.as_secs(), heartbeat.subsec_millis() * 1_000_000);
        Timing {
            heartbeat,
            timeout: heartbeat * 3 / 4,
            stop_after: heartbeat * 2,
            abort_after: heartbeat * 5 / 2,
            lease: heartbeat * 3,
            retry_delay: heartbeat / 4,
        }
    }

    /// Returns the minimum interval between heartbeats triggered by hints. It grows with the group
    /// size, so that a rebalance does not cause a quadratic number of writes.
    pub(super) fn debounce(&self, members: usize) -> Duration {
        let members = u32::try_from(members).unwrap_or(u32::MAX).clamp(4, 128);
        self.heartbeat * members / 256
    }
}

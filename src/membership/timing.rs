//! The lengths the protocol lives by.

use std::time::Duration;

/// Everything follows from the beat; the fields are apart so that a test can bend one. The proof needs a lease that is longer than `cut`,
/// which is longer than `stop`, which is longer than a beat; that is so for every beat that the settings allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Timing {
    /// Between two beats.
    pub heartbeat: Duration,
    /// After which a request counts as unanswered. Three quarters of a beat: one lost beat is noticed and repeated
    /// before ownership lapses, and a store that takes a second for a majority is still fast enough.
    pub timeout: Duration,
    /// Two beats since the send of the last acknowledged one: start nothing.
    pub stop_after: Duration,
    /// Two and a half: whatever is still in flight is cut.
    pub abort_after: Duration,
    /// Three: others may evict. What lies between `cut` and `lease` is the margin for clocks of unequal speed.
    pub lease: Duration,
    /// After a request that failed, before the next.
    pub retry_delay: Duration,
}

impl Timing {
    pub fn new(heartbeat: Duration) -> Timing {
        Timing {
            heartbeat,
            timeout: heartbeat * 3 / 4,
            stop_after: heartbeat * 2,
            abort_after: heartbeat * 5 / 2,
            lease: heartbeat * 3,
            retry_delay: heartbeat / 4,
        }
    }

    /// The least time between two beats that hints ask for. It grows with the group, so that a hundred members that
    /// acknowledge one after the other do not make each other write ten thousand times.
    pub(super) fn debounce(&self, members: usize) -> Duration {
        let members = u32::try_from(members).unwrap_or(u32::MAX).clamp(4, 128);
        self.heartbeat * members / 256
    }
}

//! Tells the pumps of an outbox when to poll.

use std::time::Duration;

use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

/// Added to wakeup times, because the server's clock is only estimated.
const CLOCK_MARGIN: Duration = Duration::from_millis(20);

/// Limits an instance with many outboxes to 100 fast polls per second.
const MIN_DELAY_PER_OUTBOX: Duration = Duration::from_millis(10);

/// Wakes an outbox's pumps before their next interval.
#[derive(Default)]
pub(crate) struct PumpTimer {
    pub(crate) wakeups: watch::Sender<()>,
    /// The earliest scheduled wakeup.
    pub(crate) scheduled: watch::Sender<Option<Instant>>,
    /// Enables the fast polls of the pump for new rows.
    pub(crate) polling: watch::Sender<Option<PollRange>>,
    /// Brings the next fast poll forward, if they are enabled.
    pub(crate) new_rows: Notify,
}

impl PumpTimer {
    /// Wakes every pump now. Calls coalesce.
    pub(crate) fn wake(&self) {
        self.wakeups.send_replace(());
    }

    /// Wakes every pump after `delay`, unless an earlier wakeup is already scheduled.
    pub(crate) fn wake_after(&self, delay: Duration) {
        let now = Instant::now();
        let wake_at = now + delay + CLOCK_MARGIN;

        self.scheduled.send_if_modified(|current| {
            let is_sooner = current.is_none_or(|current| current <= now || wake_at < current);
            if is_sooner {
                *current = Some(wake_at);
            }
            is_sooner
        });
    }
}

/// The bounds of the delay between fast polls.
#[derive(Clone, Copy)]
pub(crate) struct PollRange {
    pub(crate) min: Duration,
    pub(crate) max: Duration,
}

impl PollRange {
    /// Returns the range for each of an instance's `outboxes`.
    pub(super) fn shared_by(self, outboxes: usize) -> Self {
        let floor = MIN_DELAY_PER_OUTBOX * u32::try_from(outboxes).unwrap_or(u32::MAX);
        Self {
            min: self.min.max(floor),
            max: self.max.max(floor),
        }
    }
}

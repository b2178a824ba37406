//! Tells the pumps of an outbox when to poll, and its other tasks when it is idle.

use std::{mem, time::Duration};

use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

/// Added to wakeup times, because the server's clock is only estimated.
const CLOCK_MARGIN: Duration = Duration::from_millis(20);

/// Limit an instance with many outboxes to 500 fast polls per second, and to 100 if they are quiet.
const BUSY_DELAY_PER_OUTBOX: Duration = Duration::from_millis(2);
const QUIET_DELAY_PER_OUTBOX: Duration = Duration::from_millis(10);

/// Wakes an outbox's pumps before their next interval.
#[derive(Default)]
pub(crate) struct PumpTimer {
    wakeups: watch::Sender<()>,
    scheduled: watch::Sender<Option<Instant>>,
    polling: watch::Sender<Option<PollRange>>,
    new_rows: Notify,
    activity: watch::Sender<Activity>,
}

/// One pump's subscription to a [`PumpTimer`].
pub(crate) struct TimerSignals {
    /// Changes with each immediate wakeup.
    pub(crate) wakeups: watch::Receiver<()>,
    /// The earliest scheduled wakeup.
    pub(crate) scheduled: watch::Receiver<Option<Instant>>,
    /// `Some` while fast polls are enabled.
    pub(crate) polling: watch::Receiver<Option<PollRange>>,
    pub(crate) activity: watch::Receiver<Activity>,
}

/// Whether an outbox needs its periodic polls and upkeep.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Activity {
    #[default]
    Awake,
    /// Awake, but about to become idle unless it has work or is woken.
    Checking,
    /// It has had nothing to deliver since this time.
    Idle(Instant),
}

impl Activity {
    pub(crate) fn is_idle(&self) -> bool {
        matches!(self, Self::Idle(_))
    }
}

impl PumpTimer {
    pub(crate) fn subscribe(&self) -> TimerSignals {
        TimerSignals {
            wakeups: self.wakeups.subscribe(),
            scheduled: self.scheduled.subscribe(),
            polling: self.polling.subscribe(),
            activity: self.activity.subscribe(),
        }
    }

    /// Returns the bounds of the delay between fast polls, or `None` while they are disabled.
    pub(crate) fn polling(&self) -> Option<PollRange> {
        *self.polling.borrow()
    }

    /// Enables or disables the fast polls of the pump for new rows.
    pub(super) fn set_polling(&self, range: Option<PollRange>) {
        self.polling.send_replace(range);
    }

    /// Brings the next fast poll forward, if they are enabled.
    pub(super) fn notify_new_rows(&self) {
        self.new_rows.notify_one();
    }

    /// Waits for a call of [`notify_new_rows`](Self::notify_new_rows). Cancel safe.
    pub(crate) async fn wait_new_rows(&self) {
        self.new_rows.notified().await;
    }

    pub(super) fn activity(&self) -> Activity {
        *self.activity.borrow()
    }

    /// Waits until the activity is no longer `previous`.
    pub(super) async fn wait_activity_change(&self, previous: Activity) {
        let mut receiver = self.activity.subscribe();
        // Fails only without a sender, which `self` is.
        let _ = receiver.wait_for(|activity| *activity != previous).await;
    }

    /// Wakes every pump now. Calls coalesce.
    pub(super) fn wake(&self) {
        self.wakeups.send_replace(());
        self.mark_awake();
    }

    /// Resumes the periodic polls and upkeep.
    pub(super) fn mark_awake(&self) {
        self.activity
            .send_if_modified(|activity| mem::take(activity).is_idle());
    }

    /// Marks the outbox as idle, and returns `true`, if it `is_empty`. A wakeup in the meantime
    /// prevents that, because it may be for a row that the check did not see.
    pub(crate) async fn idle_if(&self, is_empty: impl Future<Output = bool>) -> bool {
        self.activity.send_replace(Activity::Checking);
        let is_empty = is_empty.await;

        self.activity.send_if_modified(|activity| {
            if mem::take(activity) == Activity::Checking && is_empty {
                *activity = Activity::Idle(Instant::now());
            }
            activity.is_idle()
        })
    }

    /// Waits until the outbox is not idle.
    pub(super) async fn wait_awake(&self) {
        let mut receiver = self.activity.subscribe();
        // Fails only without a sender, which `self` is.
        let _ = receiver.wait_for(|activity| !activity.is_idle()).await;
    }

    /// Wakes every pump after `delay`, unless an earlier wakeup is already scheduled.
    pub(super) fn wake_after(&self, delay: Duration) {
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
    pub(crate) trigger: PollTrigger,
}

/// What makes the next fast poll come after the shortest delay.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PollTrigger {
    /// A poll that found rows, because more are likely to follow.
    Rows,
    /// Being told of a new row, until a poll has found one. It may not be committed or due yet.
    Hints,
}

impl PollRange {
    /// Returns the range for each of an instance's `outboxes`.
    pub(super) fn shared_by(self, outboxes: usize) -> Self {
        let outboxes = u32::try_from(outboxes).unwrap_or(u32::MAX);
        Self {
            min: self.min.max(BUSY_DELAY_PER_OUTBOX * outboxes),
            max: self.max.max(QUIET_DELAY_PER_OUTBOX * outboxes),
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn wakeup_during_check_prevents_idling() {
        let timer = PumpTimer::default();
        let is_awake = || timer.wait_awake().now_or_never().is_some();
        let overtaken = async {
            timer.mark_awake();
            true
        };
        assert!(!timer.idle_if(overtaken).await && is_awake());
        assert!(!timer.idle_if(ready(false)).await && is_awake());

        assert!(timer.idle_if(ready(true)).await && !is_awake());
        timer.wake();
        assert!(is_awake());
    }
}

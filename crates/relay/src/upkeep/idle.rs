//! Marks an outbox as *idle* while it has nothing to deliver, if the instance has many outboxes.
//!
//! An idle outbox is not polled, counted or cleaned up. It wakes as soon as it may have work:
//!
//! - Without a change stream, one cheap check replaces each fast poll. It looks for any unpublished
//!   row, so it also finds late commits and replays.
//! - A change stream wakes the outbox for each insert, and it is idle only while that stream is
//!   current. Updates are not streamed, so a replay announces itself in the registry.
//!
//! Every outbox also wakes for a periodic *sweep*, which finds whatever these have missed. A row
//! that is scheduled for before the next sweep keeps its outbox awake.

use std::sync::Arc;

use toa_outbox_core::util::clock::{millis, next_tick};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::pipeline::{
    outbox_state::OutboxState, outboxes::Outboxes, stream_progress::LAG_THRESHOLD,
};

/// Fewer outboxes cost too little to put off their upkeep.
const MIN_OUTBOXES: usize = 10;

/// The number of poll intervals between sweeps.
const SWEEP_INTERVALS: u32 = 60;

/// Checks once per poll interval whether the outbox can become idle, until cancelled.
pub(crate) async fn run(outbox: Arc<OutboxState>, outboxes: Outboxes) {
    let timer = outbox.timer();
    loop {
        sleep_until(next_tick(Instant::now(), outbox.interval())).await;
        if outboxes.count() < MIN_OUTBOXES || !is_watched(&outbox) {
            continue;
        }

        let sweep_at = next_tick(Instant::now(), outbox.interval() * SWEEP_INTERVALS);
        if timer.idle_if(is_empty(&outbox, sweep_at)).await {
            tracing::debug!(outbox = outbox.name(), "outbox is idle");
            tokio::select! {
                () = outbox.wait_awake() => {}
                _ = timeout_at(sweep_at, wait_for_work(&outbox, sweep_at)) => outbox.wake_pumps(),
            }
            tracing::debug!(outbox = outbox.name(), "outbox is awake");
        }
    }
}

/// Returns once the outbox may have work that the change stream does not report.
async fn wait_for_work(outbox: &OutboxState, sweep_at: Instant) {
    while is_watched(outbox) {
        let polling = outbox.timer().polling();
        let period = polling.map_or(LAG_THRESHOLD, |range| range.max);
        let check_at = next_tick(Instant::now(), period.min(outbox.interval()));
        sleep_until(check_at).await;

        // A slow check may be passing dead index entries, which fast polls do not.
        if polling.is_some()
            && (!is_empty(outbox, sweep_at).await || check_at.elapsed() > period / 2)
        {
            return;
        }
    }
}

/// Returns `true` if the checks or the change stream would notice the outbox's next work.
fn is_watched(outbox: &OutboxState) -> bool {
    let snapshot = outbox.snapshot();
    if snapshot.is_replaying(outbox.table()) {
        return false;
    }
    outbox.timer().polling().is_some() || outbox.is_streamed(snapshot.now())
}

/// Returns `true` if no row is due before the sweep. A failure is left to the pumps, which stay
/// awake and report their own.
async fn is_empty(outbox: &OutboxState, sweep_at: Instant) -> bool {
    let horizon = sweep_at.duration_since(Instant::now());
    let until = outbox.now().saturating_add(millis(horizon));
    let check = outbox.store().may_have_work(until);
    matches!(timeout(outbox.interval(), check).await, Ok(Ok(false)))
}

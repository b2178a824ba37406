//! Whether this replica can do the work it has lanes for. Where it cannot, and another can, they are the other's.

use std::{sync::Arc, time::Duration};

use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use super::Dispatchers;
use crate::{model::settings::Settings, relay::lease::UnhealthySinks};

/// How long nothing may be written before the lanes are left to others: a few cycles, and longer than an election.
const MIN_WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// When all was seen to be well.
struct HealthTracker {
    /// Each sink by itself.
    available_at: Vec<Instant>,
    written_at: Instant,
    written: u64,
}

/// Tells the group for which sinks this replica can do nothing, until it is stopped.
pub(super) async fn run(
    dispatchers: Dispatchers,
    settings: Settings,
    sender: watch::Sender<UnhealthySinks>,
    stop: CancellationToken,
) {
    let mut tick = tokio::time::interval(settings.heartbeat / 2);
    let now = Instant::now();
    let mut tracker = HealthTracker {
        available_at: vec![now; dispatchers.workers.len()],
        written_at: now,
        written: 0,
    };
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = tick.tick() => {}
        }
        let unhealthy = tracker.check(&dispatchers, &settings);
        sender
            .send_if_modified(|current| std::mem::replace(current, unhealthy.clone()) != unhealthy);
    }
}

impl HealthTracker {
    /// The sinks it can do nothing for: those that are away from here, for two leases, or all where nothing could be written for too
    /// long.
    fn check(&mut self, dispatchers: &Dispatchers, settings: &Settings) -> UnhealthySinks {
        let now = Instant::now();
        for (worker, available_at) in dispatchers.workers.iter().zip(&mut self.available_at) {
            // Of a sink of the application's own nobody knows whether it fares better elsewhere, and lanes that change hands hold up all.
            if worker.driver.is_some() || worker.is_available(true) {
                *available_at = now;
            }
        }
        let (mut written, mut unwritten) = (0, 0);
        for dispatcher in dispatchers.list() {
            let counts = dispatcher.in_flight.counts();
            written += counts.written;
            unwritten += counts.unwritten;
        }
        if written != self.written || unwritten == 0 {
            (self.written, self.written_at) = (written, now);
        }
        let timeout = MIN_WRITE_TIMEOUT.max(settings.interval * 5);
        let is_writing = now - self.written_at < timeout;
        let is_unhealthy =
            |available_at: Instant| !is_writing || now - available_at >= settings.heartbeat * 6;
        let workers = dispatchers.workers.iter().zip(&self.available_at);
        let unhealthy = workers.filter(|(_, available_at)| is_unhealthy(**available_at));
        Arc::new(unhealthy.map(|(worker, _)| worker.name.clone()).collect())
    }
}

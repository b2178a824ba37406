//! Detects sinks that this instance cannot serve, so their lanes can move to a healthy instance.

use std::{sync::Arc, time::Duration};

use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use super::Dispatchers;
use crate::{model::settings::Settings, relay::lease::UnhealthySinks};

/// Minimum time that writes must stall to count as unhealthy. Longer than a MongoDB election.
const MIN_WRITE_TIMEOUT: Duration = Duration::from_secs(30);

struct HealthTracker {
    available_at: Vec<Instant>,
    written_at: Instant,
    written: u64,
}

/// Publishes the set of unhealthy sinks to the membership task until `stop` is cancelled.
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
    /// Returns the sinks not ready for two lease periods, or all sinks if writes have stalled.
    fn check(&mut self, dispatchers: &Dispatchers, settings: &Settings) -> UnhealthySinks {
        let now = Instant::now();
        for (worker, available_at) in dispatchers.workers.iter().zip(&mut self.available_at) {
            // An open breaker does not count: the destination is likely down for every instance.
            if worker.driver.is_ready() {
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

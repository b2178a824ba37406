//! Watches this instance's leases, and gives up the sinks that it cannot serve.

use std::{sync::Arc, time::Duration};

use toa_outbox_core::{lease::UnhealthySinks, operations::Operations, settings::Settings};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::pipeline::outboxes::Outboxes;

/// Minimum time that writes must stall before lanes are given up. Longer than a MongoDB election.
const MIN_WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Tells the membership task, through `sender`, which sinks this instance cannot serve, so that
/// their lanes move to other instances. Runs until `stop` is cancelled.
///
/// A sink is unhealthy if it has been disconnected for two lease periods, or if its delivery
/// results have been waiting too long to be written to the database.
pub(crate) async fn run(
    outboxes: Outboxes,
    operations: Operations,
    settings: Settings,
    sender: watch::Sender<UnhealthySinks>,
    stop: CancellationToken,
) {
    // A lease lasts three heartbeats.
    let two_leases = settings.heartbeat * 6;
    let write_timeout = MIN_WRITE_TIMEOUT.max(settings.interval * 5);

    // For each sink: its worker, an operation that the health report shows as stalled unless
    // `expect_within` is called again in time, and when the sink was last connected.
    let mut sinks = Vec::new();
    for worker in outboxes.workers().iter() {
        let acquiring = operations.add(format!("acquiring the lease of sink {}", worker.name));
        acquiring.expect_within(two_leases);
        sinks.push((worker, acquiring, Instant::now()));
    }

    let mut tick = tokio::time::interval(settings.heartbeat / 2);
    while stop.run_until_cancelled(tick.tick()).await.is_some() {
        let mut unhealthy = UnhealthySinks::default();
        for (worker, acquiring, ready_at) in &mut sinks {
            // Holding the lease counts as progress, and postpones the stall.
            if outboxes.has_lease(&worker.name) {
                acquiring.expect_within(two_leases);
            }

            // `is_ready` reflects only the connection. An open circuit breaker does not count,
            // because the destination is then likely down for every instance.
            if worker.driver.is_ready() {
                *ready_at = Instant::now();
            }

            if ready_at.elapsed() >= two_leases
                || operations.recording_delay(&worker.name) >= write_timeout
            {
                Arc::make_mut(&mut unhealthy).insert(worker.name.clone());
            }
        }

        // Notify the membership task only if the set has changed.
        sender
            .send_if_modified(|current| std::mem::replace(current, unhealthy.clone()) != unhealthy);
    }
}

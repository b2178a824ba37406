//! Whether this replica can do the work it has lanes for. Where it cannot, and another can, they are the other's.

use std::{sync::Arc, time::Duration};

use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use super::Dispatchers;
use crate::{model::settings::Settings, relay::lease::Unfit};

/// How long nothing may be written before the lanes are left to others: a few cycles, and longer than an election.
const LEAST_PATIENCE: Duration = Duration::from_secs(30);

/// When all was seen to be well.
struct Well {
    /// Each sink by itself.
    sinks: Vec<Instant>,
    written_at: Instant,
    written: u64,
}

/// Tells the group for which sinks this replica can do nothing, until it is stopped.
pub(super) async fn run(
    dispatchers: Dispatchers,
    settings: Settings,
    told: watch::Sender<Unfit>,
    stop: CancellationToken,
) {
    let mut look = tokio::time::interval(settings.heartbeat / 2);
    let now = Instant::now();
    let mut well = Well {
        sinks: vec![now; dispatchers.workers.len()],
        written_at: now,
        written: 0,
    };
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = look.tick() => {}
        }
        let unfit = well.look(&dispatchers, &settings);
        told.send_if_modified(|before| std::mem::replace(before, unfit.clone()) != unfit);
    }
}

impl Well {
    /// The sinks it can do nothing for: those that are away from here, for two leases, or all where nothing could be written for too
    /// long.
    fn look(&mut self, dispatchers: &Dispatchers, settings: &Settings) -> Unfit {
        let now = Instant::now();
        for (worker, seen) in dispatchers.workers.iter().zip(&mut self.sinks) {
            // Of a sink of the application's own nobody knows whether it fares better elsewhere, and lanes that change hands hold up all.
            if worker.own.is_some() || worker.takes(true) {
                *seen = now;
            }
        }
        let (mut written, mut unwritten) = (0, 0);
        for dispatcher in dispatchers.all() {
            let counts = dispatcher.in_flight.counts();
            written += counts.written;
            unwritten += counts.unwritten;
        }
        if written != self.written || unwritten == 0 {
            (self.written, self.written_at) = (written, now);
        }
        let patience = LEAST_PATIENCE.max(settings.interval * 5);
        let is_writing = now - self.written_at < patience;
        let is_unfit = |seen: Instant| !is_writing || now - seen >= settings.heartbeat * 6;
        let workers = dispatchers.workers.iter().zip(&self.sinks);
        let unfit = workers.filter(|(_, seen)| is_unfit(**seen));
        Arc::new(unfit.map(|(worker, _)| worker.name.clone()).collect())
    }
}

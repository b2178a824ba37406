//! Fault injection, in a seeded random order.

use std::{fmt, time::Duration};

use bson::DateTime;
use rand::{
    Rng, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};
use rustix::process::Signal;
use test_support::sql::Engine;
use tokio::time::sleep;

use crate::storm::{fixture::Fixture, store::Store};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// Kills instances and restarts them.
    Kill,
    /// Stops instances gracefully and restarts them.
    Stop,
    /// Suspends an instance for longer than its lease.
    Freeze,
    /// Kills and restarts the broker, or one node of the cluster.
    Broker,
    /// Suspends MongoDB for longer than a lease, or kills one member if there are several. Kills a
    /// SQL server, whose downtime may be shorter or longer than a lease.
    Database,
    /// Closes the webhook's port for a while.
    Webhook,
}

const ALL: [FaultKind; 6] = [
    FaultKind::Kill,
    FaultKind::Stop,
    FaultKind::Freeze,
    FaultKind::Broker,
    FaultKind::Database,
    FaultKind::Webhook,
];

/// A record of an injected fault.
#[derive(Clone, Debug)]
pub struct Fault {
    pub kind: FaultKind,
    /// Indexes of the affected instances or server.
    pub targets: Vec<usize>,
    pub start: DateTime,
    pub end: DateTime,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let duration = self.end.saturating_duration_since(self.start);
        let start = self.start.try_to_rfc3339_string().unwrap();
        let Self { kind, targets, .. } = self;
        write!(f, "{start} for {duration:.1?}: {kind:?} {targets:?}")
    }
}

/// Longer than a lease: three heartbeats, one more for the other instances to notice, and a margin
/// for a busy machine.
const OUTAGE: Duration = Duration::from_secs(5);

impl Fixture {
    /// Injects each kind of fault `times` times.
    pub async fn inject_faults(&mut self, times: usize) -> Vec<Fault> {
        let mut rng = StdRng::seed_from_u64(self.seed);
        let mut kinds = ALL.repeat(times);
        if self.store.engine() == Some(Engine::Sqlite) {
            // There is no server: killing the relay is what interrupts a write to the file.
            kinds.retain(|kind| *kind != FaultKind::Database);
            kinds.extend([FaultKind::Kill].repeat(times));
        }
        kinds.shuffle(&mut rng);
        let mut faults: Vec<Fault> = Vec::new();
        let max_pause_ms = match self.store {
            Store::Mongo { .. } => 2500,
            Store::Sql { .. } => 1500,
        };
        for kind in kinds {
            // The pause is short enough that some faults overlap the recovery from the previous
            // one.
            sleep(Duration::from_millis(rng.random_range(500..max_pause_ms))).await;
            if kind == FaultKind::Database && self.store.engine().is_some() {
                for instance in &self.instances {
                    instance.wait_started().await;
                }
            }
            let previous = faults.iter().filter(|fault| fault.kind == kind);
            let round = previous.count();
            let start = DateTime::now();
            let targets = match kind {
                FaultKind::Kill | FaultKind::Stop => self.restart(kind, &mut rng).await,
                FaultKind::Freeze => self.freeze(&mut rng).await,
                FaultKind::Broker => self.kill_broker(round).await,
                FaultKind::Database => self.disrupt_database(round, &mut rng).await,
                FaultKind::Webhook => self.close_webhook().await,
            };
            let fault = Fault {
                kind,
                targets,
                start,
                end: DateTime::now(),
            };
            println!("{fault}");
            faults.push(fault);
        }
        faults
    }

    /// Briefly takes down one instance if all are identical. Otherwise takes down all but one
    /// partially configured instance, for longer than a lease.
    async fn restart(&mut self, kind: FaultKind, rng: &mut StdRng) -> Vec<usize> {
        let (targets, downtime) = match self.partial.choose(rng) {
            None => {
                let downtime = Duration::from_millis(rng.random_range(0..1000));
                (vec![rng.random_range(0..self.instances.len())], downtime)
            }
            Some(survivor) => {
                let indexes = 0..self.instances.len();
                (indexes.filter(|index| index != survivor).collect(), OUTAGE)
            }
        };
        for &index in &targets {
            match kind {
                FaultKind::Kill => self.instances[index].kill().await,
                _ => self.instances[index].stop().await,
            }
        }
        sleep(downtime).await;
        for &index in &targets {
            self.instances[index].start();
        }
        targets
    }

    async fn freeze(&mut self, rng: &mut StdRng) -> Vec<usize> {
        let index = rng.random_range(0..self.instances.len());
        let instance = &self.instances[index];
        instance.signal(Signal::STOP);
        sleep(OUTAGE).await;
        instance.signal(Signal::CONT);
        vec![index]
    }

    async fn kill_broker(&self, round: usize) -> Vec<usize> {
        let index = round % self.brokers.len();
        self.brokers[index].kill().await;
        self.brokers[index].restart().await;
        vec![index]
    }

    async fn disrupt_database(&self, round: usize, rng: &mut StdRng) -> Vec<usize> {
        let mongodb = match &self.store {
            Store::Mongo { servers, .. } => servers,
            Store::Sql { server, ledger } => {
                let downtime = rng.random_range(Duration::ZERO..OUTAGE);
                ledger.kill_database(server, downtime).await;
                return vec![0];
            }
        };
        let index = round % mongodb.members();
        if mongodb.members() == 1 {
            mongodb.pause(index);
            sleep(OUTAGE).await;
            mongodb.resume(index);
        } else {
            mongodb.kill(index).await;
            sleep(OUTAGE).await;
            mongodb.restart(index).await;
        }
        vec![index]
    }

    async fn close_webhook(&self) -> Vec<usize> {
        self.webhook.server.stop().await;
        sleep(OUTAGE / 2).await;
        self.webhook.server.restart().await;
        vec![0]
    }
}

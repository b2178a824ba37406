//! Fault injection, in a seeded random order.

use std::{fmt, time::Duration};

use bson::{Bson, DateTime};
use rand::{
    Rng, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};
use rustix::process::Signal;
use test_support::{Store, eventually};
use tokio::time::sleep;

use crate::storm::{instance::Instance, run::Run, servers::Database};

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
    /// Suspends the broker, or one node of the cluster, for longer than the sink's timeout.
    BrokerFreeze,
    /// Suspends MongoDB for longer than a lease, or kills one member if there are several. Kills a
    /// SQL server, whose downtime may be shorter or longer than a lease.
    Database,
    /// Promotes PostgreSQL's standby, and lasts until every instance has followed.
    Switchover,
    /// Closes the webhook's port for a while.
    Webhook,
}

/// The faults that can be repeated.
const REPEATABLE: [FaultKind; 6] = [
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
    /// How many timeouts of the broker's sinks it outlasted.
    pub timeouts: usize,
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

/// Every instance must work on the new primary within this time after a switchover.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(30);

impl Run {
    /// Injects each kind of fault `times` times, and one switchover if there is a standby.
    pub async fn inject_faults(&mut self, times: usize) -> Vec<Fault> {
        let mut rng = StdRng::seed_from_u64(self.seed);
        let mut kinds = REPEATABLE.repeat(times);
        if self.fixture.store.is_sqlite() {
            // There is no server: killing the relay is what interrupts a write to the file.
            kinds.retain(|kind| *kind != FaultKind::Database);
            kinds.extend([FaultKind::Kill].repeat(times));
        }
        let (kills, freezes) = self.broker.rounds();
        kinds.extend([FaultKind::Broker].repeat((kills - 1) * times));
        kinds.extend([FaultKind::BrokerFreeze].repeat(freezes * times));
        if self.database.has_standby() {
            kinds.push(FaultKind::Switchover);
        }
        kinds.shuffle(&mut rng);
        let mut faults: Vec<Fault> = Vec::new();
        let max_pause_ms = match self.database {
            Database::Mongo(..) => 2500,
            Database::Sql(..) => 1500,
        };
        for kind in kinds {
            // The pause is short enough that some faults overlap the recovery from the previous
            // one.
            sleep(Duration::from_millis(rng.random_range(500..max_pause_ms))).await;
            self.bystander.assert_unharmed();
            if matches!(kind, FaultKind::Database | FaultKind::Switchover)
                && !self.fixture.store.is_mongo()
            {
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
                FaultKind::Broker => vec![self.broker.kill(round).await],
                FaultKind::BrokerFreeze => vec![self.broker.freeze(round).await],
                FaultKind::Database => {
                    let outage = self.disrupt_database(round, &mut rng);
                    self.bystander.excuse(outage).await
                }
                FaultKind::Switchover => self.switch_over().await,
                FaultKind::Webhook => self.close_webhook().await,
            };
            let end = DateTime::now();
            let timeouts = match kind {
                FaultKind::Broker | FaultKind::BrokerFreeze => {
                    self.broker.timeouts(end.saturating_duration_since(start))
                }
                _ => 0,
            };
            let fault = Fault {
                kind,
                targets,
                start,
                end,
                timeouts,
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

    async fn disrupt_database(&self, round: usize, rng: &mut StdRng) -> Vec<usize> {
        let mongodb = match &self.database {
            Database::Mongo(servers, _) => servers,
            Database::Sql(topology, ledger) => {
                let downtime = rng.random_range(Duration::ZERO..OUTAGE);
                ledger.kill_database(topology.primary(), downtime).await;
                topology.wait_for_pooler(&self.bystander.urls).await;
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

    /// Checks each instance at once, because later faults restart them, and a single instance on
    /// the new primary would deliver everything.
    async fn switch_over(&mut self) -> Vec<usize> {
        let Database::Sql(topology, ledger) = &mut self.database else {
            panic!("a switchover needs a SQL store");
        };
        self.bystander.excuse(topology.switch_over()).await;
        tokio::join!(
            wait_for_heartbeats(&self.fixture.store, &self.instances),
            topology.wait_until_abandoned(&ledger.database, SWITCHOVER_TIMEOUT),
        );
        vec![0]
    }

    async fn close_webhook(&self) -> Vec<usize> {
        self.fixture.hook.stop().await;
        sleep(OUTAGE / 2).await;
        self.fixture.hook.restart().await;
        vec![0]
    }
}

/// Waits until each of `instances` has written a new heartbeat to `store`.
async fn wait_for_heartbeats(store: &Store, instances: &[Instance]) {
    let since = DateTime::now();
    let description = "every instance works on the new primary";
    eventually(SWITCHOVER_TIMEOUT, description, async || {
        let groups = store.groups().await;
        let members = groups
            .iter()
            .flat_map(|it| it.get_array("members").unwrap());
        let members = members.filter_map(Bson::as_document);
        let live = members.filter(|it| it.get_datetime("heartbeatAt").is_ok_and(|at| *at > since));
        let ids = Vec::from_iter(live.map(|member| member.get_str("id").unwrap()));
        let is_live = |instance: &Instance| {
            // A member id has the form `host-pid-nonce`.
            let pid = format!("-{}-", instance.pid());
            ids.iter().any(|id| id.contains(&pid))
        };
        match instances.iter().find(|instance| !is_live(instance)) {
            Some(instance) => Err(format!("no heartbeat from {}", instance.name)),
            None => Ok(()),
        }
    })
    .await;
}

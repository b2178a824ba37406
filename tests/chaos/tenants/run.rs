//! Executes a schedule. Each step waits for evidence that its fault has taken effect.

use std::{rc::Rc, time::Instant};

use bson::doc;
use futures::{StreamExt, stream};
use rand::{Rng, SeedableRng, rngs::StdRng};
use rustix::process::Signal;
use test_support::{Fixture, TIMEOUT, eventually};

use super::{
    consumer::Consumer,
    databases::{Backup, Databases, PERMANENT},
    instance::Instance,
    oracle::{self, Origin, Sink},
    records::Records,
    schedule::{self, Step},
    workload::{KEYS, Tenant, Workload},
};

const PERMANENT_TENANTS: usize = 200;

/// The number of tenants that may be dropped, at any one time.
const TRIAL_TENANTS: usize = 4;

/// The number of events that give one tenant a backlog.
const BURST: usize = 12;

/// The default. With a shorter one, sweeps and idle polls saturate an unoptimized sidecar.
const INTERVAL_MS: u64 = 5000;
const HEARTBEAT_MS: u64 = 1500;

struct Run<'a> {
    workload: &'a Workload,
    instances: [Instance; 2],
    churn: Churn<'a>,
    /// The tenant that is backed up and restored.
    restored: Rc<Tenant>,
    snapshot: Option<Snapshot>,
}

/// A backup, and what it contains.
struct Snapshot {
    backup: Backup,
    counters: [i64; KEYS],
    rows: u64,
    unfinished: Vec<Origin>,
}

/// Creates and drops the trial tenants.
struct Churn<'a> {
    workload: &'a Workload,
    rng: StdRng,
    trials: Vec<Rc<Tenant>>,
    dropped: Vec<Rc<Tenant>>,
}

pub async fn execute(home: Fixture, records: Records, seed: u64) {
    let started = Instant::now();
    let mut rng = StdRng::seed_from_u64(seed);
    let steps = schedule::random(&mut rng);

    let databases = Databases::new(home.with_timers(INTERVAL_MS, HEARTBEAT_MS)).await;
    let workload = Workload::new(databases, Consumer::start(records, seed).await);
    let mut run = Run::start(&workload, rng).await;

    let storm = async {
        for step in steps {
            run.wait_for_flow().await;
            println!("{:.1?}: {step:?}", started.elapsed());
            run.perform(step).await;
        }
        run.wait_for_flow().await;
        workload.is_stopping.set(true);
    };
    tokio::join!(storm, workload.write_randomly(seed));

    println!("{:.1?}: draining", started.elapsed());
    workload.wait_drained().await;
    println!("{:.1?}: drained", started.elapsed());
    run.check_records(seed).await;
    run.churn.assert_none_returned().await;
    run.check_instances().await;
}

impl<'a> Run<'a> {
    /// Every tenant has events before the first sidecar starts.
    async fn start(workload: &'a Workload, rng: StdRng) -> Self {
        stream::iter(0..PERMANENT_TENANTS)
            .for_each_concurrent(4, async |index| {
                workload.create_tenant(format!("{PERMANENT}{index}")).await;
            })
            .await;
        let restored = workload.create_tenant("restored".to_owned()).await;

        let mut churn = Churn {
            workload,
            rng,
            trials: Vec::new(),
            dropped: Vec::new(),
        };
        for _ in 0..TRIAL_TENANTS {
            churn.create().await;
        }

        let instances = [0, 1].map(|index| {
            let mut fixture = workload.databases.home.clone();
            fixture.config = workload.consumer.sink_config(Sink::Original, index);
            Instance::start(fixture)
        });
        Self {
            workload,
            instances,
            churn,
            restored,
            snapshot: None,
        }
    }

    /// Waits until both instances deliver, so that the next step hits a deployment at work.
    async fn wait_for_flow(&self) {
        let consumer = &self.workload.consumer;
        let targets = [0, 1].map(|index| (index, consumer.deliveries_from(index) + 10));
        let is_reached = |(index, target)| consumer.deliveries_from(index) >= target;
        self.workload
            .wait_until("both instances deliver", || {
                targets.into_iter().all(is_reached)
            })
            .await;
    }

    async fn perform(&mut self, step: Step) {
        let workload = self.workload;
        // It starts when it is awaited, and so during an outage.
        let churn = self.churn.turn_over();

        match step {
            Step::Kill(index) => {
                let instance = &mut self.instances[index];
                let held = hold_event(workload, index).await;
                instance.kill().await;
                tokio::join!(churn, async {
                    wait_takeover(workload, index, &held).await;
                    instance.restart();
                });
            }
            Step::Freeze(index) => {
                let sidecar = &self.instances[index].sidecar;
                let held = hold_event(workload, index).await;
                sidecar.signal(Signal::STOP);
                tokio::join!(churn, async {
                    wait_takeover(workload, index, &held).await;
                    sidecar.signal(Signal::CONT);
                });
            }
            Step::Deploy(index) => {
                tokio::join!(churn, deploy(workload, &mut self.instances[index], index));
            }
            Step::BackUp => {
                let ((), snapshot) = tokio::join!(churn, back_up(workload, &self.restored));
                self.snapshot = Some(snapshot);
            }
            Step::Restore => {
                let snapshot = self.snapshot.take().expect("an earlier backup");
                tokio::join!(churn, restore(workload, &self.restored, snapshot));
            }
        }
    }

    async fn check_records(&self, seed: u64) {
        let consumer = &self.workload.consumer;
        let records = consumer.records().await;
        let events = self.workload.events.borrow();
        println!(
            "{} events, {} records, {} duplicates skipped, {} random failures",
            events.len(),
            records.len(),
            consumer.duplicates(),
            consumer.random_failures(),
        );

        let violations = oracle::check(&events, &records);
        let examples = &violations[..violations.len().min(10)];
        assert!(
            violations.is_empty(),
            "{} violations with SEED={seed}: {examples:#?}",
            violations.len()
        );
        assert!(consumer.random_failures() > 0);
    }

    /// Asserts that the instances have forgotten the dropped tenants, have given the recreated ones
    /// a retention, and have never panicked.
    async fn check_instances(&self) {
        let count = self.workload.tenants.borrow().len();
        let expected = f64::from(u32::try_from(count).expect("a few hundred tenants"));
        eventually(TIMEOUT, &format!("{count} tenants are left"), async || {
            let [first, second] = &self.instances;
            let found = first.tenants().await + second.tenants().await;
            let is_expected = found.total_cmp(&expected).is_eq();
            is_expected.then_some(()).ok_or(format!("found {found}"))
        })
        .await;

        for instance in &self.instances {
            let panics = instance.logs("panicked");
            assert!(panics.is_empty(), "{panics:#?}");

            let mut unadopted = instance.logs("finished rows but no manifest");
            unadopted.retain(|line| line.contains("-trial"));
            assert!(unadopted.is_empty(), "{unadopted:#?}");
        }
    }
}

/// Returns an event that the consumer has handled, and whose acknowledgement `instance` awaits.
async fn hold_event(workload: &Workload, instance: usize) -> Origin {
    let consumer = &workload.consumer;
    consumer.hold_next(instance);
    workload
        .wait_until("an event is in flight", || consumer.held_event().is_some())
        .await;
    consumer.held_event().expect("the event that was just held")
}

/// Waits until the other instance repeats the event that was `held` when `instance` failed.
async fn wait_takeover(workload: &Workload, instance: usize, held: &Origin) {
    let consumer = &workload.consumer;
    let other = 1 - instance;
    let is_repeated = || consumer.senders(Sink::Original, held).contains(&other);
    workload
        .wait_until(&format!("instance {other} repeats {held}"), is_repeated)
        .await;
    consumer.release();
}

async fn deploy(workload: &Workload, instance: &mut Instance, index: usize) {
    instance.stop().await;
    instance.fixture.config += &workload.consumer.sink_config(Sink::Added, index);
    instance.restart();

    instance.wait_added_sink().await;
    workload
        .active_sinks
        .replace(vec![Sink::Original, Sink::Added]);
}

async fn back_up(workload: &Workload, tenant: &Tenant) -> Snapshot {
    let mut writer = tenant.writer.lock().await;
    workload.consumer.refuse(Some(&tenant.name));
    let unfinished = workload.write(tenant, &mut writer, BURST).await;
    let backup = workload.databases.back_up(&tenant.suffix).await;

    assert!(tenant.outbox.unpublished().await >= BURST as u64);
    workload.consumer.refuse(None);
    Snapshot {
        backup,
        counters: writer.counters,
        rows: count_rows(tenant).await,
        unfinished,
    }
}

/// Rolls back events that both sinks have got, and others that are on their way.
async fn restore(workload: &Workload, tenant: &Tenant, snapshot: Snapshot) {
    let consumer = &workload.consumer;
    let mut writer = tenant.writer.lock().await;
    let delivered = workload.write(tenant, &mut writer, KEYS).await;
    wait_handled(workload, &delivered).await;

    let deliveries = |event| consumer.senders(Sink::Original, event).len();
    let before: Vec<_> = snapshot.unfinished.iter().map(deliveries).collect();
    workload.write(tenant, &mut writer, BURST).await;
    workload.excuse_backlog(tenant);
    let databases = &workload.databases;
    databases.restore(&tenant.suffix, snapshot.backup).await;
    writer.counters = snapshot.counters;
    assert_eq!(count_rows(tenant).await, snapshot.rows);

    // These reuse the sequence numbers, and on PostgreSQL the row ids, of the erased events.
    let later = workload.write(tenant, &mut writer, BURST).await;
    drop(writer);
    wait_handled(workload, &later).await;

    for (event, before) in snapshot.unfinished.iter().zip(before) {
        assert!(deliveries(event) > before, "{event} was not sent again");
    }
}

/// Waits until both sinks have got `events`.
async fn wait_handled(workload: &Workload, events: &[Origin]) {
    for sink in [Sink::Original, Sink::Added] {
        let is_handled = |event| workload.consumer.has_handled(sink, event);
        let description = format!("{sink:?} gets {events:?}");
        workload
            .wait_until(&description, || events.iter().all(is_handled))
            .await;
    }
}

/// Waits until a relay has built the indexes of a MongoDB tenant. Building one would create a
/// dropped database again.
async fn wait_set_up(tenant: &Tenant) {
    if !tenant.outbox.store.is_mongo() {
        return;
    }

    eventually(TIMEOUT, "the tenant has a TTL index", async || {
        let names = tenant.outbox.collection().list_index_names().await.unwrap();
        names.iter().any(|name| name == "toa_outbox_ttl")
    })
    .await;
}

async fn count_rows(tenant: &Tenant) -> u64 {
    let Fixture { store, outbox, .. } = &tenant.outbox;
    store.count(outbox, doc! {}, "true").await
}

impl Churn<'_> {
    async fn create(&mut self) {
        let suffix = format!("trial{}", self.trials.len() + self.dropped.len());
        self.trials.push(self.workload.create_tenant(suffix).await);
    }

    /// Recreates one tenant, creates another, and drops one in the middle of its backlog.
    async fn turn_over(&mut self) {
        let workload = self.workload;
        let recreated = self.rng.random_range(0..self.trials.len());
        workload.recreate_tenant(&self.trials[recreated]).await;
        self.create().await;

        let dropped = self.rng.random_range(0..self.trials.len());
        let dropped = self.trials.remove(dropped);
        let mut writer = dropped.writer.lock().await;
        let burst = workload.write(&dropped, &mut writer, BURST).await;
        drop(writer);

        let has_begun = || workload.consumer.has_handled(Sink::Original, &burst[0]);
        workload
            .wait_until(&format!("{} is delivered", burst[0]), has_begun)
            .await;
        wait_set_up(&dropped).await;
        workload.drop_tenant(&dropped).await;
        self.dropped.push(dropped);
    }

    /// On MongoDB, any write of a relay would create a dropped database again.
    async fn assert_none_returned(&self) {
        for Tenant { name, outbox, .. } in self.dropped.iter().map(Rc::as_ref) {
            if outbox.store.is_mongo() {
                let found = outbox.store.tables().await;
                assert!(found.is_empty(), "{name} was dropped, but has {found:?}");
            }
        }
    }
}

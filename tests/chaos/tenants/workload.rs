//! The tenants, their writers, and the ledger of what each sink must get.

use std::{
    cell::{Cell, RefCell},
    collections::HashSet,
    rc::Rc,
    time::Duration,
};

use bson::doc;
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use test_support::{EVENT, Fixture, Progress, TIMEOUT, eventually, with};
use tokio::{sync::Mutex, time::sleep};

use super::{
    consumer::Consumer,
    databases::Databases,
    oracle::{Event, Origin, Sink},
};
use crate::key_order::outbox::numbered;

pub const KEYS: usize = 2;

/// The newest tenants get most writes, and stay awake. The others sleep between theirs.
const BUSY_TENANTS: usize = 16;
const BUSY_SHARE: f64 = 0.8;

/// The writers pause at this backlog, so that a slow machine gets fewer events.
const MAX_BACKLOG: usize = 500;

pub struct Workload {
    pub databases: Databases,
    pub consumer: Consumer,
    /// Those that exist, oldest first.
    pub tenants: RefCell<Vec<Rc<Tenant>>>,
    /// In commit order within each tenant.
    pub events: RefCell<Vec<Event>>,
    /// The sinks that must get an event that is written now.
    pub active_sinks: RefCell<Vec<Sink>>,
    pub is_stopping: Cell<bool>,
    /// Indexes into `events`, of which [`backlog`](Self::backlog) removes the settled ones.
    unhandled: RefCell<Vec<usize>>,
}

pub struct Tenant {
    pub suffix: String,
    pub name: String,
    pub outbox: Fixture,
    /// Locked during each change to the database, which fixes the commit order.
    pub writer: Mutex<Writer>,
}

#[derive(Default)]
pub struct Writer {
    /// Outlives the database, because an inbox would rightly skip an id that the tenant reused.
    written: usize,
    /// The last sequence number of each key, as a MongoDB client would store it in the database.
    pub counters: [i64; KEYS],
}

impl Workload {
    pub fn new(databases: Databases, consumer: Consumer) -> Self {
        Self {
            databases,
            consumer,
            tenants: RefCell::default(),
            events: RefCell::default(),
            active_sinks: vec![Sink::Original].into(),
            is_stopping: false.into(),
            unhandled: RefCell::default(),
        }
    }

    /// Creates a tenant that has an event of each key.
    pub async fn create_tenant(&self, suffix: String) -> Rc<Tenant> {
        self.databases.create(&suffix).await;
        let tenant = Rc::new(Tenant {
            name: self.databases.home.tenant_name(&suffix),
            outbox: self.databases.outbox(&suffix),
            writer: Mutex::default(),
            suffix,
        });

        self.write(&tenant, &mut *tenant.writer.lock().await, KEYS)
            .await;
        self.tenants.borrow_mut().push(tenant.clone());
        tenant
    }

    pub async fn drop_tenant(&self, tenant: &Tenant) {
        let _writer = tenant.writer.lock().await;
        self.tenants
            .borrow_mut()
            .retain(|other| other.name != tenant.name);

        self.excuse_backlog(tenant);
        self.databases.remove(&tenant.suffix).await;
    }

    /// Drops a tenant and creates it again at once, before a relay can have noticed.
    pub async fn recreate_tenant(&self, tenant: &Tenant) {
        let mut writer = tenant.writer.lock().await;
        self.excuse_backlog(tenant);
        self.databases.remove(&tenant.suffix).await;

        self.databases.create(&tenant.suffix).await;
        writer.counters = [0; KEYS];
        self.write(tenant, &mut writer, 3 * KEYS).await;
    }

    /// Commits `count` events, whose keys alternate.
    pub async fn write(&self, tenant: &Tenant, writer: &mut Writer, count: usize) -> Vec<Origin> {
        let mut rows = Vec::new();
        let mut events = Vec::new();
        for number in writer.written..writer.written + count {
            let id = format!("paid-{number}");
            let key = format!("order-{}", number % KEYS);
            let seq = &mut writer.counters[number % KEYS];
            *seq += 1;

            let payload = doc! { "tenant": &tenant.name, "id": &id };
            rows.push(with(
                numbered(&key, *seq, EVENT, payload),
                doc! { "_id": &id },
            ));
            events.push(Event {
                origin: Origin {
                    tenant: tenant.name.clone(),
                    id,
                },
                key,
                owed_to: self.active_sinks.borrow().clone(),
            });
        }
        writer.written += count;
        tenant.outbox.insert_all(rows).await;

        let origins = events.iter().map(|event| event.origin.clone()).collect();
        let mut ledger = self.events.borrow_mut();
        self.unhandled
            .borrow_mut()
            .extend(ledger.len()..ledger.len() + count);
        ledger.extend(events);
        origins
    }

    /// Writes to random tenants until [`is_stopping`](Self::is_stopping).
    pub async fn write_randomly(&self, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed);
        while !self.is_stopping.get() {
            sleep(Duration::from_millis(rng.random_range(50..300))).await;
            if self.backlog().len() >= MAX_BACKLOG {
                continue;
            }

            let tenant = self.choose_tenant(&mut rng);
            // Waiting for the lock could end in a write to a dropped tenant.
            if let Ok(mut writer) = tenant.writer.try_lock() {
                self.write(&tenant, &mut writer, rng.random_range(1..=4))
                    .await;
            }
        }
    }

    fn choose_tenant(&self, rng: &mut StdRng) -> Rc<Tenant> {
        let tenants = self.tenants.borrow();
        let first = if rng.random_bool(BUSY_SHARE) {
            tenants.len() - BUSY_TENANTS
        } else {
            0
        };
        tenants[first..].choose(rng).expect("a tenant").clone()
    }

    /// Call this before the rows of `tenant` are erased. Of each key, it excuses only the events
    /// after the last handled one, so that an earlier gap still counts as a loss.
    pub fn excuse_backlog(&self, tenant: &Tenant) {
        let mut events = self.events.borrow_mut();
        let mut reached = HashSet::new();
        for event in events.iter_mut().rev() {
            if event.origin.tenant != tenant.name {
                continue;
            }

            event.owed_to.retain(|&sink| {
                if self.consumer.has_handled(sink, &event.origin) {
                    reached.insert((sink, event.key.clone()));
                }
                reached.contains(&(sink, event.key.clone()))
            });
        }
    }

    /// Returns the indexes of the events that a sink must still get.
    fn backlog(&self) -> Vec<usize> {
        let events = self.events.borrow();
        let mut unhandled = self.unhandled.borrow_mut();
        unhandled.retain(|&index| !self.is_handled(&events[index]));
        unhandled.clone()
    }

    fn is_handled(&self, event: &Event) -> bool {
        let mut sinks = event.owed_to.iter();
        sinks.all(|&sink| self.consumer.has_handled(sink, &event.origin))
    }

    /// Waits until `is_met`. The timeout restarts whenever an event that was already committed is
    /// handled, because what the caller waits for may be queued behind those.
    pub async fn wait_until(&self, description: &str, is_met: impl Fn() -> bool) {
        let committed = self.events.borrow().len();
        eventually(TIMEOUT, description, async || {
            let mut older = self.backlog();
            older.retain(|&index| index < committed);

            let events = self.events.borrow();
            let examples = older.iter().take(10).map(|&index| &events[index].origin);
            let examples: Vec<_> = examples.map(Origin::to_string).collect();
            Progress {
                remaining: if is_met() { 0 } else { older.len() as u64 + 1 },
                observed: format!("{} older events wait, such as {examples:?}", older.len()),
            }
        })
        .await;
    }

    /// Waits until no tenant has an outstanding row. The writers must have stopped.
    pub async fn wait_drained(&self) {
        let mut tenants = self.tenants.borrow().clone();
        eventually(TIMEOUT, "every tenant is drained", async || {
            let mut remaining = 0;
            let mut undrained = Vec::new();
            for tenant in &tenants {
                let rows = tenant.outbox.unpublished().await;
                remaining += rows;
                undrained.extend((rows > 0).then(|| tenant.clone()));
            }
            tenants = undrained;

            let names: Vec<_> = tenants.iter().map(|tenant| &tenant.name).collect();
            Progress {
                remaining,
                observed: format!("{remaining} rows wait in {names:?}"),
            }
        })
        .await;
    }
}

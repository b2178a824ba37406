//! The two sides of the comparison: a home with its tenants, and a single database.

use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use rustix::process::{Resource, getrlimit};
use test_support::{eventually, features::health::metric, http_get, ports};

use super::traffic::{Writer, commit_all, receive};
use crate::{
    TIMEOUT,
    broker::{Queue, Subscription},
    sidecar::{Launch, Sidecar},
    store::{Db, TenantStore},
    workload::Event,
};

/// How many tenants are created at once.
const CONCURRENCY: usize = 4;

/// The files that a server needs besides those of the tenants, including its connections.
const SPARE_FILES: usize = 1000;

/// A private server with outboxes, and how to start the sidecar that serves them.
pub struct Deployment<S: TenantStore> {
    /// Sorted by tenant, which is the order of a sweep. A single database has one.
    pub writers: Vec<Writer<S::Db<Queue>>>,
    pub store: S,
    launch: Launch,
    /// Where the sidecar serves its probes and metrics.
    address: String,
}

/// The time from the start of the process.
pub struct Startup {
    /// Until `/readyz` succeeds.
    pub ready: Duration,
    /// Until an event arrives that waited in the last outbox, so the first sweep is about to end.
    pub swept: Duration,
}

impl<S: TenantStore> Deployment<S> {
    pub async fn single() -> Self {
        let store = S::start().await;
        let launch = Launch::new();
        let db = store.create_db(&launch).await;
        Self::new(store, launch, vec![Writer { db, tenant: None }])
    }

    pub async fn with_tenants(count: usize) -> Self {
        let files = count * S::FILES_PER_TENANT + SPARE_FILES;
        let limit = getrlimit(Resource::Nofile).maximum;
        assert!(
            limit.is_none_or(|limit| limit >= files as u64),
            "{count} tenants need {files} open files; raise `ulimit -Hn`, or lower TENANTS"
        );

        let store = S::start().await;
        let mut launch = Launch::new();
        launch.settings.push(("TENANTS", "tenant_*".into()));
        let home = store.create_home(&launch).await;

        let create = async |number: usize| {
            let name = format!("tenant_{number:06}");
            let mut launch = launch.clone();
            launch.settings.push(("TENANT", name.clone()));
            Writer {
                db: S::create_tenant(&home, &launch, &name).await,
                tenant: Some(name),
            }
        };
        let creations = stream::iter(0..count).map(create);
        let writers = creations.buffered(CONCURRENCY).collect().await;
        Self::new(store, launch, writers)
    }

    fn new(store: S, mut launch: Launch, writers: Vec<Writer<S::Db<Queue>>>) -> Self {
        let address = format!("127.0.0.1:{}", ports::allocate(1));
        launch.settings.push(("LISTEN", address.clone()));
        Self {
            writers,
            store,
            launch,
            address,
        }
    }

    pub fn has_tenants(&self) -> bool {
        self.writers[0].tenant.is_some()
    }

    /// Returns the queue that receives the events of all outboxes.
    pub fn queue(&self) -> &Queue {
        self.writers[0].db.destination()
    }

    /// Returns the last `count` writers, or all if there are fewer.
    pub fn last_writers(&self, count: usize) -> &[Writer<S::Db<Queue>>] {
        &self.writers[self.writers.len().saturating_sub(count)..]
    }

    pub async fn start(&self) -> Sidecar {
        self.launch.start(self.writers[0].db.url()).await
    }

    /// Delivers one event from each outbox, so that no later sidecar is the first to serve it.
    /// Returns how long the sidecar took, and its peak memory in MiB.
    pub async fn deliver_first_events(&self) -> (Duration, f64) {
        let mut subscription = Subscription::open(self.queue()).await;
        let mut commits = Vec::new();
        for writers in self.writers.chunks(CONCURRENCY) {
            let events = stream::repeat_with(Event::next).take(writers.len());
            commits.extend(commit_all(writers, events).await);
        }

        let start = Instant::now();
        let sidecar = self.start().await;
        receive(&mut subscription, &commits).await;
        let result = (start.elapsed(), sidecar.peak_memory());

        // `init` has asked to wake each tenant, which must not be left to the next sidecar.
        if self.has_tenants() {
            self.wait_asleep().await;
        }
        sidecar.stop().await;
        subscription.close().await;
        result
    }

    /// Starts a sidecar, and waits until it has swept all tenants and they are asleep.
    pub async fn start_idle(&self) -> (Sidecar, Startup) {
        let mut subscription = Subscription::open(self.queue()).await;
        let commit = self.last_writers(1)[0].commit(Event::next()).await;
        let commits = [commit];

        let start = Instant::now();
        let sidecar = self.start().await;
        let ready = async {
            eventually(TIMEOUT, "the sidecar is ready", async || {
                sidecar.assert_running();
                matches!(http_get(&self.address, "/readyz").await, Ok((200, _)))
            })
            .await;
            start.elapsed()
        };
        let swept = async {
            receive(&mut subscription, &commits).await;
            start.elapsed()
        };
        let (ready, swept) = tokio::join!(ready, swept);

        subscription.close().await;
        if self.has_tenants() {
            self.wait_asleep().await;
        }
        (sidecar, Startup { ready, swept })
    }

    async fn wait_asleep(&self) {
        // The gauge lags by up to a second, so it may not show yet that a tenant has woken.
        tokio::time::sleep(Duration::from_secs(2)).await;
        eventually(TIMEOUT, "all tenants are asleep", async || {
            let asleep = self.gauge(r#"toa_outbox_tenants{state="asleep"}"#).await;
            asleep as usize == self.writers.len()
        })
        .await;
    }

    /// Returns the running sidecar's value of `series`, or NaN if it has none.
    pub async fn gauge(&self, series: &str) -> f64 {
        let response = http_get(&self.address, "/metrics").await;
        let (_, metrics) = response.expect("the sidecar serves metrics");
        metric(&metrics, series).unwrap_or(f64::NAN)
    }
}

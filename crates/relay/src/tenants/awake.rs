//! The task of a tenant that is awake. It runs the tenant's relay until that has nothing to do.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use toa_outbox_core::{
    error::{Error, Result},
    model::sink::IssueScope,
    operations::Operation,
    routing::{component::Component, tenant::Tenant},
    store::{DatabaseRef, RelayRole},
    util::clock::ticker,
};
use tokio::time::{Instant, sleep};

use super::{Tenants, restore, roster::Signals, survey::Survey, sweep};
use crate::{
    pipeline::outbox_state::TENANT_UPKEEP_INTERVALS,
    registry::{Registry, cache::RegistryCache},
    relay::{
        Relay,
        attach::{Attacher, discovery::Discovery},
    },
};

/// The number of poll intervals that a tenant stays awake after an insert. Staying costs the
/// database about as much as waking again, and the insert's transaction has had time to commit.
const LINGER_INTERVALS: u32 = 6;

/// The least number of poll intervals that it stays awake, so that each of its tasks gets a turn.
const MIN_INTERVALS: u32 = 2;

/// The longest that a new tenant waits for the remainder of a copy.
const MAX_QUIET_PERIOD: Duration = Duration::from_millis(2500);

pub(super) async fn run(tenants: Arc<Tenants>, tenant: Tenant, signals: Arc<Signals>) {
    tracing::debug!(%tenant, "tenant is awake");
    let awake = Awake {
        database: tenants.directory.open(&tenant),
        tenants: &tenants,
        tenant: &tenant,
        signals: &signals,
    };

    let failure = awake.serve().await.err().map(|error| error.to_string());
    let delay = match failure {
        Some(_) => tenants.home.settings.interval,
        None => Duration::ZERO,
    };
    tracing::debug!(%tenant, failure, "tenant is asleep");
    tenants.roster.put_to_sleep(&tenant, failure, delay);
}

struct Awake<'a> {
    tenants: &'a Tenants,
    tenant: &'a Tenant,
    database: DatabaseRef,
    signals: &'a Signals,
}

/// A running relay, and what attaches its outboxes.
struct Running {
    relay: Arc<Relay>,
    attacher: Attacher,
    discovery: Discovery,
    /// Keeps the outboxes that could not be attached in the reports.
    failures: Vec<Operation>,
}

impl Awake<'_> {
    async fn serve(&self) -> Result<()> {
        let stop = &self.signals.stop;
        let Some(attacher) = stop.run_until_cancelled(self.claim()).await.transpose()? else {
            return Ok(());
        };

        let home = &self.tenants.home;
        let relay = Arc::new(home.start_tenant(self.tenant, &attacher, stop.child_token()));
        self.signals.relay.get_or_init(|| Arc::downgrade(&relay));
        let mut running = Running {
            relay: relay.clone(),
            attacher,
            discovery: Discovery::default(),
            failures: Vec::new(),
        };

        let result = tokio::select! {
            result = self.follow(&mut running) => result,
            () = relay.wait_crashed() => Err(self.error("its relay has crashed; see the log")),
            () = stop.cancelled() => Ok(()),
        };
        relay.shutdown().await;
        result
    }

    /// Fails unless this home may serve the tenant. Records that it does.
    async fn claim(&self) -> Result<Attacher> {
        let home = &self.tenants.home;
        let registry = Registry::of_tenant(&self.database, &home.registry);
        let cache = match RegistryCache::open(registry.clone()).await {
            Err(error) if error.is_missing_table() => {
                self.database.claim(&home.settings).await?;
                RegistryCache::open(registry.clone()).await?
            }
            result => result?,
        };

        // The rows of a copy may arrive just before the records that show it to be one.
        let quiet_period = MAX_QUIET_PERIOD.min(home.settings.interval / 2);
        if !cache.snapshot().has_outboxes() {
            sleep(quiet_period).await;
            cache.refresh().await?;
        }
        registry.check_unserved().await?;

        let snapshot = cache.snapshot();
        snapshot.check_adoption()?;
        if !snapshot.has_joined_home() {
            let is_quiet = self.tenants.roster.is_quiet(self.tenant, quiet_period);
            restore::check_finished(&registry, &snapshot, is_quiet).await?;
        }
        if snapshot.has_moved() {
            registry.accept_finished_copy(&snapshot).await?;
        }

        let role = RelayRole::Discovering;
        Ok(Attacher::new(&home.settings, role, cache, home.workers()))
    }

    fn error(&self, problem: &str) -> Error {
        Error::unsupported(self.tenant.as_str(), problem)
    }

    /// Passes the news on to the relay. Returns once the tenant can sleep, or has another owner.
    async fn follow(&self, running: &mut Running) -> Result<()> {
        let home = &self.tenants.home;
        let interval = home.settings.interval;
        let mut tick = ticker(interval);
        let mut awake_until = Instant::now() + interval * MIN_INTERVALS;
        // A relay of this database alone may have started together with this one.
        let mut recheck_at = Instant::now() + interval / 2;
        // The outboxes that have had an insert in this interval, but are not attached.
        let mut unattached = BTreeSet::new();

        loop {
            let needs_discovery = tokio::select! {
                news = self.signals.next() => {
                    let mut is_outdated = news.is_outdated;
                    if is_outdated {
                        running.relay.wake_pumps();
                    }
                    for table in news.inserts {
                        awake_until = Instant::now() + interval * LINGER_INTERVALS;
                        is_outdated |= !running.relay.poll_hinted(&table) && unattached.insert(table);
                    }
                    is_outdated
                }
                _ = tick.tick() => {
                    if !home.lanes.owns(self.tenant.lane()) || running.relay.has_lost_manifest() {
                        return Ok(());
                    }
                    if Instant::now() >= recheck_at {
                        running.relay.registry().check_unserved().await?;
                        recheck_at = Instant::now() + interval * TENANT_UPKEEP_INTERVALS;
                    }
                    if Instant::now() >= awake_until && !self.has_work(&running.relay).await {
                        return Ok(());
                    }

                    // The first row of an outbox may have been committed since its hint.
                    let mut hinted = std::mem::take(&mut unattached).into_iter();
                    hinted.any(|table| !running.relay.poll_hinted(&table))
                        || !running.failures.is_empty()
                }
            };

            if needs_discovery {
                self.discover(running).await?;
            }
        }
    }

    /// Returns `true` if the next sweep would wake the tenant again.
    async fn has_work(&self, relay: &Relay) -> bool {
        let limits = sweep::limits(relay.settings(), 1);
        let snapshot = relay.registry_cache().snapshot();
        let survey = Survey::take(relay.registry(), &snapshot, limits).await;
        survey.map_or(true, |survey| survey.needs_relay)
    }

    /// Attaches the outboxes that are new. Fails if that leaves the relay with failures alone.
    async fn discover(&self, running: &mut Running) -> Result<()> {
        let Running {
            relay,
            attacher,
            discovery,
            ..
        } = running;
        let routes = |component: &Component| {
            let mut routes = (self.tenants.router)(component)?;
            routes.set_tenant(self.tenant);
            Ok(routes)
        };

        let found = discovery.find(attacher).await?;
        // A database without an outbox may be one that was just dropped, which a write would undo.
        if found.has_outboxes() {
            let snapshot = relay.registry_cache().snapshot();
            relay.registry().link_home(&snapshot).await?;
        }
        let (outboxes, failures) = discovery.prepare(attacher, found, routes).await;
        relay.attach(outboxes);

        if let Some(failure) = failures.first().filter(|_| relay.outbox_count() == 0) {
            return Err(self.error(&failure.cause));
        }
        self.tenants.roster.clear_failure(self.tenant);

        let operations = relay.operations();
        let reported = failures.into_iter().map(|failure| {
            let scope = failure.scope.unwrap_or(IssueScope::Unattached(None));
            operations.add_failure(failure.cause, scope, None)
        });
        running.failures = reported.collect();
        Ok(())
    }
}

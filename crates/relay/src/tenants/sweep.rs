//! [Sweeps](SweepKind) every tenant of this instance periodically, and wakes those that need it.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{StreamExt, future::join, stream};
use toa_outbox_core::{
    error::{Error, Result},
    model::{row::Date, sink::Order, transition::SkipCause},
    routing::tenant::Tenant,
    settings::Settings,
    store::StoreOptions,
    util::{clock::millis, lock::lock},
};
use tokio::time::{Instant, sleep, timeout};

use super::{
    Tenants,
    roster::{State, SweepKind, Wake},
    survey::{Survey, SurveyLimits},
};
use crate::{
    health::sink::MAX_COUNT, pipeline::driver::Unrouted, registry::Registry,
    upkeep::cleanup::prune_dead,
};

/// The number of poll intervals between two sweeps of a tenant.
const SWEEP_INTERVALS: u32 = 12;

/// How often to look for tenants whose sweep is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

const CONCURRENCY: usize = 4;

/// How long a locked tenant may delay the sweep of the others.
const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn period(settings: &Settings) -> Duration {
    settings.interval * SWEEP_INTERVALS
}

/// Returns the limits of a survey that no scheduled row can slip past, even if one sweep is late.
pub(super) fn limits(settings: &Settings, max_count: u64) -> SurveyLimits {
    SurveyLimits {
        horizon: period(settings) * 2,
        max_count,
    }
}

pub(super) async fn run(tenants: &Arc<Tenants>) {
    let sweep = Sweep {
        tenants,
        probed_at: Mutex::default(),
    };
    // Counting a backlog is slow, and must not delay the tenants whose rows nothing else finds.
    join(sweep.repeat(State::Asleep), sweep.repeat(State::Awake)).await;
}

struct Sweep<'a> {
    tenants: &'a Arc<Tenants>,
    /// When a tenant was last woken to probe each partition of each sink.
    probed_at: Mutex<HashMap<(String, String), Instant>>,
}

impl Sweep<'_> {
    /// Sweeps each tenant in `state` whenever it is due.
    async fn repeat(&self, state: State) {
        let Tenants { home, roster, .. } = &**self.tenants;
        loop {
            // Without hints, the sweep is all that finds new rows.
            let max_age = if self.tenants.watching.is_failing() {
                home.settings.interval
            } else {
                Duration::MAX
            };

            stream::iter(roster.take_due(state, &home.lanes.list(), max_age))
                .for_each_concurrent(CONCURRENCY, |(tenant, kind)| self.visit(tenant, kind))
                .await;
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn visit(&self, tenant: Tenant, kind: SweepKind) {
        // Without hints, only a survey finds a new outbox. It also reports a failed check.
        if let SweepKind::Fast(tables) = kind
            && !self.tenants.watching.is_failing()
            && let Ok(Ok(false)) = timeout(TIMEOUT, self.may_have_work(&tenant, &tables)).await
        {
            return self.tenants.roster.record_fast_sweep(&tenant);
        }

        let timed_out = |_| Err(Error::store("sweeping", tenant.as_str(), "timed out"));
        let result = timeout(TIMEOUT, self.survey(&tenant)).await;
        let result = result.unwrap_or_else(timed_out);

        // One unreadable outbox fails the survey, and must not hold up the tenant's others.
        let must_wake = result.as_ref().map_or(true, |survey| {
            survey.needs_relay || self.needs_probe(survey)
        });
        let survey = result.map_err(|error| error.to_string());
        self.tenants.roster.record_sweep(&tenant, survey);
        if must_wake {
            self.tenants.wake(&tenant, Wake::Sweep);
        }
    }

    async fn may_have_work(&self, tenant: &Tenant, tables: &[String]) -> Result<bool> {
        let home = &self.tenants.home;
        let database = self.tenants.directory.open(tenant);
        let horizon = limits(&home.settings, MAX_COUNT).horizon;
        let until = home.registry.now().saturating_add(millis(horizon));

        for table in tables {
            let store = database.store(table, StoreOptions::default());
            if store.may_have_work(until).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Also deletes the expired dead letters, which is too little work to wake the tenant for.
    async fn survey(&self, tenant: &Tenant) -> Result<Survey> {
        let home = &self.tenants.home;
        let database = self.tenants.directory.open(tenant);
        let registry = Registry::of_tenant(&database, &home.registry);
        let snapshot = registry.load_new().await?;
        registry.check_handed_over(&snapshot).await?;
        snapshot.check_adoption()?;
        let survey = Survey::take(&registry, &snapshot, limits(&home.settings, MAX_COUNT)).await?;

        for outbox in &survey.outboxes {
            for worker in home.workers() {
                let has_dead = outbox
                    .sinks
                    .iter()
                    .any(|sink| sink.dead > 0 && sink.name == *worker.name);
                if has_dead && let Some(retention) = worker.options.retry.retention() {
                    let store = database.store(&outbox.table, StoreOptions::default());
                    let cutoff = Date(snapshot.now().saturating_sub(millis(retention)));
                    prune_dead(&store, &worker.name, cutoff, SkipCause::Expired).await?;
                }
            }
        }
        Ok(survey)
    }

    /// Returns `true` if the tenant must wake for its messages that wait for a consumer.
    ///
    /// Partitions are shared, so one tenant per period probes each. Once that has found a consumer,
    /// all do.
    fn needs_probe(&self, survey: &Survey) -> bool {
        let home = &self.tenants.home;
        let mut probed_at = lock(&self.probed_at);
        probed_at.retain(|_, at| at.elapsed() < period(&home.settings));

        let mut needs_probe = false;
        for sink in survey.outboxes.iter().flat_map(|outbox| &outbox.sinks) {
            let Some(worker) = home.workers().iter().find(|it| *it.name == sink.name) else {
                continue;
            };
            let driver = &worker.driver;

            for partition in &sink.waiting {
                let rule = driver.unrouted(partition);
                if rule == Unrouted::Skip || driver.is_forgotten(partition) {
                    needs_probe = true;
                } else if worker.options.order == Order::None {
                    let key = (sink.name.clone(), partition.clone());
                    let is_first = !probed_at.contains_key(&key);
                    probed_at.entry(key).or_insert_with(Instant::now);
                    needs_probe |= is_first || driver.has_had_consumer(partition);
                }
            }
        }
        needs_probe
    }
}

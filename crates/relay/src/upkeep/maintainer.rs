//! Refreshes the registry, applies its pauses, keeps this instance's sinks registered, and cleans
//! up after removals.
//!
//! The registry also records *consumers*: the partitions that have ever had a recipient.
//!
//! See the [glossary](toa_outbox_core::glossary) for *registry*, *partition* and *operation*.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::future::select_all;
use toa_outbox_core::{
    error::Result,
    model::{row::Date, sink::IssueScope, transition::SkipCause},
    operations::{Operation, Operations},
    settings::Settings,
    util::{
        backoff::retry_delays,
        clock::{millis, ticker},
        lock::lock,
    },
};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::cleanup::{prune_dead, release_route};
use crate::{
    pipeline::{outbox_state::OutboxState, outboxes::Outboxes, worker::Worker},
    registry::{
        ConsumerHistory, PROPAGATION_DELAY, RegistrationRequest, RegistrySnapshot, SinkRecord,
        cache::{RegistryCache, refresh_interval},
    },
};

/// Time allowed for the final registry write at shutdown.
const CLEANUP_TIMEOUT: Duration = Duration::from_millis(500);

/// Time per refresh for removed routes, so that a large backlog cannot delay pauses.
const CLEANUP_BUDGET: Duration = Duration::from_secs(1);

/// The least time between writes of newly found consumers, so that many exchanges share one.
const CONSUMER_WRITE_INTERVAL: Duration = Duration::from_millis(500);

/// Number of poll intervals between deletions of expired dead letters.
const PRUNE_INTERVALS: u32 = 12;

/// The backoff of storing a pause reaches its maximum delay long before this many failures.
const MAX_BACKOFF_STEPS: usize = 10;

pub(crate) struct RegistryMaintainer {
    cache: Arc<RegistryCache>,
    outboxes: Outboxes,
    /// The workers whose drivers follow this registry. They do not follow that of a tenant.
    followers: Arc<[Arc<Worker>]>,
    settings: Settings,
    requests: Arc<Mutex<Vec<RegistrationRequest>>>,
    /// After a failure to store a pause: the number of failures, and when to try again.
    pause_backoff: Option<(usize, Instant)>,
    /// The sinks that were held at the last refresh.
    held: BTreeSet<String>,
    operations: Operations,
    /// Stalls if any step of a refresh hangs.
    progress: Operation,
    refreshes: Operation,
    consumers: Operation,
    /// By outbox.
    cleanups: HashMap<String, Operation>,
    pauses: Operation,
    formats: Operation,
    origins: Operation,
    pruned_at: Instant,
}

impl RegistryMaintainer {
    pub(crate) fn new(
        cache: &Arc<RegistryCache>,
        outboxes: &Outboxes,
        settings: &Settings,
        requests: &Arc<Mutex<Vec<RegistrationRequest>>>,
        operations: &Operations,
    ) -> Self {
        let add = |name: &str, scope| operations.add_for_all(name.into(), scope);
        Self {
            requests: requests.clone(),
            pause_backoff: None,
            held: BTreeSet::new(),
            cache: cache.clone(),
            outboxes: outboxes.clone(),
            followers: match cache.registry.database().tenancy() {
                Some(_) => Arc::default(),
                None => outboxes.workers().clone(),
            },
            settings: settings.clone(),
            operations: operations.clone(),
            progress: operations.add("maintaining the registry".into()),
            refreshes: add("refreshing the registry", IssueScope::Coordination),
            consumers: add("storing consumers", IssueScope::Maintenance(None)),
            cleanups: HashMap::new(),
            formats: operations.add("checking formats".into()),
            origins: operations.add("verifying that the rows belong to this database".into()),
            pauses: add("storing a pause", IssueScope::Coordination),
            pruned_at: Instant::now(),
        }
    }

    /// Refreshes the registry periodically until `stop` is cancelled. In between, stores new
    /// consumers and requested pauses, and passes on the snapshots that other tasks have read.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut tick = ticker(refresh_interval(self.settings.interval));
        let mut snapshots = self.cache.subscribe();
        let mut store_consumers_at = Instant::now();

        while !stop.is_cancelled() {
            tokio::select! {
                () = stop.cancelled() => {}
                _ = tick.tick() => {}
                // Store a new consumer promptly, so that a crash is unlikely to lose it. The
                // interval lets many of them share one write.
                () = self.consumer_found(store_consumers_at) => {
                    store_consumers_at = Instant::now() + CONSUMER_WRITE_INTERVAL;
                    let _ = stop.run_until_cancelled(self.store_consumers()).await;
                    continue;
                }
                () = self.pause_due() => {
                    let _ = stop.run_until_cancelled(self.store_pauses()).await;
                    continue;
                }
                Ok(()) = snapshots.changed() => {
                    let snapshot = snapshots.borrow_and_update().clone();
                    // The registry decides which routes this instance serves.
                    for outbox in self.outboxes.list() {
                        outbox.follow(&snapshot);
                    }
                    continue;
                }
            }

            // Mark the refresh as due now. If it hangs, it becomes overdue, and the health report
            // shows the task as stalled. `set_idle` clears the due time.
            self.progress.expect_within(Duration::ZERO);
            let Some(result) = stop.run_until_cancelled(self.run_once()).await else {
                break;
            };
            self.progress.set_idle();
            self.refreshes.record(result);
        }

        // Best effort: the next delivery records a consumer again.
        let _ = timeout(CLEANUP_TIMEOUT, self.store_consumers()).await;
    }

    /// Waits until `not_before`, and then until a sink has found a new consumer.
    async fn consumer_found(&self, not_before: Instant) {
        sleep_until(not_before).await;
        let workers = self.followers.iter();
        first_of(
            workers
                .map(|worker| worker.driver.consumer_found())
                .collect(),
        )
        .await;
    }

    /// Waits until a sink has requested a pause, and the backoff of a failed write has ended.
    async fn pause_due(&self) {
        let workers = self.followers.iter();
        first_of(
            workers
                .map(|worker| worker.driver.pause_requested())
                .collect(),
        )
        .await;
        if let Some((_, retry_at)) = self.pause_backoff {
            sleep_until(retry_at).await;
        }
    }

    async fn run_once(&mut self) -> Result<()> {
        let snapshot = self.cache.refresh().await?;

        // A hold has ended, and rows that were read before may have been discarded.
        if !self.held.is_subset(&snapshot.held) {
            self.outboxes.forget_reads();
        }
        self.held.clone_from(&snapshot.held);
        update_drivers(&self.followers, &snapshot);

        let outboxes = self.outboxes.list();
        let origins = outboxes
            .iter()
            .try_for_each(|outbox| outbox.check_origin(&snapshot));
        self.origins.record(origins);

        let mut lost = lock(&self.requests).clone();
        lost.retain(|request| snapshot.lacks(request));
        for request in &lost {
            self.cache.registry.register(request, &snapshot).await?;
        }

        self.store_consumers().await;
        self.cache.registry.apply_removals(&snapshot).await?;
        self.clean_up_outboxes(&snapshot).await;
        self.cache.registry.record_homes(&snapshot).await
    }

    /// Removes the deliveries of removed routes and the expired dead letters from each outbox, even
    /// if another one fails. Skips the outboxes whose format is too new for this release.
    async fn clean_up_outboxes(&mut self, snapshot: &RegistrySnapshot) {
        // The outboxes share this budget for removed routes. The next refresh continues the work.
        let deadline = Instant::now() + CLEANUP_BUDGET;
        let is_prune_due = self.pruned_at.elapsed() >= self.settings.interval * PRUNE_INTERVALS;

        for outbox in self.usable_outboxes(snapshot) {
            let table = outbox.table();
            let operation = self
                .cleanups
                .entry(table.to_owned())
                .or_insert_with(|| {
                    let name = format!("cleaning up {}", outbox.name());
                    let scope = IssueScope::Maintenance(Some(table.to_owned()));
                    self.operations.add_for_all(name, scope)
                })
                .clone();

            let result: Result<()> = async {
                for sink in snapshot.sinks_for(table) {
                    self.clean_up(&outbox, sink, deadline).await?;
                }
                // Prune the expired dead letters. After a failure, do not wait for the next period.
                if is_prune_due || operation.is_failing() {
                    self.prune(&outbox).await?;
                }
                Ok(())
            }
            .await;
            operation.record(result);
        }

        if is_prune_due {
            self.pruned_at = Instant::now();
        }
    }

    /// Returns the attached outboxes whose format this release supports, and reports the others.
    fn usable_outboxes(&self, snapshot: &RegistrySnapshot) -> Vec<Arc<OutboxState>> {
        let mut usable = Vec::new();
        let mut error = None;
        for outbox in self.outboxes.list() {
            match snapshot.check_format(outbox.table()) {
                Ok(()) => usable.push(outbox),
                Err(newer) => error = Some(newer),
            }
        }
        self.formats.set_error(error.as_ref());
        usable
    }

    async fn store_consumers(&self) {
        self.consumers.record(self.try_store_consumers().await);
    }

    async fn try_store_consumers(&self) -> Result<()> {
        for worker in self.followers.iter() {
            let unstored = worker.driver.unstored_consumers();
            if unstored != ConsumerHistory::default() {
                self.cache
                    .registry
                    .add_consumers(&worker.name, &unstored)
                    .await?;
                worker.driver.mark_consumers_stored(&unstored);
            }
        }
        Ok(())
    }

    /// Stores the pauses that sinks have requested. They send nothing in the meantime.
    async fn store_pauses(&mut self) {
        let has_failed = self.pauses.record(self.try_store_pauses().await).is_none();
        self.pause_backoff = has_failed.then(|| {
            let failures = self.pause_backoff.map_or(0, |(failures, _)| failures);
            let retry_in = retry_delays()
                .nth(failures.min(MAX_BACKOFF_STEPS))
                .unwrap_or_default();
            (failures + 1, Instant::now() + retry_in)
        });
    }

    async fn try_store_pauses(&self) -> Result<()> {
        for worker in self.followers.iter() {
            if let Some(request) = worker.driver.requested_pause() {
                // Start the pause now, so that it postdates the failures that caused it.
                let mut pause = request;
                pause.since = Date::now();
                self.cache.registry.pause(&worker.name, &pause).await?;
                worker.driver.set_paused(true);
            }
        }
        Ok(())
    }

    /// Cancels the deliveries that were still recorded on a sink's removed routes. Does what it can
    /// until `deadline`.
    async fn clean_up(
        &self,
        outbox: &OutboxState,
        sink: &SinkRecord,
        deadline: Instant,
    ) -> Result<()> {
        let registry = &self.cache.registry;
        for removed in sink
            .removed
            .iter()
            .filter(|route| route.age > PROPAGATION_DELAY)
        {
            while release_route(outbox.store(), &removed.route, registry).await? {
                if Instant::now() >= deadline {
                    return Ok(());
                }
            }
            registry.mark_cleaned(sink, removed).await?;
        }
        Ok(())
    }

    /// Deletes dead letters that are older than their sink's retention.
    async fn prune(&self, outbox: &OutboxState) -> Result<()> {
        for worker in self.outboxes.workers().iter() {
            let Some(retention) = worker.options.retry.retention() else {
                continue;
            };

            let cutoff = Date(self.cache.now().saturating_sub(millis(retention)));
            if !outbox.routes().for_sink(&worker.name).is_empty() {
                prune_dead(outbox.store(), &worker.name, cutoff, SkipCause::Expired).await?;
            }
        }
        Ok(())
    }
}

/// Applies the pauses, holds, operators' requests and consumer histories of `snapshot`.
pub(crate) fn update_drivers(workers: &[Arc<Worker>], snapshot: &RegistrySnapshot) {
    for worker in workers {
        let is_paused = snapshot.paused.contains_key(&*worker.name);
        let is_held = snapshot.held.contains(&*worker.name);
        worker.driver.set_paused(is_paused || is_held);

        let canary = snapshot.canary_requests.get(&*worker.name);
        worker
            .driver
            .set_canary_request(canary.filter(|_| !is_held));
        if let Some(&requested_at) = snapshot.retry_requests.get(&*worker.name) {
            worker.driver.set_retry_request(requested_at);
        }
        worker
            .driver
            .set_consumers(snapshot.consumers(&worker.name));
    }
}

/// Waits for one of `events`, or forever if there are none.
async fn first_of(events: Vec<impl Future<Output = ()>>) {
    if events.is_empty() {
        std::future::pending().await
    } else {
        drop(select_all(events.into_iter().map(Box::pin)).await)
    }
}

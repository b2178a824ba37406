//! Stores this instance's health reports and [`Streak`]s, so that other processes can see them.
//!
//! A report without issues is stored too. It is the evidence that the sink's operations succeed.

use std::{sync::Arc, time::Duration};

use futures::future::{join, join_all};
use toa_outbox_core::{
    model::{failure::Streak, route::RouteId, sink::IssueScope},
    operations::Operations,
    store::sanitize_reason,
    util::clock::ticker,
};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    pipeline::worker::Worker,
    registry::{ISSUE_TTL, cache::RegistryCache},
};

/// How often to check for new issues. Short, so that operators see failures promptly.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time allowed for deleting the reports at shutdown.
const CLEANUP_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) struct Reporter {
    pub(crate) cache: Arc<RegistryCache>,
    pub(crate) instance: String,
    pub(crate) workers: Arc<[Arc<Worker>]>,
    pub(crate) operations: Operations,
    /// The selectors of a discovering instance. `sinks narrow` keeps those that are reported.
    pub(crate) selectors: Vec<RouteId>,
}

impl Reporter {
    pub(crate) async fn run(self, stop: CancellationToken) {
        let workers = self.workers.iter();
        let reports = workers.map(|worker| join(self.report(worker), self.store_streak(worker)));
        stop.run_until_cancelled(join_all(reports)).await;

        let deletions = self.workers.iter().map(|worker| {
            self.cache
                .registry
                .delete_report(&worker.name, &self.instance)
        });
        // Best effort: readers ignore reports older than `ISSUE_TTL`.
        let _ = timeout(CLEANUP_TIMEOUT, join_all(deletions)).await;
    }

    /// Stores the sink's results if they change its streak, which those of a healthy sink do not.
    async fn store_streak(&self, worker: &Worker) {
        let sink = &worker.name;
        let mut tick = ticker(CHECK_INTERVAL);
        let mut recent = Streak::default();
        let mut written = None;
        let name = format!("storing the delivery results of sink {sink}");
        let operation = self
            .operations
            .add_for_sink(name, sink, IssueScope::Auxiliary);

        loop {
            tick.tick().await;
            recent = recent.then(worker.driver.take_streak());

            // The snapshot may predate this instance's last write, so compare with both.
            let changes = |stored: Streak| stored.then(recent) != stored;
            if written.is_some_and(changes) || changes(self.cache.snapshot().streak(sink)) {
                let result = self.cache.registry.extend_streak(sink, recent).await;
                let Some(stored) = operation.record(result) else {
                    continue;
                };
                written = Some(stored);
            } else {
                operation.set_error(None);
            }
            recent = Streak::default();
        }
    }

    /// Stores the sink's issues when they change, and renews them before they expire.
    async fn report(&self, worker: &Worker) {
        let sink = &worker.name;
        let mut tick = ticker(CHECK_INTERVAL);
        let mut stored = Vec::new();
        let mut renew_at = Instant::now();
        let name = format!("storing the health report of sink {sink}");
        let operation = self
            .operations
            .add_for_sink(name, sink, IssueScope::Maintenance(None));
        // An instance that discovers outboxes also reports which events it selects, so that
        // `sinks narrow` does not remove them.
        let selector = self.selectors.iter().find(|route| route.sink == *sink);

        loop {
            tick.tick().await;
            // Combine the sink's own issues with the failing database operations that affect it.
            let mut issues = worker.health_issues();
            let failures = self.operations.failures_of(sink).into_iter();
            issues.extend(failures.map(|(scope, cause)| (scope, sanitize_reason(&cause.into()))));
            if issues == stored && Instant::now() < renew_at {
                continue;
            }

            let result = self
                .cache
                .registry
                .report_issues(sink, &self.instance, selector, &issues)
                .await;
            // After a failed write, the next tick tries again. Renewing at a third of the report's
            // lifetime leaves time for such retries.
            if operation.record(result).is_some() {
                stored = issues;
                renew_at = Instant::now() + ISSUE_TTL / 3;
            }
        }
    }
}

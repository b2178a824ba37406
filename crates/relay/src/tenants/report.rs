//! Names the tenants that have a problem: in the log, in `/readyz` and in the home's registry.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Weak},
    time::Duration,
};

use toa_outbox_core::{
    model::sink::IssueScope,
    operations::Operation,
    store::sanitize_reason,
    telemetry::{command::select_tenant, log::LogThrottle, metrics},
    util::clock::ticker,
};
use tokio::time::{Instant, timeout};

use super::{Tenants, gauges::Gauges, roster::State};
use crate::registry::{ISSUE_TTL, tenants::TenantIssue};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time allowed for deleting the report at shutdown.
const CLEANUP_TIMEOUT: Duration = Duration::from_millis(500);

/// Every instance reads all reports every few seconds, so they must stay small.
const MAX_ISSUES: usize = 100;

/// The most tenants that `/readyz` names.
const MAX_NAMED: usize = 5;

/// The state of this instance's tenants at one moment.
#[derive(Default)]
struct Census {
    asleep: usize,
    awake: usize,
    /// The names of those with an issue.
    failing: BTreeSet<String>,
    issues: Vec<TenantIssue>,
    /// Why each tenant without a relay has failed. Unlike in an issue, the text is not truncated.
    causes: HashMap<String, String>,
    sweep_age: Duration,
}

pub(super) async fn run(tenants: Arc<Tenants>) {
    let home = &tenants.home;
    home.stop
        .run_until_cancelled(report_forever(&tenants))
        .await;

    // Best effort: readers ignore an expired report.
    let deletion = home.registry.registry.delete_tenant_report(&home.instance);
    let _ = timeout(CLEANUP_TIMEOUT, deletion).await;
}

async fn report_forever(tenants: &Tenants) {
    let home = &tenants.home;
    let name = "storing the health of the tenants".to_owned();
    let storing = home
        .operations
        .add_for_all(name, IssueScope::Maintenance(None));
    let mut gauges = Gauges::default();
    let mut log_throttle = LogThrottle::default();
    let mut _warning = None;
    let mut stored = Vec::new();
    let mut renew_at = Instant::now();

    let mut tick = ticker(CHECK_INTERVAL);
    loop {
        tick.tick().await;
        let census = Census::take(tenants);
        census.publish();
        _warning = census.warn(tenants);
        gauges.update(tenants);

        if census.issues == stored && Instant::now() < renew_at {
            continue;
        }
        // The operations of a running relay log their own failures.
        let is_unlogged = |issue: &&TenantIssue| {
            matches!(issue.scope, IssueScope::Unattached(_)) && !stored.contains(issue)
        };
        for TenantIssue { tenant, reason, .. } in census.issues.iter().filter(is_unlogged) {
            log_throttle.log(tenant, |count| {
                let cause = census.causes.get(tenant).map_or(&**reason, String::as_str);
                let error = select_tenant(cause, tenant);
                tracing::error!(tenant, count, %error, "cannot serve a tenant, its rows wait");
            });
        }

        let snapshot = home.registry.snapshot();
        let result = home
            .registry
            .registry
            .report_tenants(&home.instance, &census.issues, census.sweep_age, &snapshot)
            .await;
        if storing.record(result).is_some() {
            stored = census.issues;
            renew_at = Instant::now() + ISSUE_TTL / 3;
        }
    }
}

impl Census {
    fn take(tenants: &Tenants) -> Self {
        let home = &tenants.home;
        let mut census = Self::default();
        tenants
            .roster
            .for_each(&home.lanes.list(), |tenant, entry| {
                census.sweep_age = census.sweep_age.max(entry.swept_at.elapsed());
                match entry.state() {
                    State::Awake => census.awake += 1,
                    State::Asleep => census.asleep += 1,
                }

                let relay = entry.signals.as_ref().and_then(|it| it.relay.get());
                let relay = relay.and_then(Weak::upgrade);
                let failure = entry.failure.as_ref().map(|(cause, _)| cause);
                // A relay that has started knows better than a sweep, which may only be slow.
                let unswept = entry.survey.as_ref().err().filter(|_| relay.is_none());
                let failure = failure.or(unswept);
                let cause = failure.map(|cause| (tenant.to_string(), cause.clone()));
                census.causes.extend(cause);

                for worker in home.workers() {
                    let mut issues = relay
                        .as_ref()
                        .map_or(Vec::new(), |it| it.issues_of(&worker.name));
                    if issues.is_empty()
                        && let Some(cause) = failure
                    {
                        let reason = sanitize_reason(&cause.clone().into());
                        issues.push((IssueScope::Unattached(None), reason));
                    }

                    for (scope, reason) in issues {
                        census.failing.insert(tenant.to_string());
                        census.issues.push(TenantIssue {
                            tenant: tenant.to_string(),
                            sink: worker.name.to_string(),
                            scope,
                            reason,
                        });
                    }
                }
            });

        census.limit_issues();
        census
    }

    /// Keeps [`MAX_ISSUES`], and prefers the first one of each tenant.
    fn limit_issues(&mut self) {
        if self.issues.len() > MAX_ISSUES {
            self.issues.dedup_by(|a, b| a.tenant == b.tenant);
            self.issues.truncate(MAX_ISSUES);
        }
    }

    fn publish(&self) {
        metrics::set_tenants("asleep", self.asleep);
        metrics::set_tenants("awake", self.awake);
        metrics::set_failing_tenants(self.failing.len());
        metrics::set_sweep_age(self.sweep_age);
    }

    /// Returns what keeps a warning in `/readyz`, if there is a reason for one.
    fn warn(&self, tenants: &Tenants) -> Option<Operation> {
        let count = self.failing.len();
        let names: Vec<_> = self
            .failing
            .iter()
            .take(MAX_NAMED)
            .map(String::as_str)
            .collect();
        let more = if count > MAX_NAMED { " and more" } else { "" };

        (count > 0).then(|| {
            let name = format!("problems with the tenants {}{more}", names.join(", "));
            tenants.home.operations.add_warning(name)
        })
    }
}

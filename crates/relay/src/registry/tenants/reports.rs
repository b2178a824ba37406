//! The reports of instances on their tenants.
//!
//! They are apart from the reports on sinks, so that a broken tenant does not count against a sink.

use std::time::Duration;

use bson::DateTime;
use toa_outbox_core::{
    error::Result,
    model::{
        failure::{Fault, Reason},
        sink::IssueScope,
    },
    routing::tenant::Tenant,
};

use crate::registry::{
    ISSUE_TTL, Registry, RegistrySnapshot, ReportedIssue,
    records::{StoredIssue, StoredTenantIssue, TenantReport},
};

const OPERATION: &str = "recording the health of tenants";

/// What keeps one tenant's events from one sink.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TenantIssue {
    pub tenant: String,
    pub(crate) sink: String,
    pub(crate) scope: IssueScope,
    pub reason: Reason,
}

impl TenantReport {
    fn is_expired(&self, now: DateTime) -> bool {
        self.at
            .is_none_or(|at| now.saturating_duration_since(at) >= ISSUE_TTL)
    }
}

impl RegistrySnapshot {
    fn current_reports(&self) -> impl Iterator<Item = (&String, &TenantReport)> {
        let now = DateTime::from_millis(self.read_at);
        let reports = self.tenant_reports.iter();
        reports.filter(move |(_, report)| !report.is_expired(now))
    }

    /// Returns the issues that instances report, each with its instance.
    pub(crate) fn tenant_issues(&self) -> impl Iterator<Item = (&str, TenantIssue)> {
        self.current_reports().flat_map(|(instance, report)| {
            report.issues.iter().flatten().filter_map(move |stored| {
                let (scope, text, fault) = stored.issue.0.clone()?;
                let mut reason = Reason::from(text);
                reason.fault = fault.as_deref().and_then(Fault::parse);

                let issue = TenantIssue {
                    tenant: stored.tenant.clone(),
                    sink: stored.sink.clone(),
                    scope,
                    reason,
                };
                Some((instance.as_str(), issue))
            })
        })
    }

    /// Returns the longest time since a tenant was swept, or `None` if no instance reports.
    pub(crate) fn sweep_age(&self) -> Option<Duration> {
        let ages = self.current_reports().filter_map(|(_, it)| it.sweep_age);
        Some(Duration::from_secs(ages.max()?.into()))
    }

    pub(super) fn issues_of(&self, tenant: &Tenant) -> impl Iterator<Item = ReportedIssue> {
        self.tenant_issues()
            .filter(move |(_, issue)| issue.tenant == tenant.as_str())
            .map(|(instance, issue)| ReportedIssue {
                sink: issue.sink,
                outbox: issue.scope.outbox().map(str::to_owned),
                scope: issue.scope,
                fault: issue.reason.fault,
                reason: issue.reason.to_string(),
                since: None,
                reporters: vec![instance.to_owned()],
            })
    }
}

impl Registry {
    /// Stores the report of `instance`. Deletes the expired ones in `snapshot`, which crashed
    /// instances have left behind.
    pub(crate) async fn report_tenants(
        &self,
        instance: &str,
        issues: &[TenantIssue],
        sweep_age: Duration,
        snapshot: &RegistrySnapshot,
    ) -> Result<()> {
        let issues: Vec<_> = issues
            .iter()
            .map(|issue| {
                let text = issue.reason.to_string();
                let fault = issue.reason.fault_name().map(str::to_owned);
                StoredTenantIssue {
                    tenant: issue.tenant.clone(),
                    sink: issue.sink.clone(),
                    issue: StoredIssue(Some((issue.scope.clone(), text, fault))),
                }
            })
            .collect();

        let id = TenantReport::id(instance);
        self.upsert(OPERATION, &id, |report: &mut TenantReport, now| {
            report.issues = Some(issues.clone());
            report.sweep_age = sweep_age.as_secs().try_into().ok();
            report.at = Some(now);
        })
        .await?;

        for (other, report) in &snapshot.tenant_reports {
            if report.is_expired(DateTime::from_millis(snapshot.read_at)) {
                let id = TenantReport::id(other);
                self.delete_if(OPERATION, &id, TenantReport::is_expired)
                    .await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn delete_tenant_report(&self, instance: &str) -> Result<()> {
        self.delete(OPERATION, &TenantReport::id(instance)).await
    }
}

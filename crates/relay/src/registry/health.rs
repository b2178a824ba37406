//! Health reports. Each instance has its own per sink, because instances see different problems.
//!
//! An instance renews its report even while it has no issue, so a missing report is itself one.

use std::{collections::BTreeSet, time::Duration};

use bson::DateTime;
use toa_outbox_core::{
    error::Result,
    lease::group::{instance_of, snapshot::MembershipSnapshot},
    model::{
        failure::{Fault, Reason},
        route::RouteId,
        row::Date,
        sink::IssueScope,
    },
    store::documents::Query,
};

use super::{
    Registry, RegistrySnapshot, ReportedIssue,
    records::{Health, HealthReport, StoredIssue},
};

/// How long a health report stays valid, since the reporting instance may have crashed.
pub(crate) const ISSUE_TTL: Duration = Duration::from_secs(45);

impl RegistrySnapshot {
    /// Returns the issues of a sink in one outbox.
    ///
    /// A crashed instance leaves its report behind. So once the sink has a live member, other
    /// instances count only with the issues that can keep an instance from becoming one.
    pub(crate) fn issues(
        &self,
        outbox: &str,
        sink: &str,
        membership: &MembershipSnapshot,
    ) -> impl Iterator<Item = &ReportedIssue> {
        let live = membership.live_instances(sink);
        self.issues.iter().filter(move |issue| {
            let is_current = live.is_empty()
                || issue.reporters.is_empty()
                || issue
                    .reporters
                    .iter()
                    .any(|instance| live.contains(instance.as_str()))
                || matches!(
                    issue.scope,
                    IssueScope::Coordination | IssueScope::Unattached(_)
                );
            let is_in_outbox = issue.outbox.as_ref().is_none_or(|own| own == outbox);
            issue.sink == sink && is_in_outbox && is_current
        })
    }

    /// Returns `true` if both snapshots have the same pauses, reporting instances and failures of
    /// whole sinks. The texts of the failures may differ.
    pub(crate) fn has_same_health(&self, other: &Self) -> bool {
        self.paused.keys().eq(other.paused.keys())
            && self.reports.keys().eq(other.reports.keys())
            && self.failing_sinks() == other.failing_sinks()
    }

    /// Returns each sink that is reported as blocked, with the outbox if it is only one.
    fn failing_sinks(&self) -> BTreeSet<(&str, Option<&str>)> {
        self.issues
            .iter()
            .filter(|issue| !issue.is_partial())
            .map(|issue| (issue.sink.as_str(), issue.outbox.as_deref()))
            .collect()
    }

    /// Returns `true` if `instance` has reported on `sink` within [`ISSUE_TTL`].
    pub fn has_report(&self, sink: &str, instance: &str) -> bool {
        self.reports.contains_key(&(sink.into(), instance.into()))
    }

    /// Returns the instances that report on `sink` with a selector for `outbox`. One that serves no
    /// route is in no group, so this is the only sign of it.
    pub fn discoverers(&self, sink: &str, outbox: &str) -> impl Iterator<Item = &str> {
        self.reports
            .iter()
            .filter(move |((name, _), selector)| {
                name == sink
                    && selector
                        .as_ref()
                        .is_some_and(|selector| self.selects(selector, outbox))
            })
            .map(|((_, instance), _)| instance.as_str())
    }

    /// Returns the distinct selectors with which live instances discover outboxes for `sink`.
    pub fn live_selectors(
        &self,
        sink: &str,
        membership: &MembershipSnapshot,
    ) -> BTreeSet<&RouteId> {
        let is_alive = |instance: &str| {
            membership
                .live_members()
                .any(|member| instance_of(&member.id) == instance)
        };
        self.reports
            .iter()
            .filter(|((name, instance), _)| name == sink && is_alive(instance))
            .filter_map(|(_, selector)| selector.as_ref())
            .collect()
    }

    /// Adds `report` if it is current. An issue that several instances report is listed once.
    pub(super) fn add_report(&mut self, sink: String, instance: String, report: HealthReport) {
        if is_expired(&report, DateTime::from_millis(self.read_at)) {
            return;
        }
        let Some(issues) = report
            .health
            .and_then(|health| list_issues(&sink, &instance, health))
        else {
            return;
        };
        let selector = report.selector.as_deref().and_then(RouteId::parse);
        self.reports.insert((sink, instance), selector);

        for new in issues {
            let same = self.issues.iter_mut().find(|known| {
                known.sink == new.sink && known.scope == new.scope && known.reason == new.reason
            });
            match same {
                Some(known) => {
                    known.since = known.since.min(new.since);
                    known.reporters.extend(new.reporters);
                }
                None => self.issues.push(new),
            }
        }
    }
}

impl Registry {
    /// Stores the health issues that `instance` observes, which may be none, and the `selector`
    /// with which it discovers outboxes.
    pub(crate) async fn report_issues(
        &self,
        sink: &str,
        instance: &str,
        selector: Option<&RouteId>,
        reasons: &[(IssueScope, Reason)],
    ) -> Result<()> {
        let operation = "recording sink health";
        let id = HealthReport::id(sink, instance);
        let reasons: Vec<_> = reasons
            .iter()
            .map(|(scope, reason)| {
                let fault = reason.fault_name().map(str::to_owned);
                StoredIssue(Some((scope.clone(), str::to_owned(reason), fault)))
            })
            .collect();

        self.upsert(operation, &id, |report: &mut HealthReport, now| {
            let since = report
                .health
                .as_ref()
                .filter(|previous| previous.reasons.as_ref() == Some(&reasons))
                .and_then(|previous| previous.since);
            report.health = Some(Health {
                reasons: Some(reasons.clone()),
                since: since.or(Some(now)),
                at: Some(now),
            });
            report.selector = selector.map(RouteId::to_string);
        })
        .await?;

        self.delete_expired_reports(sink).await
    }

    pub(crate) async fn delete_report(&self, sink: &str, instance: &str) -> Result<()> {
        let operation = "deleting a health report";
        let id = HealthReport::id(sink, instance);
        self.delete(operation, &id).await
    }

    /// Deletes the reports that crashed instances left behind.
    async fn delete_expired_reports(&self, sink: &str) -> Result<()> {
        let operation = "deleting expired health reports";
        let (documents, now) = self
            .database
            .list_documents(operation, Query::Registry)
            .await?;

        for document in &documents {
            if let Ok(id) = document.get_document("_id")
                && id.get_str("health").ok() == Some(sink)
                && let Ok(report) = bson::deserialize_from_document(document.clone())
                && is_expired(&report, DateTime::from_millis(now))
            {
                self.delete_if(operation, id, is_expired).await?;
            }
        }
        Ok(())
    }
}

fn is_expired(report: &HealthReport, now: DateTime) -> bool {
    let at = report.health.as_ref().and_then(|health| health.at);
    at.is_none_or(|at| now.saturating_duration_since(at) >= ISSUE_TTL)
}

/// Returns the issues that this release can read, or `None` if the list itself is unreadable.
fn list_issues(sink: &str, instance: &str, health: Health) -> Option<Vec<ReportedIssue>> {
    let issues =
        health
            .reasons?
            .into_iter()
            .filter_map(|issue| issue.0)
            .map(|(scope, reason, fault)| ReportedIssue {
                sink: sink.to_owned(),
                outbox: scope.outbox().map(str::to_owned),
                scope,
                fault: fault.as_deref().and_then(Fault::parse),
                reason,
                since: health.since.map(Date::from),
                reporters: vec![instance.to_owned()],
            });
    Some(issues.collect())
}

#[cfg(test)]
mod tests {
    use bson::doc;

    use super::*;
    use crate::registry::tests::open;

    #[tokio::test]
    #[ignore = "needs MongoDB"]
    async fn reports_are_merged_until_cleared_or_expired() {
        let (registry, documents) = open().await;
        let report = async |instance, reasons: &[&str]| {
            let issues: Vec<_> = reasons
                .iter()
                .map(|&reason| (IssueScope::Sink, reason.into()))
                .collect();
            registry
                .report_issues("hook", instance, None, &issues)
                .await
                .unwrap();
            let issues = registry.load().await.unwrap().issues;
            issues
                .into_iter()
                .map(|issue| issue.reason)
                .collect::<Vec<_>>()
        };

        report("a", &["timeout"]).await;
        assert_eq!(report("b", &["timeout", "503"]).await, ["timeout", "503"]);
        assert_eq!(report("b", &[]).await, ["timeout"]);

        let expire = doc! { "$set": { "health.at": DateTime::from_millis(0) } };
        documents.update_many(doc! {}, expire).await.unwrap();
        assert_eq!(report("b", &["503"]).await, ["503"]);
        assert_eq!(documents.count_documents(doc! {}).await.unwrap(), 1);
    }
}

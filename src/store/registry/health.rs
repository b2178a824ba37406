//! Health reports. Each instance has its own per sink, because instances see different problems.

use std::{sync::Arc, time::Duration};

use bson::{Bson, Document, doc};
use serde::Serialize;

use super::{Registry, RegistrySnapshot, get_date, get_datetime, millis, timed, upsert};
use crate::{
    error::Result,
    model::{row::Date, sink::IssueScope},
};

/// How long a health report stays valid, since the reporting instance may have crashed.
pub(crate) const ISSUE_TTL: Duration = Duration::from_secs(45);

/// A problem, other than a pause, that keeps a sink from delivering.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct HealthIssue {
    #[serde(skip)]
    pub(in crate::store) sink: String,
    /// The affected outbox, or `None` for all.
    #[serde(skip)]
    pub(in crate::store) collection: Option<String>,
    pub(crate) scope: IssueScope,
    pub(crate) reason: String,
    pub(crate) since: Option<Date>,
}

impl HealthIssue {
    /// Returns `true` if the issue does not block the whole sink in the outboxes it affects.
    pub(crate) fn is_partial(&self) -> bool {
        !matches!(self.scope, IssueScope::Sink | IssueScope::Outbox(_))
    }
}

impl RegistrySnapshot {
    /// Adds the issues of one report. An issue that several instances report is listed once.
    pub(super) fn merge_issues(&mut self, issues: Vec<HealthIssue>) {
        for new in issues {
            let same = self.issues.iter_mut().find(|known| {
                known.sink == new.sink && known.scope == new.scope && known.reason == new.reason
            });
            match same {
                Some(known) => known.since = known.since.min(new.since),
                None => self.issues.push(new),
            }
        }
    }
}

impl Registry {
    /// Stores the health issues that `instance` observes, or clears them if `reasons` is empty.
    pub(crate) async fn report_issues(
        &self,
        sink: &str,
        instance: &str,
        reasons: &[(IssueScope, Arc<str>)],
    ) -> Result<()> {
        let id = doc! { "_id": { "health": sink, "instance": instance } };
        let operation = "recording sink health";
        if reasons.is_empty() {
            return self.delete(operation, id).await.map(drop);
        }
        let encode = |(scope, reason): &(IssueScope, Arc<str>)| {
            bson::serialize_to_bson(&(scope, &**reason)).ok()
        };
        let reasons: Vec<Bson> = reasons.iter().filter_map(encode).collect();
        let reasons = doc! { "$literal": reasons };
        let is_same = doc! { "$eq": ["$health.reasons", reasons.clone()] };
        let since = doc! { "$cond": [is_same, "$health.since", "$$NOW"] };
        let health = doc! { "reasons": reasons, "since": since, "at": "$$NOW" };
        let update = vec![doc! { "$set": { "health": health } }];
        upsert(&self.sinks, operation, id, update).await?;
        self.delete_expired_reports(sink).await
    }

    /// Deletes the reports that crashed instances left behind.
    async fn delete_expired_reports(&self, sink: &str) -> Result<()> {
        let cutoff = doc! { "$subtract": ["$$NOW", millis(ISSUE_TTL)] };
        let filter = doc! { "_id.health": sink, "$expr": { "$lt": ["$health.at", cutoff] } };
        let request = self.sinks.delete_many(filter);
        timed(&self.sinks, "deleting expired health reports", request).await?;
        Ok(())
    }
}

/// Returns `None` unless the document is a health report younger than [`ISSUE_TTL`].
pub(super) fn parse_issues(document: &Document) -> Option<Vec<HealthIssue>> {
    let sink = document.get_document("_id").ok()?.get_str("health").ok()?;
    let health = document.get_document("health").ok()?;
    let now = get_datetime(document, "now")?;
    let at = get_datetime(health, "at")?;
    let reasons = health.get_array("reasons").ok()?.iter();
    let reasons = reasons.filter_map(|reason| bson::deserialize_from_bson(reason.clone()).ok());
    let to_issue = |(scope, reason)| HealthIssue {
        sink: sink.to_owned(),
        collection: match &scope {
            IssueScope::Outbox(name) | IssueScope::Sharding(name) => Some(name.clone()),
            _ => None,
        },
        scope,
        reason,
        since: get_date(health, "since"),
    };
    let is_recent = now.saturating_duration_since(at) < ISSUE_TTL;
    is_recent.then(|| reasons.map(to_issue).collect())
}

#[cfg(test)]
mod tests {
    use bson::DateTime;

    use super::*;
    use crate::support::{shared_mongo, unique};

    #[tokio::test]
    async fn reports_are_merged_until_cleared_or_expired() {
        let client = shared_mongo().await.client().await;
        let registry = Registry::new(&client.database(&unique("health")));
        let report = async |instance, reasons: &[&str]| {
            let issues = Vec::from_iter(reasons.iter().map(|&it| (IssueScope::Sink, it.into())));
            registry
                .report_issues("hook", instance, &issues)
                .await
                .unwrap();
            let issues = registry.load().await.unwrap().issues;
            Vec::from_iter(issues.into_iter().map(|issue| issue.reason))
        };
        report("a", &["timeout"]).await;
        assert_eq!(report("b", &["timeout", "503"]).await, ["timeout", "503"]);
        assert_eq!(report("b", &[]).await, ["timeout"]);

        let expire = doc! { "$set": { "health.at": DateTime::from_millis(0) } };
        registry.sinks.update_many(doc! {}, expire).await.unwrap();
        assert_eq!(report("b", &["503"]).await, ["503"]);
        assert_eq!(registry.sinks.count_documents(doc! {}).await.unwrap(), 1);
    }
}

//! Collects the facts that determine the state of a sink.

use super::{HealthIssue, Registration, RegistrySnapshot, SinkRecord};
use crate::{
    model::sink_state::{SinkCounts, SinkFacts, SinkState},
    store::{backlog::BacklogStats, members::snapshot::MembershipSnapshot},
};

impl RegistrySnapshot {
    /// Returns the issues of a sink in one outbox.
    pub(crate) fn issues(
        &self,
        collection: &str,
        sink: &str,
    ) -> impl Iterator<Item = &HealthIssue> {
        self.issues.iter().filter(move |issue| {
            let scope = issue.collection.as_deref();
            issue.sink == sink && scope.is_none_or(|scope| scope == collection)
        })
    }

    /// Returns the state of `sink`. `counts` is `None` if the database could not be read.
    pub(crate) fn sink_state(&self, sink: &SinkRecord, counts: Option<SinkCounts>) -> SinkState {
        let issues: Vec<_> = self.issues(&sink.collection, &sink.sink).collect();
        SinkState::evaluate(SinkFacts {
            is_paused: self.paused.contains_key(&sink.sink),
            routes: sink.routes.len(),
            issues: issues.len(),
            blocking_issues: issues.iter().filter(|issue| !issue.is_partial()).count(),
            counts,
        })
    }
}

impl SinkRecord {
    /// Returns the routes that no live instance serves.
    pub(crate) fn orphans(&self, membership: &MembershipSnapshot) -> Vec<&Registration> {
        let served_by = |entry: &Registration| membership.served_by(&self.collection, &entry.route);
        let routes = self.routes.iter();
        routes.filter(|entry| served_by(entry).is_empty()).collect()
    }

    pub(crate) fn counts(
        &self,
        membership: &MembershipSnapshot,
        outstanding: &BacklogStats,
        dead: u64,
    ) -> SinkCounts {
        SinkCounts {
            orphaned: self.orphans(membership).len(),
            rows: outstanding.rows,
            age: outstanding.age(),
            retrying: outstanding.failed,
            dead,
        }
    }
}

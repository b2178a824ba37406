//! What makes a snapshot that of a tenant.

use std::collections::BTreeSet;

use toa_outbox_core::{
    model::issue::{Issue, IssueKind},
    routing::tenant::Tenant,
    telemetry::command::select_tenant,
};

/// What a tenant's snapshot knows about its home.
#[derive(Clone, Debug)]
pub struct Inheritance {
    pub(crate) tenant: Tenant,
    /// The [identity](toa_outbox_core::store::Database::identity) of the home.
    pub(in crate::registry) home: String,
    /// The namespace of the home, under which every tenant publishes.
    pub(in crate::registry) namespace: String,
    pub(in crate::registry) sinks: BTreeSet<String>,
    /// The sinks that are paused for this tenant alone.
    pub(in crate::registry) own_pauses: BTreeSet<String>,
    /// Until it has joined a home: a sink, and an outbox whose events that would cost the sink.
    pub(in crate::registry) lost_events: Option<(String, String)>,
}

impl Inheritance {
    /// Makes the commands that `issue` suggests apply to this tenant.
    pub(crate) fn adapt(&self, issue: &mut Issue) {
        let is_own_pause = |sink| self.own_pauses.contains(sink);
        if issue.kind == IssueKind::Paused && !issue.sink.as_ref().is_some_and(is_own_pause) {
            issue.remedy += ", for all tenants";
            return;
        }

        issue.cause = select_tenant(&issue.cause, self.tenant.as_str());
        issue.remedy = select_tenant(&issue.remedy, self.tenant.as_str());
    }
}

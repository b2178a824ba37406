//! The conditions under which a relay starts. Testing them changes nothing.
//!
//! There is one function per scope:
//! [`Database::check_relay`](toa_outbox_core::store::Database::check_relay), [`orders`],
//! [`route_limit`], [`streams`], [`routes`] and [`outbox`]. A starting relay stops at their first
//! failure, and a [`DryRun`] lists them all, so a new check belongs in one of them.

use toa_outbox_core::{
    error::{Error, Result},
    model::issue::IssueKind,
    routing::{component::Component, routes::Routes, selector::Selector},
    settings::Settings,
    sink::options::SinkOptions,
    store::{DatabaseRef, RelayRole, StoreRef, feed::OutboxSet},
};

use super::registration;
use crate::registry::{RegistrationRequest, RegistrySnapshot};

/// Fails with the first of `failures`.
pub(super) fn require(failures: Vec<(IssueKind, Error)>) -> Result<()> {
    failures.into_iter().try_for_each(|(_, error)| Err(error))
}

/// Fails if there are outboxes, and only a newer release can use them. Registering the sinks of a
/// discovering relay would then only make rows wait for them.
///
/// A [`DryRun`] need not repeat this, because `check` lists each such outbox as an error.
pub(super) async fn formats(database: &DatabaseRef, snapshot: &RegistrySnapshot) -> Result<()> {
    let names = database.outbox_names().await?;
    if names
        .iter()
        .any(|name| snapshot.newer_format(name).is_none())
    {
        return Ok(());
    }
    names
        .iter()
        .try_for_each(|name| snapshot.check_format(name))
}

/// Fails if a sink is registered with a conflicting order.
pub(super) fn orders(requests: &[RegistrationRequest], snapshot: &RegistrySnapshot) -> Result<()> {
    requests.iter().try_for_each(|request| {
        let conflict = snapshot.conflicting_order(request);
        conflict.map_or(Ok(()), |order| Err(request.order_error(order)))
    })
}

/// Fails if registering `requests` would give an outbox too many routes.
pub(super) fn route_limit(
    requests: &[RegistrationRequest],
    snapshot: &RegistrySnapshot,
    role: RelayRole,
) -> Result<()> {
    snapshot.check_route_limit(requests, role)
}

/// Fails if only a newer release can route the rows of `component`, if it is declared under another
/// name than its outbox has, or if it has too many routes.
pub(super) fn routes(
    component: &Component,
    routes: &Routes,
    snapshot: &RegistrySnapshot,
) -> Result<()> {
    let outbox = component.outbox_name();
    snapshot.check_format(&outbox)?;
    if routes.is_declared() {
        snapshot.check_name(&outbox, &component.id())?;
    }
    routes.check_limit(component.id())
}

/// Returns why an outbox, which need not exist, cannot be relayed. `ordered_sink` is one of its
/// sinks with commit or audit order.
pub(super) async fn outbox(
    database: &DatabaseRef,
    store: &StoreRef,
    role: RelayRole,
    ordered_sink: Option<&str>,
) -> Vec<(IssueKind, Error)> {
    let mut failures = Vec::new();
    if let Err(error) = store.check_access(role).await {
        failures.push((IssueKind::Privileges, error));
    }

    if database.capabilities().is_sharded
        && let Err(error) = store.check_sharding(ordered_sink).await
    {
        failures.push((IssueKind::Sharding, error));
    }

    // An ordered sink reads a change stream if the database has them (a `commit_log`). Try to open
    // one, because rows would pile up for a sink that cannot.
    if let Some(sink) = ordered_sink
        && database.capabilities().commit_log.is_some()
        && let Err(error) = store.watch().await
    {
        if error.is_unauthorized() {
            failures.push((IssueKind::Privileges, error));
        } else if !error.is_outage() {
            // An outage passes by itself, so only a refusal by the server counts.
            failures.push((IssueKind::Database, no_stream(database, sink, &error)));
        }
    }

    failures
}

/// Fails if the server has no change streams for the ordered `sink` of a discovering relay, which
/// registers before it checks any [`outbox`]. A privilege can be granted per outbox.
pub(super) async fn streams(database: &DatabaseRef, sink: &str) -> Result<()> {
    if let Some(log) = database.capabilities().commit_log
        && let Err(error) = log.open(&OutboxSet::All, &[]).await
        && !error.is_unauthorized()
        && !error.is_outage()
    {
        return Err(no_stream(database, sink, &error));
    }
    Ok(())
}

fn no_stream(database: &DatabaseRef, sink: &str, refusal: &Error) -> Error {
    let problem = format!(
        "sink {sink} has commit or audit order, which needs change streams, but the server refuses \
         them: {refusal}; enable them, or use order = \"key\""
    );
    Error::unsupported(database.name(), problem)
}

/// A sidecar that is checked instead of started.
pub struct DryRun<'a> {
    pub database: &'a DatabaseRef,
    pub settings: &'a Settings,
    pub snapshot: &'a RegistrySnapshot,
    pub role: RelayRole,
    /// Whether the settings are those of a service, which needs less of the database.
    pub is_service: bool,
    pub sinks: Vec<(&'a str, &'a SinkOptions, &'a Selector)>,
    pub outboxes: Vec<CheckedOutbox<'a>>,
}

pub struct CheckedOutbox<'a> {
    pub component: &'a Component,
    pub store: &'a StoreRef,
    pub routes: &'a Routes,
    /// A sink with commit or audit order, which may be that of another instance.
    pub ordered_sink: Option<String>,
}

impl DryRun<'_> {
    /// Returns every failure, each with the name of its outbox if it concerns only one.
    pub async fn failures(&self) -> Vec<(Option<String>, IssueKind, Error)> {
        // A service embeds its relay, and needs less of the database than a sidecar does.
        let role = if self.is_service {
            RelayRole::Embedded
        } else {
            self.role
        };

        // The failures that concern the whole database.
        let mut shared = self.database.check_relay(self.settings, role).await;
        let requests = self.requests();
        if let Err(error) = orders(&requests, self.snapshot) {
            shared.push((IssueKind::OrderConflict, error));
        }
        if let Err(error) = route_limit(&requests, self.snapshot, role) {
            shared.push((IssueKind::Unattached, error));
        }
        // A discovering relay registers its sinks before it knows any outbox, so it checks for the
        // whole database that an ordered sink can open change streams. Others do so per outbox.
        let ordered = self
            .sinks
            .iter()
            .find(|(_, options, _)| options.order.has_cursor());
        if role == RelayRole::Discovering
            && let Some((sink, ..)) = ordered
            && let Err(error) = streams(self.database, sink).await
        {
            shared.push((IssueKind::Database, error));
        }

        let mut all: Vec<_> = shared
            .into_iter()
            .map(|(kind, error)| (None, kind, error))
            .collect();
        for checked in &self.outboxes {
            for (kind, error) in self.outbox_failures(checked).await {
                all.push((Some(checked.store.outbox().to_owned()), kind, error));
            }
        }
        all
    }

    fn requests(&self) -> Vec<RegistrationRequest> {
        let settings = self.settings;
        let outboxes: Vec<_> = self
            .outboxes
            .iter()
            .map(|checked| (checked.store.outbox(), checked.routes))
            .collect();

        let mut requests = Vec::new();
        for &(sink, options, selector) in &self.sinks {
            if self.role == RelayRole::Discovering {
                let routes = vec![selector.to_route(sink)];
                requests.push(registration::request(sink, options, None, routes, settings));
            } else {
                requests.extend(registration::declared_requests(
                    sink, options, &outboxes, settings,
                ));
            }
        }
        requests
    }

    async fn outbox_failures(&self, checked: &CheckedOutbox<'_>) -> Vec<(IssueKind, Error)> {
        let store = checked.store;
        let ordered_sink = checked.ordered_sink.as_deref();

        let mut failures = Vec::new();
        if let Err(error) = routes(checked.component, checked.routes, self.snapshot) {
            failures.push((IssueKind::Unattached, error));
        }
        failures.extend(outbox(self.database, store, self.role, ordered_sink).await);
        // This stands in for migrating, which writes.
        let auto_migrate = false;
        if let Err(error) = store.ensure_schema(auto_migrate, self.role).await {
            failures.push((IssueKind::Schema, error));
        }
        failures
    }
}

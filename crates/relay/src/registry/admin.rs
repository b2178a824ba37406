//! Registry operations for operator commands.

pub(super) mod canary;

use std::{collections::BTreeSet, time::Duration};

use toa_outbox_core::{error::Result, routing::routes::matches_name};

use super::{
    RegistrationId, Registry, RegistrySnapshot, RouteId,
    records::{Approval, SinkControls},
};

impl RegistrySnapshot {
    /// Returns the names of the registered sinks, including those that match no outbox yet.
    pub fn sink_names(&self) -> BTreeSet<&str> {
        let discovering = self.stored_in(None).filter(|sink| !sink.routes.is_empty());
        let in_effect = self.sinks().filter(|sink| !sink.is_removed());
        let names = discovering.map(|sink| sink.id.sink.as_str());
        names.chain(in_effect.map(|sink| &*sink.sink)).collect()
    }

    /// Returns the selectors that discovering instances have registered for `sink`.
    pub fn selectors(&self, sink: &str) -> Vec<RouteId> {
        self.stored_sink(None, sink)
            .into_iter()
            .flat_map(|sink| &sink.routes)
            .map(|entry| entry.route.clone())
            .collect()
    }

    /// Returns the registered routes that carry the delivery that a row lists under `route`. For an
    /// event with a `name`, those are all of the sink's patterns that select it.
    pub(crate) fn carriers(
        &self,
        outbox: &str,
        route: &RouteId,
        name: Option<&str>,
    ) -> Vec<RouteId> {
        let name = name.filter(|name| matches_name(route, name));
        let mut routes = self.routes_to(outbox, &route.sink);
        routes.retain(|other| other == route || name.is_some_and(|name| matches_name(other, name)));
        routes
    }

    /// Returns a copy of the snapshot as it would be if `id` did not store `routes`.
    pub fn without(&self, id: &RegistrationId, routes: &[RouteId]) -> Self {
        let mut snapshot = self.clone();
        if let Some(sink) = snapshot.stored.get_mut(id) {
            sink.routes.retain(|entry| !routes.contains(&entry.route));
        }

        for name in self.resolved.keys().filter(|name| id.covers(name)) {
            let records = snapshot.resolve(name);
            snapshot.resolved.insert(name.clone(), records);
        }
        snapshot
    }
}

impl Registry {
    pub(crate) async fn approve(&self, sink: &str, circuit: &str, approval: &str) -> Result<()> {
        let operation = "recording an approval";
        let id = Approval::id(approval, sink, circuit);
        self.upsert(operation, &id, |stored: &mut Approval, now| {
            stored.at = Some(now);
        })
        .await
    }

    /// Makes every instance end the sink's backoff when it next reads the registry.
    pub(crate) async fn request_retry(&self, sink: &str) -> Result<()> {
        let operation = "requesting a retry";
        let id = SinkControls::id(sink);
        self.for_drivers()
            .upsert(operation, &id, |controls: &mut SinkControls, now| {
                controls.retry_at = Some(now);
            })
            .await
    }

    /// Makes every instance that reads the registry within `duration` treat the sink as paused.
    pub(crate) async fn hold(&self, sink: &str, duration: Duration) -> Result<()> {
        let id = SinkControls::id(sink);
        self.for_drivers()
            .upsert("holding a sink", &id, |controls: &mut SinkControls, now| {
                let until = now.saturating_add_duration(duration);
                controls.held_until = controls.held_until.max(Some(until));
            })
            .await
    }

    /// Deletes the sink's pause if its id is `circuit`, and returns `true` if it did.
    pub(crate) async fn resume(&self, sink: &str, circuit: &str) -> Result<bool> {
        let id = SinkControls::id(sink);
        self.delete_if("resuming a sink", &id, |controls: &SinkControls, _| {
            let pause = controls.paused.get();
            pause.is_some_and(|pause| pause.has_id(circuit))
        })
        .await
    }
}

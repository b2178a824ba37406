//! Registry operations for operator commands.

pub(super) mod canary;

use std::{collections::BTreeSet, time::Duration};

use bson::doc;
use toa_outbox_core::{error::Result, routing::routes::matches_name};

use super::{RegistrationId, Registry, RegistrySnapshot, RouteId, get_datetime, pause_id};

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
        let id = doc! { "approval": approval, "sink": sink, "circuit": circuit };
        self.upsert("recording an approval", &id, |approval, now| {
            approval.insert("at", now);
            Ok(())
        })
        .await
    }

    /// Makes every instance end the sink's backoff when it next reads the registry.
    pub(crate) async fn request_retry(&self, sink: &str) -> Result<()> {
        self.upsert("requesting a retry", &pause_id(sink), |stored, now| {
            stored.insert("retryAt", now);
            Ok(())
        })
        .await
    }

    /// Makes every instance that reads the registry within `duration` treat the sink as paused.
    pub(crate) async fn hold(&self, sink: &str, duration: Duration) -> Result<()> {
        self.upsert("holding a sink", &pause_id(sink), |stored, now| {
            let until = now.saturating_add_duration(duration);
            if get_datetime(stored, "heldUntil").is_none_or(|held_until| held_until < until) {
                stored.insert("heldUntil", until);
            }
            Ok(())
        })
        .await
    }

    /// Deletes the sink's pause if its id is `circuit`, and returns `true` if it did.
    pub(crate) async fn resume(&self, sink: &str, circuit: &str) -> Result<bool> {
        self.delete_if("resuming a sink", &pause_id(sink), |stored, _| {
            let pause = stored.get_document("paused");
            pause.is_ok_and(|pause| pause.get_str("circuit").ok() == Some(circuit))
        })
        .await
    }
}

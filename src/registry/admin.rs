//! Registry operations for operator commands.

use std::{collections::BTreeSet, time::Duration};

use bson::doc;

use super::{
    Registration, RegistrationId, Registry, RegistrySnapshot, RouteId, SinkRecord, get_datetime,
    pause_id,
};
use crate::{
    error::Result,
    model::row::Date,
    routing::{routes::matches_name, selector::Selector},
};

impl RegistrySnapshot {
    /// Returns the names of the registered sinks, including those that match no outbox yet.
    pub(crate) fn sink_names(&self) -> BTreeSet<&str> {
        let discovering = self.stored_in(None).filter(|sink| !sink.routes.is_empty());
        let in_effect = self.sinks().filter(|sink| !sink.is_removed());
        let names = discovering.map(|sink| sink.id.sink.as_str());
        names.chain(in_effect.map(|sink| &*sink.sink)).collect()
    }

    /// Returns the selectors of `sink`, or only those that list `pattern`. A missing `events`
    /// setting counts as `*`.
    pub(crate) fn selectors(&self, sink: &str, pattern: Option<&str>) -> Vec<RouteId> {
        let is_selected = |route: &RouteId| {
            let patterns = Selector::from_route(route).patterns();
            pattern.is_none_or(|pattern| patterns.iter().any(|it| it == pattern))
        };
        let stored = self.stored_sink(None, sink).into_iter();
        let routes = stored.flat_map(|sink| &sink.routes);
        let routes = routes.map(|entry| entry.route.clone());
        routes.filter(is_selected).collect()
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
        routes.retain(|it| it == route || name.is_some_and(|name| matches_name(it, name)));
        routes
    }

    /// Returns a copy of the snapshot as it would be if `id` did not store `routes`.
    pub(crate) fn without(&self, id: &RegistrationId, routes: &[RouteId]) -> Self {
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

    /// Adds a route that rows list but that is not registered. Changes only this snapshot.
    pub(crate) fn add_orphan(&mut self, outbox: &str, route: RouteId) {
        let orphan = Registration {
            age: Duration::MAX,
            grace: Duration::ZERO,
            since: Date(i64::MIN),
            route: route.clone(),
        };
        let sinks = self.resolved.entry(outbox.to_owned()).or_default();
        match sinks.iter_mut().find(|sink| sink.sink == *route.sink) {
            Some(sink) => sink.routes.push(orphan),
            None => sinks.push(SinkRecord {
                outbox: outbox.to_owned(),
                sink: route.sink.to_string(),
                kind: Default::default(),
                order: Default::default(),
                mandatory: None,
                routes: vec![orphan],
                removed: Vec::new(),
                since: Date(i64::MIN),
                active_at: Date(i64::MIN),
                selectors: None,
            }),
        }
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
            if get_datetime(stored, "heldUntil") < Some(until) {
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

    /// Unregisters `routes`. A relay cancels their remaining deliveries about a minute later.
    pub(crate) async fn remove(&self, sink: &SinkRecord, routes: &[RouteId]) -> Result<()> {
        self.remove_routes(sink, routes, true).await
    }

    pub(crate) async fn remove_selectors(&self, sink: &str, selectors: &[RouteId]) -> Result<()> {
        let id = RegistrationId::new(None, sink);
        self.replace_with_tombstones(&id, selectors, true).await
    }
}

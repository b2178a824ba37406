//! Registry operations for operator commands.

use std::time::Duration;

use bson::{DateTime, doc};

use super::{
    HealthIssue, Registration, Registry, RegistrySnapshot, RouteId, SinkRecord, encode_routes,
    mode_name, upsert,
};
use crate::{error::Result, model::sink::SinkKind};

impl RegistrySnapshot {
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

    /// Adds a route that rows list but that is not registered. Changes only this snapshot.
    pub(crate) fn add_orphan(&mut self, collection: &str, route: RouteId) {
        let is_match =
            |sink: &&mut SinkRecord| sink.collection == collection && sink.sink == *route.sink;
        let orphan = Registration {
            age: Duration::MAX,
            grace: Duration::ZERO,
            since: DateTime::MIN,
            route: route.clone(),
        };
        match self.sinks.iter_mut().find(is_match) {
            Some(sink) => sink.routes.push(orphan),
            None => self.sinks.push(SinkRecord {
                collection: collection.to_owned(),
                sink: route.sink.to_string(),
                kind: SinkKind::Sink,
                mode: mode_name(false).to_owned(),
                routes: vec![orphan],
                removed: Vec::new(),
                since: DateTime::MIN,
            }),
        }
    }
}

impl Registry {
    pub(crate) async fn approve(&self, sink: &str, circuit: &str, approval: &str) -> Result<()> {
        let id = doc! { "_id": { "approval": approval, "sink": sink, "circuit": circuit } };
        let update = vec![doc! { "$set": { "at": "$$NOW" } }];
        let result = upsert(&self.sinks, "recording an approval", id, update).await;
        result.map(drop)
    }

    /// Deletes the sink's pause if its id is `circuit`, and returns `true` if it did.
    pub(crate) async fn resume(&self, sink: &str, circuit: &str) -> Result<bool> {
        let filter = doc! { "_id": { "sink": sink }, "paused.circuit": circuit };
        self.delete("resuming a sink", filter).await
    }

    /// Unregisters `routes`. A relay drops their outstanding deliveries about a minute later.
    pub(crate) async fn remove(&self, sink: &SinkRecord, routes: &[RouteId]) -> Result<()> {
        let keep =
            doc! { "$not": [{ "$in": ["$$this.route", { "$literal": encode_routes(routes) }] }] };
        self.remove_routes(sink, &keep, true).await
    }
}

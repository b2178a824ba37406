//! What an operator does with sinks.

use std::time::Duration;

use bson::{DateTime, doc};

use super::{
    HealthIssue, Registration, Registry, RegistrySnapshot, RouteId, SinkRecord, encode_routes,
    mode_name, upsert,
};
use crate::{error::Result, model::sink::SinkKind};

impl RegistrySnapshot {
    /// What was said lately to be wrong with a sink of a collection.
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

    /// Adds a route that rows say they owe and that nobody has registered.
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
    /// Writes down by whose leave a sink is resumed, or given again what it did not take. Majority; safe to repeat.
    pub(crate) async fn approve(&self, sink: &str, circuit: &str, approval: &str) -> Result<()> {
        let id = doc! { "_id": { "approval": approval, "sink": sink, "circuit": circuit } };
        let update = vec![doc! { "$set": { "at": "$$NOW" } }];
        let result = upsert(&self.sinks, "writing down an approval", id, update).await;
        result.map(drop)
    }

    /// Ends the pause of a sink, if it is by this circuit; whether it was. Replicas see it when they look next. Majority.
    pub(crate) async fn resume(&self, sink: &str, circuit: &str) -> Result<bool> {
        let filter = doc! { "_id": { "sink": sink }, "paused.circuit": circuit };
        self.delete("resuming a sink", filter).await
    }

    /// Has new rows owe these routes no more. What others say that they owe is released by whoever serves the collection, in a minute.
    pub(crate) async fn remove(&self, sink: &SinkRecord, routes: &[RouteId]) -> Result<()> {
        let keep =
            doc! { "$not": [{ "$in": ["$$this.route", { "$literal": encode_routes(routes) }] }] };
        self.remove_routes(sink, &keep, true).await
    }
}

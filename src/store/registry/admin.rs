//! What an operator does with sinks.

use std::time::Duration;

use bson::{DateTime, doc};

use super::{Known, Registry, RouteId, Served, Sink, Trouble, mode, spelled, upsert};
use crate::{error::Result, model::sink::Kind};

impl Known {
    /// What was said lately to be wrong with a sink of a collection.
    pub(crate) fn troubles(&self, collection: &str, sink: &str) -> impl Iterator<Item = &Trouble> {
        self.troubles.iter().filter(move |trouble| {
            let of = trouble.collection.as_deref();
            trouble.sink == sink && of.is_none_or(|of| of == collection)
        })
    }

    /// Adds a route that rows say they owe and that nobody has registered.
    pub(crate) fn add(&mut self, collection: &str, route: RouteId) {
        let of_it = |sink: &&mut Sink| sink.collection == collection && sink.sink == *route.sink;
        let unserved = Served {
            ago: Duration::MAX,
            grace: Duration::ZERO,
            since: DateTime::MIN,
            route: route.clone(),
        };
        match self.sinks.iter_mut().find(of_it) {
            Some(sink) => sink.routes.push(unserved),
            None => self.sinks.push(Sink {
                collection: collection.to_owned(),
                sink: route.sink.to_string(),
                kind: Kind::Sink,
                mode: mode(false).to_owned(),
                routes: vec![unserved],
                leaving: Vec::new(),
                since: DateTime::MIN,
            }),
        }
    }
}

impl Registry {
    /// Writes down by whose leave a sink is resumed, or given again what it did not take. Majority; safe to repeat.
    pub(crate) async fn approve(&self, sink: &str, what: &str, approval: &str) -> Result<()> {
        let id = doc! { "_id": { "approval": approval, "sink": sink, "circuit": what } };
        let update = vec![doc! { "$set": { "at": "$$NOW" } }];
        let approved = upsert(&self.sinks, "writing down an approval", id, update).await;
        approved.map(drop)
    }

    /// Ends the pause of a sink, if it is by this circuit; whether it was. Replicas see it when they look next. Majority.
    pub(crate) async fn resume(&self, sink: &str, circuit: &str) -> Result<bool> {
        let filter = doc! { "_id": { "sink": sink }, "paused.circuit": circuit };
        self.delete("resuming a sink", filter).await
    }

    /// Has new rows owe these routes no more. What others say that they owe is released by whoever serves the collection, in a minute.
    pub(crate) async fn remove(&self, sink: &Sink, routes: &[RouteId]) -> Result<()> {
        let stays = doc! { "$not": [{ "$in": ["$$this.route", { "$literal": spelled(routes) }] }] };
        self.leave(sink, &stays, true).await
    }
}

//! Removal and expiry of routes. Both leave tombstones.

use bson::{Document, doc};

use super::{
    DEFAULT_GRACE, RegistrationId, Registry, RemovedRegistration, SinkRecord, is_listed, millis,
    timed, upsert, without,
};
use crate::{
    error::Result,
    model::route::RouteId,
    store::{cursors, discover::outbox_names},
};

const OPERATION: &str = "removing routes from a sink";

impl Registry {
    /// Removes those of `routes` that were not renewed within their grace period. Idempotent.
    pub(crate) async fn expire_routes(&self, sink: &SinkRecord, routes: &[RouteId]) -> Result<()> {
        let condition = doc! { "$and": [is_listed(routes), is_expired()] };
        self.remove_routes(sink, routes, &condition, false).await
    }

    /// Limits an expired selector to the outboxes that exist now. Its routes in those expire one by
    /// one, once a relay has dead-lettered their deliveries.
    pub(crate) async fn close_selector(&self, selector: &RouteId) -> Result<()> {
        let outboxes = outbox_names(&self.database).await?;
        let closed = doc! { "$mergeObjects": [{ "outboxes": { "$literal": outboxes } }, "$$this"] };
        let condition = doc! { "$and": [is_listed(std::slice::from_ref(selector)), is_expired()] };
        let entry = doc! { "$cond": [condition, closed, "$$this"] };
        let routes = doc! { "$map": { "input": "$routes", "in": entry } };
        let id = RegistrationId::new(None, &selector.sink);
        self.update(&id, doc! { "routes": routes }).await
    }

    /// Removes `routes` from one outbox. Declared routes must also satisfy `condition`.
    pub(super) async fn remove_routes(
        &self,
        sink: &SinkRecord,
        routes: &[RouteId],
        condition: &Document,
        by_operator: bool,
    ) -> Result<()> {
        let id = RegistrationId::new(Some(&sink.collection), &sink.sink);
        let Some(selectors) = &sink.selectors else {
            return self
                .replace_with_tombstones(&id, condition, by_operator)
                .await;
        };
        let names: Vec<String> = routes.iter().map(RouteId::to_string).collect();
        let tombstone = doc! { "route": "$$this", "at": "$$NOW", "byOperator": by_operator, "masks": selectors };
        let tombstones = doc! { "$map": { "input": { "$literal": names }, "in": tombstone } };
        let update = vec![doc! { "$set": {
            "routes": { "$ifNull": ["$routes", []] },
            "removed": { "$concatArrays": [without("$removed", routes), tombstones] },
        } }];
        let result = upsert(&self.sinks, OPERATION, id.filter(), update).await;
        result.map(drop)
    }

    /// Replaces the stored routes that satisfy `condition` with tombstones.
    pub(super) async fn replace_with_tombstones(
        &self,
        id: &RegistrationId,
        condition: &Document,
        by_operator: bool,
    ) -> Result<()> {
        let dropped = doc! { "$filter": { "input": "$routes", "cond": condition } };
        let tombstone = doc! { "route": "$$this.route", "at": "$$NOW", "byOperator": by_operator };
        let tombstones = doc! { "$map": { "input": dropped, "in": tombstone } };
        let fields = doc! {
            "removed": { "$concatArrays": [{ "$ifNull": ["$removed", []] }, tombstones] },
            "routes": { "$filter": { "input": "$routes", "cond": { "$not": [condition] } } },
        };
        self.update(id, fields).await
    }

    /// Records that no row lists a removed route, and deletes the cursor of a sink without routes.
    pub(crate) async fn mark_cleaned(
        &self,
        sink: &SinkRecord,
        removed: &RemovedRegistration,
    ) -> Result<()> {
        if sink.is_removed() {
            self.delete_cursor(sink).await?;
        }
        let is_route = is_listed(std::slice::from_ref(&removed.route));
        let is_match = doc! { "$and": [is_route, { "$eq": ["$$this.at", removed.at] }] };
        let cleaned = doc! { "$mergeObjects": ["$$this", { "cleaned": true }] };
        let entry = doc! { "$cond": [is_match, cleaned, "$$this"] };
        let tombstones = doc! { "$map": { "input": "$removed", "in": entry } };
        let id = RegistrationId::new(Some(&sink.collection), &sink.sink);
        self.update(&id, doc! { "removed": tombstones }).await
    }

    /// Deletes the cursors of a sink that an operator removed, so that it starts over if registered
    /// again. Also deletes its pause once it is registered nowhere.
    pub(crate) async fn reset_sink(&self, sink: &str) -> Result<()> {
        let snapshot = self.load().await?;
        let is_removed = |sink: &&SinkRecord| {
            sink.is_removed() && sink.removed.iter().all(|entry| entry.by_operator)
        };
        for record in snapshot.sinks_named(sink).filter(is_removed) {
            self.delete_cursor(record).await?;
        }
        let discovered = snapshot.stored_sink(None, sink);
        if discovered.is_none_or(|discovered| discovered.routes.is_empty())
            && snapshot.sinks_named(sink).all(|sink| is_removed(&sink))
        {
            let pause = doc! { "_id": { "sink": sink } };
            self.delete(OPERATION, pause).await?;
        }
        Ok(())
    }

    pub(crate) async fn delete_cursor(&self, sink: &SinkRecord) -> Result<()> {
        let cursor = cursors::id_filter(&sink.collection, &sink.sink);
        self.delete(OPERATION, cursor).await.map(drop)
    }

    async fn update(&self, id: &RegistrationId, fields: Document) -> Result<()> {
        let update = vec![doc! { "$set": fields }];
        let request = self.sinks.update_one(id.filter(), update);
        timed(&self.sinks, OPERATION, request).await.map(drop)
    }
}

/// Returns an expression that is true if the route `$$this` was not renewed in time.
fn is_expired() -> Document {
    let grace = doc! { "$ifNull": ["$$this.grace", millis(DEFAULT_GRACE)] };
    doc! { "$lte": ["$$this.at", { "$subtract": ["$$NOW", grace] }] }
}

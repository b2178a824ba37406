//! Removal and expiry of routes. Both leave tombstones, and expiry also opens a [`Gap`].

use bson::{Bson, DateTime, Document, doc};

use super::{
    DEFAULT_GRACE, Gap, RegistrationId, Registry, RemovedRegistration, SinkRecord, consumers,
    edit::{array, entries_for, get_number, is_listed, remove_entries},
    get_date, get_datetime, millis, pause_id,
};
use crate::{error::Result, model::route::RouteId, store::feed::ordered::cursor_id};

const OPERATION: &str = "removing routes from a sink";

impl Registry {
    /// Removes those of `routes` that were not renewed within their grace period. Idempotent.
    pub(crate) async fn expire_routes(&self, sink: &SinkRecord, routes: &[RouteId]) -> Result<()> {
        self.remove_routes(sink, routes, false).await?;
        if sink.has_cursor() {
            // Without a cursor, a sink that returns starts over, and so gets the rows it missed.
            let snapshot = self.load_routes(&sink.outbox).await?;
            let expired = snapshot.expired_sinks(&sink.outbox);
            if expired.contains(&sink.sink) {
                self.delete_cursor(sink).await?;
            }
        }
        Ok(())
    }

    /// Limits an expired selector to the outboxes that exist now. Its routes in those expire one by
    /// one, once a relay has dead-lettered their deliveries.
    pub(crate) async fn close_selector(&self, selector: &RouteId) -> Result<()> {
        let outboxes = self.database.outbox_names().await?;
        let id = RegistrationId::new(None, &selector.sink);
        self.update(OPERATION, &id.encode(), |stored, now| {
            for entry in entries_for(stored, "routes", selector)? {
                if is_expired(entry, now) && !entry.contains_key("outboxes") {
                    entry.insert("outboxes", &outboxes);
                }
            }
            Ok(())
        })
        .await
    }

    /// Removes `routes` from one outbox. Only an operator removes unexpired declared routes.
    pub(super) async fn remove_routes(
        &self,
        sink: &SinkRecord,
        routes: &[RouteId],
        by_operator: bool,
    ) -> Result<()> {
        let id = RegistrationId::new(Some(&sink.outbox), &sink.sink);
        let Some(selectors) = &sink.selectors else {
            return self.replace_with_tombstones(&id, routes, by_operator).await;
        };
        self.upsert(OPERATION, &id.encode(), |stored, now| {
            array(stored, "routes")?;
            let removed = remove_entries(stored, "removed", routes)?;
            for route in routes {
                let mut tombstone = tombstone(route.to_string(), now, by_operator);
                tombstone.insert("masks", selectors);
                removed.push(tombstone.into());
            }
            Gap::forget_routes(stored, routes, now);
            if !by_operator {
                let mut live = Vec::from_iter(sink.routes.iter().map(|it| it.route.clone()));
                live.retain(|route| !routes.contains(route));
                Gap::open(stored, routes, &live, now);
            }
            Ok(())
        })
        .await
    }

    /// Replaces stored `routes` with tombstones. Only an operator removes unexpired ones.
    pub(super) async fn replace_with_tombstones(
        &self,
        id: &RegistrationId,
        routes: &[RouteId],
        by_operator: bool,
    ) -> Result<()> {
        self.update(OPERATION, &id.encode(), |stored, now| {
            let is_dropped = |entry: &Document| {
                is_listed(entry, routes) && (by_operator || is_expired(entry, now))
            };
            let dropped: Vec<Bson> = array(stored, "routes")?
                .extract_if(.., |entry| entry.as_document().is_some_and(is_dropped))
                .collect();
            let removed = array(stored, "removed")?;
            for entry in dropped.iter().filter_map(Bson::as_document) {
                // Recovery would restore a route that is newer than its tombstone.
                let at = get_datetime(entry, "since").map_or(now, |since| since.max(now));
                removed.push(tombstone(entry.get("route"), at, by_operator).into());
            }
            Gap::forget_routes(stored, routes, now);
            let expired = routes_with_grace(&dropped);
            if !by_operator && !expired.is_empty() {
                let live = routes_with_grace(array(stored, "routes")?);
                Gap::open(stored, &expired, &live, now);
            }
            Ok(())
        })
        .await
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
        let id = RegistrationId::new(Some(&sink.outbox), &sink.sink);
        self.update(OPERATION, &id.encode(), |stored, _| {
            for entry in entries_for(stored, "removed", &removed.route)? {
                if get_date(entry, "at") == Some(removed.at) {
                    entry.insert("cleaned", true);
                }
            }
            Ok(())
        })
        .await
    }

    /// Deletes the cursors of a sink that an operator removed, so that it starts over if registered
    /// again. Also deletes its pause and consumer history once it is registered nowhere.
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
            for id in [pause_id(sink), consumers::id(sink)] {
                self.delete(OPERATION, &id).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn delete_cursor(&self, sink: &SinkRecord) -> Result<()> {
        let cursor = cursor_id(&sink.outbox, &sink.sink);
        self.delete(OPERATION, &cursor).await
    }
}

fn tombstone(route: impl Into<Bson>, at: DateTime, by_operator: bool) -> Document {
    doc! { "route": route.into(), "at": at, "byOperator": by_operator }
}

/// Returns the routes of stored `entries`, except for those that a declaration has displaced.
fn routes_with_grace(entries: &[Bson]) -> Vec<RouteId> {
    let entries = entries.iter().filter_map(Bson::as_document);
    let entries = entries.filter(|entry| get_number(entry, "grace") != Some(0));
    let route = |entry: &Document| RouteId::parse(entry.get_str("route").ok()?);
    entries.filter_map(route).collect()
}

/// Returns `true` if a stored route was not renewed in time.
fn is_expired(entry: &Document, now: DateTime) -> bool {
    let grace = get_number(entry, "grace").unwrap_or(millis(DEFAULT_GRACE));
    get_datetime(entry, "at").is_none_or(|at| at.saturating_add_millis(grace) <= now)
}

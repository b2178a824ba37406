//! Removal of routes by an operator. It leaves tombstones, so that it differs from a loss.

use bson::{Bson, Document, doc};
use toa_outbox_core::{error::Result, model::route::RouteId, store::feed::ordered::cursor_id};

use super::{
    RegistrationId, Registry, RemovedRegistration, SinkRecord, consumers,
    edit::{array, entries_for, is_listed, remove_entries},
    get_date, get_datetime, pause_id,
};

const OPERATION: &str = "removing events from a sink";

impl Registry {
    /// Removes `routes` from one outbox. A relay cancels their remaining deliveries about a minute
    /// later.
    pub async fn remove(&self, sink: &SinkRecord, routes: &[RouteId]) -> Result<()> {
        let id = RegistrationId::new(Some(&sink.outbox), &sink.sink);
        let Some(selectors) = &sink.selectors else {
            return self.replace_with_tombstones(&id, routes).await;
        };

        let tombstone = |route: &RouteId, now| {
            Bson::from(doc! { "route": route.to_string(), "at": now, "masks": selectors })
        };
        self.upsert(OPERATION, &id.encode(), |stored, now| {
            array(stored, "routes")?;
            let removed = remove_entries(stored, "removed", routes)?;
            removed.extend(routes.iter().map(|route| tombstone(route, now)));
            Ok(())
        })
        .await
    }

    pub async fn remove_selectors(&self, sink: &str, selectors: &[RouteId]) -> Result<()> {
        let id = RegistrationId::new(None, sink);
        self.replace_with_tombstones(&id, selectors).await
    }

    pub(super) async fn replace_with_tombstones(
        &self,
        id: &RegistrationId,
        routes: &[RouteId],
    ) -> Result<()> {
        self.update(OPERATION, &id.encode(), |stored, now| {
            let is_dropped = |entry: &Document| is_listed(entry, routes);
            let dropped: Vec<Bson> = array(stored, "routes")?
                .extract_if(.., |entry| entry.as_document().is_some_and(is_dropped))
                .collect();

            let removed = array(stored, "removed")?;
            for entry in dropped.iter().filter_map(Bson::as_document) {
                // Recovery would restore a route that is newer than its tombstone.
                let at = get_datetime(entry, "since").map_or(now, |since| since.max(now));
                removed.push(doc! { "route": entry.get("route"), "at": at }.into());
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
            self.delete_cursor(&sink.outbox, &sink.sink).await?;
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
    pub async fn reset_sink(&self, sink: &str) -> Result<()> {
        let snapshot = self.load().await?;
        for record in snapshot
            .sinks_named(sink)
            .filter(|record| record.is_removed())
        {
            self.delete_cursor(&record.outbox, sink).await?;
        }

        if !snapshot.sink_names().contains(sink) {
            for id in [pause_id(sink), consumers::id(sink)] {
                self.delete(OPERATION, &id).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn delete_cursor(&self, outbox: &str, sink: &str) -> Result<()> {
        self.delete(OPERATION, &cursor_id(outbox, sink)).await
    }
}

//! Removal of routes by an operator. It leaves tombstones, so that it differs from a loss.

use bson::DateTime;
use toa_outbox_core::{
    error::Result,
    model::{route::RouteId, row::Date},
    store::feed::ordered::cursor_id,
};

use super::{
    RegistrationId, Registry, RemovedRegistration, SinkRecord, consumers,
    records::{Lossless, SinkControls, StoredSink, Tombstone},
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

        let masks: Vec<_> = selectors
            .iter()
            .map(|at| DateTime::from_millis(at.0))
            .collect();
        self.upsert(OPERATION, &id.encode(), |stored: &mut StoredSink, now| {
            stored
                .removed
                .retain(|entry| !routes.contains(&entry.route));
            for route in routes {
                stored.removed.push(Lossless::new(Tombstone {
                    route: route.clone(),
                    at: now,
                    masks: Some(masks.clone()),
                    cleaned: false,
                }));
            }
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
        self.update(OPERATION, &id.encode(), |stored: &mut StoredSink, now| {
            let dropped = stored
                .routes
                .extract_if(.., |entry| routes.contains(&entry.route));
            for entry in dropped {
                stored.removed.push(Lossless::new(Tombstone {
                    route: entry.route.clone(),
                    // Recovery would restore a route that is newer than its tombstone.
                    at: entry.since().max(now),
                    masks: None,
                    cleaned: false,
                }));
            }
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
        self.update(OPERATION, &id.encode(), |stored: &mut StoredSink, _| {
            for entry in &mut stored.removed {
                if entry.route == removed.route && Date::from(entry.at) == removed.at {
                    entry.cleaned = true;
                }
            }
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
            for id in [SinkControls::id(sink), consumers::id(sink)] {
                self.delete(OPERATION, &id).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn delete_cursor(&self, outbox: &str, sink: &str) -> Result<()> {
        self.delete(OPERATION, &cursor_id(outbox, sink)).await
    }
}

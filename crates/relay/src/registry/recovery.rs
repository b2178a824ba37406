//! Restores registrations and manifests that were lost because the registry was edited, dropped or
//! restored from a backup. An offline sink cannot register again, so rows would be completed
//! without it.
//!
//! Removal always leaves a tombstone, so a route that disappears without one was lost.

use toa_outbox_core::error::Result;

use super::{
    Registry, RegistrySnapshot,
    edit::{array, entries_for, remove_entries, set_default},
    outbox_id,
    outboxes::{add_names, widen_omit_window},
    records::{OutboxRecord, StoredRoute, StoredSink},
};

impl RegistrySnapshot {
    /// Returns the sinks of `previous` that have lost routes, each with only those routes.
    fn lost_sinks(&self, previous: &Self) -> Vec<StoredSink> {
        let mut lost = Vec::new();
        for old in previous.stored.values() {
            let routes: Vec<_> = old
                .routes
                .iter()
                .filter(|entry| self.has_lost_route(old, entry))
                .cloned()
                .collect();
            // This release cannot write a setting that it does not know.
            if !routes.is_empty() && !previous.unknown.contains_key(&old.id) {
                lost.push(StoredSink {
                    routes,
                    ..old.clone()
                });
            }
        }
        lost
    }

    /// Returns `true` if a route that `sink` had is gone without a tombstone.
    fn has_lost_route(&self, sink: &StoredSink, entry: &StoredRoute) -> bool {
        self.stored.get(&sink.id).is_none_or(|new| {
            // A backup can contain the tombstone of an earlier registration.
            let is_removed = new
                .removed
                .iter()
                .any(|tombstone| tombstone.route == entry.route && tombstone.at >= entry.since);
            new.route(&entry.route).is_none() && !is_removed
        })
    }

    fn has_lost(&self, name: &str, old: &OutboxRecord) -> bool {
        let is_subset = |old: &[String], new: &[String]| old.iter().all(|name| new.contains(name));
        self.outbox(name).is_none_or(|new| {
            !new.manifest.is_too_new()
                && (old.manifest.is_lost_in(&new.manifest)
                    || !is_subset(&old.ids, &new.ids)
                    || (old.declared && !new.declared)
                    || !is_subset(&old.discovered_by, &new.discovered_by)
                    || new.omit_window < old.omit_window)
        })
    }
}

impl Registry {
    /// Restores the outbox records and sink registrations that were deleted from the registry
    /// between the `previous` and the `current` snapshot. Returns `true` if there were any.
    pub(crate) async fn restore(
        &self,
        previous: &RegistrySnapshot,
        current: &RegistrySnapshot,
    ) -> Result<bool> {
        let sinks = current.lost_sinks(previous);
        let outboxes: Vec<_> = previous
            .outboxes
            .iter()
            .filter(|(name, old)| current.has_lost(name, old))
            .collect();

        // Merge instead of overwriting, because other instances may have written the record since.
        for (name, outbox) in &outboxes {
            let operation = "restoring the record of an outbox";
            self.upsert(operation, &outbox_id(name), |stored, _| {
                // The manifest holds the outbox's name and retention. `ids` are the UUIDs of the
                // collections that have had that name.
                outbox.manifest.restore(stored);
                add_names(stored, "ids", &outbox.ids)?;
                // `declared`: a relay or a writer has configured the outbox. `discoveredBy`: the
                // sinks that found it by discovery. `embedded`: its own service relays it.
                if outbox.declared {
                    stored.insert("declared", true);
                }
                add_names(stored, "discoveredBy", &outbox.discovered_by)?;
                // A stored `false` is kept, because an operator may have cleared the flag.
                set_default(stored, "embedded", outbox.embedded);
                // How long a writer that knows of no sink may go on omitting rows. The longer wins.
                widen_omit_window(stored, outbox.omit_window);
                Ok(())
            })
            .await?;
        }

        for sink in &sinks {
            let outbox = sink.id.outbox.as_ref();
            tracing::warn!(
                outbox = outbox.map(|outbox| previous.names([]).get(outbox).to_string()),
                sink = sink.id.sink,
                "sink registration was deleted, restoring it; use `toa-outbox sinks remove` to remove a sink"
            );
            self.restore_sink(sink).await?;
        }
        Ok(!sinks.is_empty() || !outboxes.is_empty())
    }

    /// Adds the routes of `sink` that are not registered, with their old times. Idempotent.
    async fn restore_sink(&self, sink: &StoredSink) -> Result<()> {
        let operation = "restoring a sink registration";
        let entries: Result<Vec<_>, _> = sink.routes.iter().map(bson::serialize_to_bson).collect();
        let entries = entries.map_err(|error| self.error(operation, error.to_string()))?;
        let routes: Vec<_> = sink
            .routes
            .iter()
            .map(|entry| entry.route.clone())
            .collect();

        self.upsert(operation, &sink.id.encode(), |stored, _| {
            // An instance may have registered the sink again since, and its settings win.
            set_default(stored, "kind", &sink.kind);
            set_default(stored, "order", sink.order.name());
            // `mandatory` retries messages that have no consumer. `grace` is how long rows wait for
            // a handler that no instance runs. From `activeAt` on, all writers store rows for the
            // sink.
            if let Some(mandatory) = sink.mandatory {
                set_default(stored, "mandatory", mandatory);
            }
            if let Some(grace) = sink.grace {
                set_default(stored, "abandonAfter", grace);
            }
            set_default(stored, "since", sink.since);
            set_default(stored, "activeAt", sink.active_at);

            for (route, entry) in routes.iter().zip(&entries) {
                if entries_for(stored, "routes", route)?.next().is_none() {
                    array(stored, "routes")?.push(entry.clone());
                }
            }
            // A restored backup may hold tombstones from before these routes were registered.
            remove_entries(stored, "removed", &routes)?;
            Ok(())
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use bson::{Document, doc};

    use crate::registry::snapshot::tests::{at, declared, snapshot};

    fn lost(current: &[Document]) -> Vec<String> {
        let previous = snapshot(&[declared(&["created", "deleted"])]);
        let sinks = snapshot(current).lost_sinks(&previous);
        let routes = sinks.iter().flat_map(|sink| &sink.routes);
        routes.map(|entry| entry.route.to_string()).collect()
    }

    #[test]
    fn route_missing_without_tombstone_is_lost() {
        assert_eq!(lost(&[]), ["hook/created", "hook/deleted"]);
        assert_eq!(lost(&[declared(&["created"])]), ["hook/deleted"]);
        assert!(lost(&[declared(&["created", "deleted"])]).is_empty());
    }

    #[test]
    fn tombstone_counts_only_if_it_follows_the_registration() {
        let removed_at = |seconds| {
            let mut sink = declared(&["created"]);
            let tombstone = doc! { "route": "hook/deleted", "at": at(seconds), "cleaned": true };
            sink.insert("removed", [tombstone]);
            [sink]
        };
        assert!(lost(&removed_at(20)).is_empty());
        assert_eq!(lost(&removed_at(1)), ["hook/deleted"]);
    }
}

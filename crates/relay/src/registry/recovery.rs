//! Restores registrations and manifests that were lost because the registry was edited, dropped or
//! restored from a backup. An offline sink cannot register again, so rows would be completed
//! without it.
//!
//! Removal always leaves a tombstone, so a route that disappears without one was lost.

use toa_outbox_core::error::Result;

use super::{
    Registry, RegistrySnapshot, outbox_id,
    records::{Lossless, OutboxRecord, StoredRoute, StoredSink},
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
                .any(|tombstone| tombstone.route == entry.route && tombstone.at >= entry.since());
            new.route(&entry.route).is_none() && !is_removed
        })
    }

    fn has_lost(&self, name: &str, old: &OutboxRecord) -> bool {
        let is_subset = |old: &[String], new: &[String]| old.iter().all(|name| new.contains(name));
        self.outbox(name).is_none_or(|new| {
            !new.manifest.is_too_new()
                && (old.manifest.is_lost_in(&new.manifest)
                    || !is_subset(old.ids(), new.ids())
                    || (old.declared && !new.declared)
                    || !is_subset(old.discovered_by(), new.discovered_by())
                    || new.omit_window() < old.omit_window())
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
            let id = outbox_id(name);
            self.upsert(operation, &id, |stored: &mut OutboxRecord, _| {
                outbox.manifest.restore(&mut stored.manifest);
                stored.add_ids(outbox.ids());
                stored.declared |= outbox.declared;
                stored.add_discoverers(outbox.discovered_by());
                // A stored `false` is kept, because an operator may have cleared the flag.
                stored.embedded.get_or_insert(outbox.is_embedded());
                stored.widen_omit_window(outbox.omit_window());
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
        let id = sink.id.encode();
        self.upsert(operation, &id, |stored: &mut StoredSink, _| {
            // An instance may have registered the sink again since, and its settings win.
            stored.kind.get_or_insert_with(|| sink.kind().to_owned());
            stored
                .order
                .get_or_insert_with(|| sink.order().name().to_owned());
            stored.mandatory = stored.mandatory.or(sink.mandatory);
            stored.abandon_after = stored.abandon_after.or(sink.abandon_after);
            stored.since.get_or_insert(sink.since());
            stored.active_at.get_or_insert(sink.active_at());

            for entry in &sink.routes {
                if stored.route(&entry.route).is_none() {
                    stored.routes.push(Lossless::new(StoredRoute {
                        since: Some(entry.since()),
                        ..StoredRoute::clone(entry)
                    }));
                }
            }
            // A restored backup may hold tombstones from before these routes were registered.
            stored
                .removed
                .retain(|tombstone| sink.route(&tombstone.route).is_none());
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

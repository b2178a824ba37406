//! Updates of [outbox records](super::OutboxRecord). Only the embedded flag is ever taken back.

use std::time::Duration;

use bson::{Document, doc};

use super::{Registry, RegistrySnapshot, millis, upsert};
use crate::{error::Result, store::Store};

impl Registry {
    /// Records that `collection` is declared as `component`.
    pub(crate) async fn declare(&self, collection: &str, component: &str) -> Result<()> {
        let fields = doc! { "components": union("$components", &[component]) };
        self.update_outbox(collection, fields).await
    }

    /// Announces a writer that omits rows while a snapshot younger than `window` shows no sink.
    ///
    /// The writer must load its first such snapshot after this call. A new sink then either appears
    /// in that snapshot, or finds the announcement and delays its activation.
    pub(crate) async fn allow_omitting(&self, collection: &str, window: Duration) -> Result<()> {
        let fields = doc! { "omitWindow": { "$max": ["$omitWindow", millis(window)] } };
        self.update_outbox(collection, fields).await
    }

    /// Flags an outbox as relayed by its service. Call this before the service writes a row.
    ///
    /// If the outbox is already in use, the discovering sinks in `snapshot` keep it.
    pub(crate) async fn embed(&self, store: &Store, snapshot: &RegistrySnapshot) -> Result<()> {
        let collection = store.collection();
        let is_used = match snapshot.outbox(collection) {
            Some(outbox) if outbox.embedded => return Ok(()),
            Some(outbox) if outbox.omit_window > 0 || !outbox.discovered_by.is_empty() => true,
            _ => store.has_rows().await?,
        };
        let active = snapshot.stored_in(None);
        let active = active.filter(|sink| is_used && !sink.routes.is_empty());
        let active: Vec<&str> = active.map(|sink| sink.id.sink.as_str()).collect();
        let mut fields = add_discoverers(&active);
        fields.insert("embedded", true);
        self.update_outbox(collection, fields).await
    }

    /// Records that discovering `sinks` are active on `collection`, unless it is embedded.
    #[cfg(feature = "sidecar")]
    pub(crate) async fn mark_discovered(&self, collection: &str, sinks: &[&str]) -> Result<()> {
        self.update_outbox(collection, add_discoverers(sinks)).await
    }

    /// Returns an embedded outbox to discovery. Returns `false` if it was not embedded.
    #[cfg(feature = "sidecar")]
    pub(crate) async fn clear_embedded(&self, collection: &str) -> Result<bool> {
        let mut filter = filter(collection);
        filter.insert("embedded", true);
        let update = doc! { "$set": { "embedded": false } };
        let request = self.sinks.update_one(filter, update);
        let result = super::timed(&self.sinks, "clearing the embedded flag", request).await?;
        Ok(result.matched_count > 0)
    }

    async fn update_outbox(&self, collection: &str, fields: Document) -> Result<()> {
        let (operation, update) = ("registering an outbox", vec![doc! { "$set": fields }]);
        let result = upsert(&self.sinks, operation, filter(collection), update).await;
        result.map(drop)
    }
}

pub(super) fn filter(collection: &str) -> Document {
    doc! { "_id": { "outbox": collection } }
}

/// Returns an expression for the array `field` with `names` added.
pub(super) fn union(field: &str, names: &[impl AsRef<str>]) -> Document {
    let names: Vec<&str> = names.iter().map(AsRef::as_ref).collect();
    doc! { "$setUnion": [{ "$ifNull": [field, []] }, { "$literal": names }] }
}

fn add_discoverers(sinks: &[&str]) -> Document {
    let added = union("$discoveredBy", sinks);
    doc! { "discoveredBy": { "$cond": ["$embedded", "$discoveredBy", added] } }
}

//! Updates of [outbox records](OutboxRecord). Only the embedded flag is ever taken back.

use std::time::Duration;

use toa_outbox_core::{
    error::{Error, Result},
    store::{Store, StoreRef},
};

use super::{Registry, RegistrySnapshot, millis, outbox_id, records::OutboxRecord};

impl Registry {
    /// Fails if the database can delete unfinished rows of an outbox that is about to be recorded.
    pub async fn refuse_hazards(&self, store: &dyn Store) -> Result<()> {
        let hazards = store.hazards().await?;
        if hazards.is_empty() {
            return Ok(());
        }

        let hazards: Vec<_> = hazards
            .iter()
            .map(|hazard| format!("{}; {}", hazard.cause, hazard.remedy))
            .collect();
        let problem = format!(
            "{} is not safe as an outbox: {}",
            store.outbox(),
            hazards.join("; also, ")
        );
        Err(Error::unsupported(self.database.name(), problem))
    }

    /// Announces a writer that omits rows while a snapshot younger than `window` shows no sink.
    ///
    /// The writer must load its first such snapshot after this call. A new sink then either appears
    /// in that snapshot, or finds the announcement and delays its activation.
    pub(crate) async fn allow_omitting(&self, name: &str, window: Duration) -> Result<()> {
        self.update_outbox(name, |outbox| outbox.widen_omit_window(millis(window)))
            .await
    }

    /// Flags an outbox as relayed by its service. Call this before the service writes a row.
    ///
    /// If the outbox is already in use, the discovering sinks in `snapshot` keep it.
    pub(crate) async fn embed(&self, store: &StoreRef, snapshot: &RegistrySnapshot) -> Result<()> {
        let name = store.outbox();
        let is_used = match snapshot.outbox(name) {
            Some(outbox) if outbox.is_embedded() => return Ok(()),
            Some(outbox) if outbox.omit_window() > 0 || !outbox.discovered_by().is_empty() => true,
            _ => store.has_rows().await?,
        };

        let active: Vec<&str> = snapshot
            .stored_in(None)
            .filter(|sink| is_used && !sink.routes.is_empty())
            .map(|sink| sink.id.sink.as_str())
            .collect();

        self.update_outbox(name, |outbox| {
            add_discoverers(outbox, &active);
            outbox.embedded = Some(true);
        })
        .await
    }

    /// Records that discovering `sinks` are active on the outbox, unless it is embedded.
    pub(crate) async fn mark_discovered(&self, name: &str, sinks: &[&str]) -> Result<()> {
        self.update_outbox(name, |outbox| add_discoverers(outbox, sinks))
            .await
    }

    /// Records the ids of the outboxes that were recreated since their manifests were written.
    pub async fn record_ids(&self, snapshot: &RegistrySnapshot) -> Result<()> {
        let names: Vec<_> = snapshot
            .outboxes
            .keys()
            .map(String::as_str)
            .filter(|name| snapshot.stored_name(name).is_some())
            .collect();

        for (name, id) in self.database.outbox_uuids(&names).await? {
            let record = snapshot.outbox(&name);
            if record.is_some_and(|record| !record.ids().contains(&id)) {
                self.update_outbox(&name, |outbox| outbox.add_ids(&[&id]))
                    .await?;
            }
        }
        Ok(())
    }

    /// Makes relays poll the outbox for `duration`, even if it has nothing to deliver.
    pub(crate) async fn announce_replay(&self, name: &str, duration: Duration) -> Result<()> {
        let operation = "announcing a replay";
        let id = outbox_id(name);
        self.update(operation, &id, |outbox: &mut OutboxRecord, now| {
            outbox.replaying_until = now.timestamp_millis() + millis(duration);
        })
        .await?;
        self.request_wake().await
    }

    /// Returns an embedded outbox to discovery. Returns `false` if it was not embedded.
    pub async fn clear_embedded(&self, name: &str) -> Result<bool> {
        let operation = "clearing the embedded flag";
        let id = outbox_id(name);
        self.update(operation, &id, |outbox: &mut OutboxRecord, _| {
            outbox.embedded.as_mut().is_some_and(std::mem::take)
        })
        .await
    }

    async fn update_outbox(
        &self,
        name: &str,
        edit: impl Fn(&mut OutboxRecord) + Sync,
    ) -> Result<()> {
        let operation = "registering an outbox";
        let id = outbox_id(name);
        self.upsert(operation, &id, |outbox, _| edit(outbox)).await
    }
}

fn add_discoverers(outbox: &mut OutboxRecord, sinks: &[&str]) {
    if !outbox.is_embedded() {
        outbox.add_discoverers(sinks);
    }
}

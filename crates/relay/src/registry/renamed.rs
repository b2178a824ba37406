//! Recognizes an outbox that was renamed, even if another one has taken its place.
//!
//! The registry knows an outbox by its name, so a renamed one looks new. Under a derived
//! name, its rows would be finished without the sinks and consumers of the former one.

use std::fmt;

use toa_outbox_core::{
    error::Result,
    store::{DatabaseRef, StoreOptions, StoreRef, backlog::RowFilter},
    telemetry::command::CliCommand,
};

use crate::registry::RegistrySnapshot;

/// An outbox that had another name, and has no component name of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RenamedOutbox {
    pub outbox: String,
    pub former: String,
    /// The former component name, unless some sinks would still not get the rows under that name.
    name: Option<String>,
}

impl RenamedOutbox {
    /// Includes those that are no longer named like an outbox.
    pub async fn find_all(
        database: &DatabaseRef,
        registry: &RegistrySnapshot,
    ) -> Result<Vec<Self>> {
        let known = registry.outboxes_by_id();
        let names = database.former_names(&known).await?;

        let renamed = names
            .into_iter()
            .filter(|(outbox, _)| registry.stored_name(outbox).is_none())
            .filter_map(|(outbox, former)| {
                let name = registry.stored_name(&former)?;
                // A declared sink belongs to its outbox, whatever the component names are.
                let is_discoverable = registry.component(&outbox).is_some()
                    && registry
                        .records(&former)
                        .iter()
                        .all(|sink| !sink.is_declared());
                Some(Self {
                    name: is_discoverable.then(|| name.clone()),
                    outbox,
                    former,
                })
            });
        Ok(renamed.collect())
    }

    /// Returns `false` if the outbox is known to have only finished rows.
    pub async fn has_unfinished_rows(&self, database: &DatabaseRef) -> bool {
        if database.check_name(&self.outbox).is_err() {
            return true;
        }
        let store = database.store(&self.outbox, StoreOptions::default());
        has_unfinished_rows(&store).await.unwrap_or(true)
    }
}

pub(super) async fn has_unfinished_rows(store: &StoreRef) -> Result<bool> {
    use RowFilter::{Dead, New, Partial, Scheduled};
    for kind in [New, Partial, Dead, Scheduled] {
        if store.stats(kind, 1).await?.rows > 0 {
            return Ok(true);
        }
    }
    store.has_waiting_rows().await
}

/// Formats the cause and the remedy.
impl fmt::Display for RenamedOutbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let outbox = &self.outbox;
        let former = &self.former;
        write!(f, "it was renamed from {former}, so its rows wait; ")?;
        match &self.name {
            Some(name) => {
                let init = CliCommand::init(outbox).option("--name", name);
                write!(f, "give it the name that it had with `{init}`")
            }
            None => write!(
                f,
                "rename it back, or move its unfinished rows to {former} as in \
                 docs/operations/backup.md#rotating-an-outbox"
            ),
        }
    }
}

//! Keeps the relay away from a tenant that is still being restored or copied.
//!
//! `mongorestore` and `pg_restore` fill a database gradually. The rows may arrive before or
//! after the manifest that shows them to be those of another tenant, and the finished rows before
//! the others. Both tools build the indexes last, so those mark the end.

use toa_outbox_core::{
    error::{Error, Result},
    store::{FinishedRows, StoreOptions, check::DriftKind},
};

use crate::registry::{Registry, RegistrySnapshot};

/// Fails if an outbox was not created here by a writer, and lacks its indexes. `is_quiet` says that
/// the tenant has had no insert lately.
pub(super) async fn check_finished(
    registry: &Registry,
    snapshot: &RegistrySnapshot,
    is_quiet: bool,
) -> Result<()> {
    let database = registry.database();
    let refuse = |cause: &str| {
        let problem = format!(
            "its rows wait for the end of a restore, because {cause}; if nothing is being \
             restored, run `toa-outbox init`"
        );
        Err(Error::unsupported(database.name(), problem))
    };

    let tables = database.list_outboxes(&|_| false).await?;
    if tables.is_empty() && snapshot.has_moved() {
        return refuse("it has the records of another database, but no outbox");
    }

    for (table, has_schema) in tables {
        let store = database.store(&table, StoreOptions::default());
        let needs_indexes = if snapshot.moved(&table).is_some() {
            // A script that copies a template builds none. It leaves no small outbox half done.
            has_schema || !is_quiet || !store.fits_one_insert().await?
        } else if snapshot.manifest(&table).is_none() {
            // A writer creates neither the schema nor finished rows.
            has_schema || store.finished_rows().await? == FinishedRows::Retained
        } else {
            false
        };
        if !needs_indexes {
            continue;
        }

        let drifts = store.drift(None).await?;
        if let Some(drift) = drifts.iter().find(|drift| drift.kind == DriftKind::Broken) {
            return refuse(&format!("{table} is incomplete ({})", drift.message));
        }
    }
    Ok(())
}

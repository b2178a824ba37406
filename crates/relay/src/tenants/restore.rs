//! Keeps the relay away from a tenant that is still being restored or copied.
//!
//! `mongorestore` and `pg_restore` fill a database gradually. The rows may arrive before or
//! after the manifest that shows them to be those of another tenant, and the finished rows before
//! the others. Both tools build the indexes last.

use toa_outbox_core::{
    error::{Error, Result},
    store::{FinishedRows, NewRows, StoreOptions, check::DriftKind},
};

use crate::registry::{Registry, RegistrySnapshot};

/// Fails if an outbox has had an earlier life, and lacks its indexes. `is_quiet` says that no
/// insert was hinted lately.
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

    let tables = database.outbox_names().await?;
    if tables.is_empty() && snapshot.has_moved() {
        return refuse("it has the records of another database, but no outbox");
    }

    let has_ended = is_quiet && may_end_without_indexes(registry, snapshot).await?;
    for table in tables {
        let store = database.store(&table, StoreOptions::default());
        let is_suspect = if snapshot.moved(&table).is_some() {
            !has_ended
        } else {
            snapshot.manifest(&table).is_none()
                && store.finished_rows().await? == FinishedRows::Retained
        };
        if !is_suspect {
            continue;
        }

        let drifts = store.drift(None).await?;
        if drifts.iter().any(|drift| drift.kind == DriftKind::Broken) {
            return refuse(&format!(
                "{table} was in use elsewhere and lacks its indexes"
            ));
        }
    }
    Ok(())
}

/// Returns `true` if a pause in the inserts marks the end of a copy that builds no indexes. That
/// needs a stream of all inserts, and rows in each outbox, whose copy might otherwise be yet to
/// start.
async fn may_end_without_indexes(registry: &Registry, snapshot: &RegistrySnapshot) -> Result<bool> {
    let new_rows = registry.database().capabilities().new_rows;
    if !matches!(new_rows, NewRows::Stream(_)) || !snapshot.has_moved() {
        return Ok(false);
    }

    for outbox in registry.find_moved(snapshot).await? {
        if !registry.is_filled(&outbox).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

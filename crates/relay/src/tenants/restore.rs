//! Keeps the relay away from a tenant that is still being restored or copied.
//!
//! `mongorestore` and `pg_restore` fill a database gradually. The rows may arrive before the
//! manifest that shows them to be those of another tenant, and the finished rows before the others.
//! Both tools build the indexes last.

use toa_outbox_core::{
    error::{Error, Result},
    store::{DatabaseRef, FinishedRows, NewRows, StoreOptions, check::DriftKind},
};

use crate::registry::RegistrySnapshot;

/// Fails if an outbox has had an earlier life, and lacks its indexes. `is_quiet` says that no
/// insert was hinted lately.
pub(super) async fn check_finished(
    database: &DatabaseRef,
    snapshot: &RegistrySnapshot,
    is_quiet: bool,
) -> Result<()> {
    // A script may copy only the documents. Where every insert is streamed, its end shows.
    let has_ended = is_quiet && matches!(database.capabilities().new_rows, NewRows::Stream(_));

    for table in database.outbox_names().await? {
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
            let problem = format!(
                "its rows wait for the end of a restore, because {table} was in use elsewhere and \
                 lacks its indexes; if nothing is being restored, run `toa-outbox init`"
            );
            return Err(Error::unsupported(database.name(), problem));
        }
    }
    Ok(())
}

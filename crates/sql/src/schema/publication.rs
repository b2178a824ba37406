//! Finds the tables that a PostgreSQL publication keeps the relay from changing.
//!
//! The rules depend on the replica identity, the publication's columns and row filter, and the
//! server's version. The server applies them when it plans a statement, so we ask it to plan some.

use toa_outbox_core::{
    error::Result,
    store::check::{Drift, DriftKind},
};

use crate::{connection::handle::SqlHandle, dialect::Dialect, error::SqlFailure, names::META};

impl SqlHandle {
    /// Reports each table of `outbox` whose rows the server refuses to update or delete.
    pub(crate) async fn publication_drift(&self, outbox: &str) -> Result<Vec<Drift>> {
        let mut drift = Vec::new();
        if self.dialect != Dialect::Postgres {
            return Ok(drift);
        }

        // Each table with any one of its columns, because an `UPDATE` must assign something.
        let tables = [
            (outbox.to_owned(), "state"),
            (format!("{outbox}_deliveries"), "due"),
            (format!("{outbox}_keys"), "seq"),
            (META.to_owned(), "body"),
        ];
        for (table, column) in tables {
            let quoted = self.dialect.quote(&table);
            // `EXPLAIN` changes nothing. There is no `WHERE false`, because the planner would then
            // skip the partitions, and not check them.
            let sql = format!(
                "EXPLAIN UPDATE {quoted} SET {column} = {column}; EXPLAIN DELETE FROM {quoted}"
            );

            let mut session = self.session("checking publications", &table).await?;
            // Other checks report missing tables and privileges.
            let result = session.script(&sql).await;
            if result.is_err_and(|error| SqlFailure::ReplicaIdentity.caused(&error)) {
                drift.push(Drift::new(
                    DriftKind::Broken,
                    format!(
                        "the database refuses to change rows of {table}, because a publication \
                         cannot use its replica identity"
                    ),
                    format!(
                        "run `ALTER TABLE {quoted} REPLICA IDENTITY DEFAULT`, also on any \
                         partitions, or remove the table from the publication"
                    ),
                ));
            }
        }

        Ok(drift)
    }
}

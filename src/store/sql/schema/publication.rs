//! Finds the tables that a PostgreSQL publication keeps the relay from changing.
//!
//! The rules depend on the replica identity, the publication's columns and row filter, and the
//! server's version. The server applies them when it plans a statement, so we ask it to plan some.

use crate::{
    error::{Result, SqlFailure},
    store::{
        check::{Drift, DriftKind},
        sql::{dialect::Dialect, names::META, rows::table::Table},
    },
};

impl Table {
    pub(crate) async fn publication_drift(&self) -> Result<Vec<Drift>> {
        let mut drift = Vec::new();
        if self.dialect() != Dialect::Postgres {
            return Ok(drift);
        }
        let tables = [
            (self.name.clone(), "state"),
            (self.deliveries(), "due"),
            (format!("{}_keys", self.name), "seq"),
            (META.to_owned(), "body"),
        ];
        for (table, column) in tables {
            let quoted = self.dialect().quote(&table);
            // A constant condition would leave out the partitions.
            let sql = format!(
                "EXPLAIN UPDATE {quoted} SET {column} = {column}; EXPLAIN DELETE FROM {quoted}"
            );
            let mut session = self
                .database
                .session("checking publications", &table)
                .await?;
            // Other checks report missing tables and privileges.
            let result = session.script(&sql).await;
            if result.is_err_and(|error| error.is_sql(SqlFailure::ReplicaIdentity)) {
                drift.push(Drift {
                    kind: DriftKind::Broken,
                    message: format!(
                        "the database refuses to change rows of {table}, because a publication \
                         cannot use its replica identity"
                    ),
                    remedy: format!(
                        "run `ALTER TABLE {quoted} REPLICA IDENTITY DEFAULT`, also on any \
                         partitions, or remove the table from the publication"
                    ),
                });
            }
        }
        Ok(drift)
    }
}

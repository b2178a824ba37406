//! Finds the triggers and rules on an outbox that we did not create.
//!
//! Any of them can delete or discard a row before its delivery. Their code is not examined.

use toa_outbox_core::{
    error::Result,
    store::check::{Drift, DriftKind},
};

use crate::{
    connection::{driver::NO_PARAMS, handle::SqlHandle},
    dialect::Dialect,
    schema::columns::State::Finished,
};

impl SqlHandle {
    /// Returns a warning for each trigger or rule on `table` that is not ours. MySQL hides triggers
    /// from a user without the `TRIGGER` privilege, who therefore gets no warnings.
    pub(crate) async fn foreign_trigger_drift(&self, table: &str) -> Result<Vec<Drift>> {
        // The excluded names are those of the triggers that our migrations create. PostgreSQL's
        // internal triggers implement foreign keys.
        let sql = match self.dialect {
            Dialect::Postgres => format!(
                "SELECT 'trigger ' || tgname::text FROM pg_trigger \
                 WHERE tgrelid = to_regclass('{table}') AND NOT tgisinternal \
                 AND tgname NOT IN ('toa_outbox_check', '{table}_number') \
                 UNION ALL SELECT 'rule ' || rulename::text FROM pg_rewrite \
                 WHERE ev_class = to_regclass('{table}')"
            ),
            Dialect::MySql => format!(
                "SELECT CAST(concat('trigger ', trigger_name) AS binary) \
                 FROM information_schema.triggers \
                 WHERE event_object_schema = database() AND event_object_table = '{table}' \
                 AND trigger_name NOT IN ('{table}_guard', '{table}_count', '{table}_number')"
            ),
            Dialect::Sqlite => format!(
                "SELECT 'trigger ' || name FROM sqlite_master \
                 WHERE type = 'trigger' AND tbl_name = '{table}' COLLATE NOCASE AND name NOT IN \
                 ('{table}_inserted', '{table}_updated', '{table}_deleted', '{table}_number')"
            ),
        };
        let objects = self.catalog(NO_PARAMS, &sql).await?;

        let warnings = objects.iter().map(|object| {
            Drift::new(
                DriftKind::Unmanaged,
                format!("{object} is not part of the outbox's schema, and could lose events"),
                format!(
                    "make sure that it skips no insert or update, and deletes only rows with \
                     state = {Finished}"
                ),
            )
        });
        Ok(warnings.collect())
    }
}

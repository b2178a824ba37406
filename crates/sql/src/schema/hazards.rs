//! Finds the table options and constraints that make the database delete unfinished rows.

use toa_outbox_core::{error::Result, store::Hazard};

use crate::{
    connection::{driver::NO_PARAMS, handle::SqlHandle, record::Record},
    dialect::Dialect,
};

impl SqlHandle {
    /// Returns the ways in which the outbox `name` can lose rows: an unlogged table or partition, a
    /// storage engine without transactions, or a foreign key that cascades deletes into it.
    pub(crate) async fn find_hazards(&self, name: &str) -> Result<Vec<Hazard>> {
        // Each query returns the kind of a hazard and the name of its object.
        let sql = match self.dialect {
            // `confdeltype = 'c'` is `ON DELETE CASCADE`. `conparentid = 0` leaves out the copies
            // of a constraint that PostgreSQL makes for partitions.
            Dialect::Postgres => format!(
                "SELECT 'unlogged'::text, relname::text FROM pg_class \
                 WHERE relpersistence = 'u' \
                 AND oid = ANY (to_regclass('{name}')::oid || ARRAY(SELECT inhrelid \
                 FROM pg_inherits WHERE inhparent = to_regclass('{name}'))) \
                 UNION ALL SELECT 'cascade', confrelid::regclass::text FROM pg_constraint \
                 WHERE conrelid = to_regclass('{name}') AND confdeltype = 'c' AND conparentid = 0"
            ),
            Dialect::MySql => format!(
                "SELECT CAST('engine' AS binary), CAST(engine AS binary) \
                 FROM information_schema.tables WHERE table_schema = database() \
                 AND table_name = '{name}' AND engine <> 'InnoDB' \
                 UNION ALL SELECT CAST('cascade' AS binary), CAST(referenced_table_name AS binary) \
                 FROM information_schema.referential_constraints \
                 WHERE constraint_schema = database() AND table_name = '{name}' \
                 AND delete_rule = 'CASCADE'"
            ),
            // SQLite lists a foreign key once per column, and `seq = 0` keeps the first.
            Dialect::Sqlite => format!(
                "SELECT 'cascade', \"table\" FROM pragma_foreign_key_list('{name}') \
                 WHERE on_delete = 'CASCADE' AND seq = 0"
            ),
        };

        let records = self
            .query("reading the catalog", name, &sql, NO_PARAMS)
            .await?;
        Ok(records
            .iter()
            .filter_map(|record| self.describe_hazard(name, record))
            .collect())
    }

    fn describe_hazard(&self, table: &str, record: &Record) -> Option<Hazard> {
        let object = record.text(1).ok()?;
        let (cause, remedy) = match record.text(0).ok()? {
            "unlogged" => (
                format!("table {object} is unlogged, so a crash or failover deletes its rows"),
                format!("run: ALTER TABLE {} SET LOGGED", self.dialect.quote(object)),
            ),
            "engine" => (
                format!("the table has the engine {object}, which can lose committed rows"),
                format!(
                    "run: ALTER TABLE {} ENGINE = InnoDB",
                    self.dialect.quote(table)
                ),
            ),
            _ => (
                format!(
                    "its foreign key to {object} has ON DELETE CASCADE, which deletes undelivered \
                     rows"
                ),
                "drop that foreign key, or give it ON DELETE SET NULL".into(),
            ),
        };

        Some(Hazard { cause, remedy })
    }
}

//! Finds renamed outboxes, and detaches what they have left behind.
//!
//! Triggers and foreign keys follow a table when it is renamed, but the tables that belong to it
//! keep their names. A new outbox with the old name would then share them with the renamed one.
//!
//! A *stale link* is such a trigger or foreign key. It belongs to the `Outbox` or the `Keys`
//! [section](super::section::Section) of the schema.

use toa_outbox_core::error::Result;

use super::section::Section;
use crate::{
    connection::{driver::NO_PARAMS, handle::SqlHandle, record::Record, session::Session},
    dialect::Dialect,
};

/// A trigger or foreign key of ours that connects the tables of different outboxes.
pub(super) struct StaleLink {
    pub(crate) problem: String,
    repair: String,
}

impl SqlHandle {
    /// Returns each table whose indexes are named after another one, and that name.
    pub(crate) async fn renamed_tables(&self) -> Result<Vec<(String, String)>> {
        let sql = match self.dialect {
            Dialect::Postgres => {
                "SELECT tablename::text, indexname::text FROM pg_indexes \
                 WHERE schemaname = current_schema() AND strpos(indexname, '_by_event') > 0"
            }
            Dialect::MySql => {
                "SELECT CAST(table_name AS binary), CAST(index_name AS binary) \
                 FROM information_schema.statistics WHERE table_schema = database() \
                 AND column_name = 'event_id'"
            }
            Dialect::Sqlite => "SELECT tbl_name, name FROM sqlite_master WHERE type = 'index'",
        };

        let indexes = self
            .query("reading the catalog", "*", sql, NO_PARAMS)
            .await?;
        let renamed = indexes.iter().filter_map(|index| {
            let table = index.text(0).ok()?;
            let (former, _) = index.text(1).ok()?.rsplit_once("_by_event")?;
            (table != former).then(|| (table.to_owned(), former.to_owned()))
        });
        Ok(renamed.collect())
    }

    pub(super) async fn find_stale_links(
        &self,
        section: Section,
        table: &str,
    ) -> Result<Vec<StaleLink>> {
        let mut session = self.session("reading the catalog", table).await?;
        self.stale_links(&mut session, section, table).await
    }

    /// Call this before running the section's DDL, and again afterwards.
    pub(super) async fn remove_stale_links(
        &self,
        session: &mut Session,
        section: Section,
        table: &str,
    ) -> Result<()> {
        for stale_link in self.stale_links(session, section, table).await? {
            session.script(&stale_link.repair).await?;
        }
        Ok(())
    }

    /// Finds the foreign keys and triggers of `section` that tie `table` to another outbox.
    async fn stale_links(
        &self,
        session: &mut Session,
        section: Section,
        table: &str,
    ) -> Result<Vec<StaleLink>> {
        // Each query returns the name of the object, and that of the table it is tied to.
        let sql = match (self.dialect, section) {
            // A foreign key from our deliveries to a table other than `table`. `conparentid = 0`
            // leaves out the copies that PostgreSQL makes for partitions.
            (Dialect::Postgres, Section::Outbox) => format!(
                "SELECT conname::text, confrelid::regclass::text FROM pg_constraint \
                 WHERE conrelid = to_regclass('{table}_deliveries') AND conparentid = 0 \
                 AND pg_get_constraintdef(oid) LIKE 'FOREIGN KEY (row_id)%' \
                 AND confrelid <> to_regclass('{table}')"
            ),
            // The same, but only once `table` exists, because the repair points the key at it.
            (Dialect::MySql, Section::Outbox) => format!(
                "SELECT CAST(constraint_name AS binary), CAST(referenced_table_name AS binary) \
                 FROM information_schema.key_column_usage WHERE table_schema = database() \
                 AND table_name = '{table}_deliveries' AND column_name = 'row_id' \
                 AND referenced_table_name <> '{table}' AND '{table}' IN \
                 (SELECT table_name FROM information_schema.tables WHERE table_schema = database())"
            ),
            // A numbering trigger whose function is named after another table. That name starts at
            // character 19, after the prefix.
            (Dialect::Postgres, Section::Keys) => format!(
                "SELECT tgname::text, substr(proname, 19) FROM pg_trigger \
                 JOIN pg_proc ON pg_proc.oid = tgfoid WHERE tgrelid = to_regclass('{table}') \
                 AND starts_with(proname, 'toa_outbox_number_') \
                 AND proname <> 'toa_outbox_number_{table}'"
            ),
            // Our triggers are recognized by their bodies. One is stale if it is on `table` under
            // another outbox's name, or has this outbox's name but is on another table.
            (Dialect::Sqlite, Section::Outbox | Section::Keys) => {
                let (body, names) = if section == Section::Keys {
                    ("*_keys*ON CONFLICT (msg_key)*", format!("'{table}_number'"))
                } else {
                    let names = format!("'{table}_inserted', '{table}_updated', '{table}_deleted'");
                    ("*_usage*SET bytes = bytes*", names)
                };
                format!(
                    "SELECT name, tbl_name FROM sqlite_master WHERE type = 'trigger' \
                     AND sql GLOB '{body}' AND (tbl_name = '{table}') <> (name IN ({names}))"
                )
            }
            // MySQL's numbering triggers keep working after a rename, and `require_trigger_names`
            // protects their names. The other sections have no links.
            _ => return Ok(Vec::new()),
        };

        let records = session.query(&sql, NO_PARAMS).await?;
        Ok(records
            .iter()
            .filter_map(|record| self.describe_link(section, table, record))
            .collect())
    }

    /// Describes a stale link, and builds the SQL that repairs it: a trigger is dropped, and a
    /// foreign key is pointed at `table`. `record` has the link's name and that of the other table.
    ///
    /// Returns `None` if a name is not UTF-8, or the link's name has a quote. Such a link is not
    /// ours.
    fn describe_link(&self, section: Section, table: &str, record: &Record) -> Option<StaleLink> {
        let name = record
            .text(0)
            .ok()
            .filter(|name| !name.contains(['"', '`']))?;
        let other = record.text(1).ok()?;

        let object = self.dialect.quote(name);
        let quoted = self.dialect.quote(table);
        let alter = format!("ALTER TABLE {table}_deliveries");
        let add_key =
            format!("ADD FOREIGN KEY (row_id) REFERENCES {quoted} (id) ON DELETE CASCADE");

        // The new foreign key is not validated, because deliveries of the other table's rows may
        // remain. `init` deletes those afterwards.
        let (kind, repair) = match (self.dialect, section) {
            (Dialect::Sqlite, _) => ("trigger", format!("DROP TRIGGER {object}")),
            (_, Section::Keys) => ("trigger", format!("DROP TRIGGER {object} ON {quoted}")),
            (Dialect::Postgres, _) => (
                "foreign key",
                format!("{alter} DROP CONSTRAINT {object}, {add_key} NOT VALID"),
            ),
            (Dialect::MySql, _) => (
                "foreign key",
                format!(
                    "SET SESSION foreign_key_checks = 0; {alter} DROP FOREIGN KEY {object}; \
                     {alter} {add_key}"
                ),
            ),
        };

        let problem = format!("{kind} {name} is left from the renaming of table {other}");
        Some(StaleLink { problem, repair })
    }
}

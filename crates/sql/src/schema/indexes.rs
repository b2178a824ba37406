//! The keys and indexes that we rely on, which are recognized by their definitions.
//!
//! Names prove nothing: a renamed table keeps those of its indexes, and a copy gets new ones.

use toa_outbox_core::error::Result;

use super::{
    columns::{
        State::{Finished, New},
        unconfirmed_condition,
    },
    duplicates,
    section::Section,
};
use crate::{
    connection::{
        driver::{NO_PARAMS, Params},
        handle::SqlHandle,
        record::Record,
        session::Session,
    },
    dialect::Dialect,
};

const OPERATION: &str = "reading the indexes";
const CREATE_KEY_INDEX: &str = "creating the key index";

/// Pairs of a [hint](Dialect::indexed) with the default name of an index, and one with its real
/// name.
pub(crate) type Hints = Vec<(String, String)>;

/// An index as the DDL creates it.
struct Index {
    /// The suffix of its table.
    table: &'static str,
    /// Follows the table's name in the default name of the index.
    name: &'static str,
    columns: &'static str,
    /// The condition of a partial index, or empty.
    condition: String,
}

const PRIMARY_KEY: &str = "pkey";
const EVENT_KEY: &str = "by_event";

impl Index {
    /// Returns the indexes that the tables of `section`, one part of the schema, must have. Those
    /// of each table start with its primary key.
    fn required(section: Section, dialect: Dialect) -> Vec<Self> {
        let is_mysql = dialect == Dialect::MySql;
        // `table` is a suffix to the name of the section's main table, and empty for that table
        // itself. An empty `condition` indexes all rows.
        let index = |table, name, columns, condition: &str| Self {
            table,
            name,
            columns,
            // MySQL has no partial indexes.
            condition: if is_mysql { "" } else { condition }.to_owned(),
        };
        // Without a condition on `state`, these two indexes need it as their first column.
        let (new, by_key) = if is_mysql {
            ("state, not_before, id", "state, msg_key, seq")
        } else {
            ("not_before, id", "msg_key, seq")
        };

        let deliveries = |name, columns, condition| index("_deliveries", name, columns, condition);
        match section {
            Section::Meta => vec![index("", PRIMARY_KEY, "kind, name", "")],
            Section::Keys => vec![index("_keys", PRIMARY_KEY, "msg_key", "")],
            Section::Inbox => vec![index("", PRIMARY_KEY, "message_key", "")],
            Section::Endpoints => vec![index("", PRIMARY_KEY, "id", "")],
            Section::Outbox => vec![
                index("", PRIMARY_KEY, "id", ""),
                index("", EVENT_KEY, "event_id", ""),
                // The unfinished rows, by the time at which they are due.
                index(
                    "",
                    "due",
                    "state, pending, id",
                    &format!("state < {Finished}"),
                ),
                // The rows without recorded deliveries: by their schedule, and in key order.
                index("", "new", new, &format!("state = {New}")),
                index("", "by_key", by_key, &format!("state = {New} AND seq > 0")),
                // The finished rows, for expiry.
                index("", "done", "done_at, id", &format!("state = {Finished}")),
                // The rows that something other than a relay has marked as finished. MySQL has the
                // condition in the generated column `unconfirmed_at`.
                match unconfirmed_condition(dialect) {
                    Some(condition) => index("", "unconfirmed", "done_at, id", &condition),
                    None => index("", "unconfirmed", "unconfirmed_at, id", ""),
                },
                // The deliveries that are outstanding, in key order, dead, or dropped by the sink.
                deliveries(PRIMARY_KEY, "row_id, sink, label", ""),
                deliveries("due", "sink, label, due, row_id", "due IS NOT NULL"),
                deliveries("by_key", "sink, msg_key, seq", "seq IS NOT NULL"),
                deliveries("dead", "dead_at, row_id", "dead_at IS NOT NULL"),
                deliveries("dead_sink", "sink, dead_at, row_id", "dead_at IS NOT NULL"),
                deliveries(
                    "unroutable",
                    "sink, unroutable, row_id",
                    "unroutable IS NOT NULL",
                ),
            ],
        }
    }

    /// The optional index of the finished rows by key.
    fn history(dialect: Dialect) -> Self {
        Self {
            table: "",
            name: "history",
            columns: "msg_key, done_at, id",
            condition: match dialect {
                Dialect::MySql => String::new(),
                Dialect::Postgres | Dialect::Sqlite => {
                    "msg_key IS NOT NULL AND done_at IS NOT NULL".into()
                }
            },
        }
    }

    fn is_unique(&self) -> bool {
        [PRIMARY_KEY, EVENT_KEY].contains(&self.name)
    }

    fn is_met_by(&self, existing: &Existing, dialect: Dialect) -> bool {
        let columns = normalize(self.columns);
        // PostgreSQL requires the unique keys of a partitioned table to include its partition key.
        let is_widened = existing.is_partitioned
            && self.is_unique()
            && self.table.is_empty()
            && existing.columns.starts_with(&format!("{columns},"));
        let needs_primary = dialect == Dialect::MySql && self.name == PRIMARY_KEY;

        (existing.columns == columns || is_widened)
            && existing.condition == normalize(&self.condition)
            && existing.is_unique == self.is_unique()
            && (!needs_primary || existing.name == "PRIMARY")
    }

    /// Returns what follows the table's name in the definition.
    fn definition(&self) -> String {
        match self.condition.as_str() {
            "" => format!("({})", self.columns),
            condition => format!("({}) WHERE {condition}", self.columns),
        }
    }
}

/// A usable B-tree index. The columns and the condition are [normalized](normalize).
struct Existing {
    name: String,
    columns: String,
    condition: String,
    is_unique: bool,
    is_partitioned: bool,
}

impl Existing {
    /// Reads a record of [`SqlHandle::indexes`]. Returns `None` for an index that is not a B-tree,
    /// or whose names are not UTF-8.
    fn read(record: &Record) -> Option<Self> {
        let definition = record.text(2).unwrap_or_default().to_lowercase();
        let condition: String = definition
            .split(|c: char| c.is_whitespace() || "()".contains(c))
            .skip_while(|word| *word != "where")
            .skip(1)
            .collect();

        Some(Self {
            name: record.text(0).ok()?.to_owned(),
            columns: normalize(record.text(1).ok()?),
            condition: normalize(&condition),
            is_unique: record.text(3).is_ok(),
            // Only PostgreSQL returns this column.
            is_partitioned: record.text(4).is_ok(),
        })
    }

    /// Returns `false` if the name would need escaping in a hint.
    fn has_plain_name(&self) -> bool {
        !self.name.contains(['"', '`', '$'])
    }
}

/// Removes the differences between the ways in which people and databases write a definition.
fn normalize(sql: &str) -> String {
    let is_noise = |c: char| c.is_whitespace() || "()\"`".contains(c);
    sql.to_lowercase().replace(is_noise, "")
}

/// Returns `ddl` without the statements that create indexes, which go by name.
pub(super) fn without_indexes(ddl: &str) -> String {
    let creates_index = |statement: &str| {
        let starts = |prefix| statement.trim_start().starts_with(prefix);
        starts("CREATE INDEX") || starts("CREATE UNIQUE INDEX")
    };

    ddl.split_inclusive(";\n")
        .filter(|statement| !creates_index(statement))
        .collect()
}

/// Returns the statement with which a migration tool indexes the finished rows by key.
pub(super) fn key_index_ddl(dialect: Dialect, schema: Option<&str>, table: &str) -> String {
    let index = Index::history(dialect);
    let if_missing = match dialect {
        Dialect::MySql => "/*M! IF NOT EXISTS */",
        Dialect::Postgres | Dialect::Sqlite => "IF NOT EXISTS",
    };

    let qualified = dialect.qualify(schema, table);
    let name = index.name;
    let definition = index.definition();
    format!("CREATE INDEX {if_missing} {table}_{name} ON {qualified} {definition};")
}

impl SqlHandle {
    /// Returns the indexes of `table` that queries can use, from the catalog. Leaves out those that
    /// are invalid, hidden from the planner, or on PostgreSQL not B-trees.
    async fn indexes(&self, session: &mut Session, table: &str) -> Result<Vec<Existing>> {
        let mut params = Params::default();
        let table = params.bind(table);

        // Each query returns an index's name, its columns, a text that ends with its `WHERE`
        // condition, and `'y'` or null for whether it is unique. PostgreSQL adds whether it is
        // partitioned. On the others, a column that is an expression, a prefix, descending or
        // specially collated becomes `-`, so that the index matches none of ours.
        let sql = match self.dialect {
            Dialect::Postgres => format!(
                "SELECT relname::text, \
                 substring(pg_get_indexdef(oid) FROM 'USING btree [(]([^)]*)[)]'), \
                 ' WHERE ' || pg_get_expr(indpred, indrelid), CASE WHEN indisunique THEN 'y' END, \
                 CASE WHEN relkind = 'I' THEN 'y' END FROM pg_index JOIN pg_class ON oid = indexrelid \
                 WHERE indrelid = to_regclass({table}) AND indisvalid"
            ),
            // Only MySQL executes `/*!80000 */`, and only MariaDB `/*M!100600 */`.
            Dialect::MySql => format!(
                "SELECT CAST(index_name AS binary), CAST(group_concat(\
                 IF(sub_part IS NULL AND `collation` = 'A', coalesce(column_name, '-'), '-') \
                 ORDER BY seq_in_index) AS binary), NULL, IF(max(non_unique) = 0, 'y', NULL) \
                 FROM information_schema.statistics WHERE table_schema = database() \
                 AND table_name = {table} /*!80000 AND is_visible = 'YES' */ \
                 /*M!100600 AND ignored = 'NO' */ GROUP BY index_name"
            ),
            // An integer primary key is not listed as an index, so the `UNION` adds it.
            Dialect::Sqlite => format!(
                "SELECT list.name, (SELECT group_concat(\
                 iif(\"desc\" = 0 AND upper(coll) = 'BINARY', coalesce(name, '-'), '-')) \
                 FROM pragma_index_xinfo(list.name) WHERE key), \
                 (SELECT sql FROM sqlite_master WHERE type = 'index' AND name = list.name), \
                 iif(\"unique\", 'y', NULL) FROM pragma_index_list({table}) list \
                 UNION ALL SELECT '', group_concat(name), NULL, 'y' \
                 FROM pragma_table_info({table}) WHERE pk > 0 HAVING count(*) = 1"
            ),
        };

        let records = session.query(&sql, &params).await?;
        Ok(records.iter().filter_map(Existing::read).collect())
    }

    /// Pairs each index that the section needs with an existing one, if there is any.
    async fn match_indexes(
        &self,
        session: &mut Session,
        section: Section,
        table: &str,
    ) -> Result<Vec<(Index, Option<Existing>)>> {
        let mut matches = Vec::new();
        let mut existing = Vec::new();
        for index in Index::required(section, self.dialect) {
            // Each table's indexes start with its primary key.
            if index.name == PRIMARY_KEY {
                let table = format!("{table}{}", index.table);
                existing = self.indexes(session, &table).await?;
            }

            let position = existing
                .iter()
                .position(|candidate| index.is_met_by(candidate, self.dialect));
            matches.push((index, position.map(|position| existing.remove(position))));
        }

        Ok(matches)
    }

    async fn find_indexes(
        &self,
        section: Section,
        table: &str,
    ) -> Result<Vec<(Index, Option<Existing>)>> {
        let mut session = self.session(OPERATION, table).await?;
        self.match_indexes(&mut session, section, table).await
    }

    /// Describes the first key or index that the section lacks.
    pub(super) async fn missing_index(
        &self,
        section: Section,
        table: &str,
    ) -> Result<Option<String>> {
        let matches = self.find_indexes(section, table).await?;
        let missing = matches.iter().find(|(_, existing)| existing.is_none());
        Ok(missing.map(|(index, _)| {
            let table = format!("{table}{}", index.table);
            let kind = if index.is_unique() {
                "unique index"
            } else {
                "index"
            };
            let name = index.name;
            let definition = index.definition();
            format!("index {table}_{name} is missing: there is no {kind} on {table} {definition}")
        }))
    }

    /// Returns `true` if a partitioned outbox accepts several rows with one `event_id`.
    pub(crate) async fn allows_duplicate_ids(&self, table: &str) -> Result<bool> {
        let matches = self.find_indexes(Section::Outbox, table).await?;
        Ok(matches.iter().any(|(index, existing)| {
            index.name == EVENT_KEY
                && existing
                    .as_ref()
                    .is_some_and(|existing| existing.columns != index.columns)
        }))
    }

    /// Returns the hints for the indexes of `outbox` that do not have their default names.
    pub(crate) async fn index_hints(&self, outbox: &str) -> Result<Hints> {
        let matches = self.find_indexes(Section::Outbox, outbox).await?;
        let hints = matches.into_iter().filter_map(|(index, existing)| {
            let table = format!("{outbox}{}", index.table);
            let existing = existing.filter(Existing::has_plain_name)?;
            let default = self.dialect.indexed(&table, index.name);
            Some((default, self.dialect.hint(&table, &existing.name)))
        });
        Ok(hints.filter(|(default, real)| default != real).collect())
    }

    /// Creates the indexes that the section lacks, with a number in their names if those are taken.
    pub(super) async fn create_indexes(
        &self,
        session: &mut Session,
        section: Section,
        table: &str,
    ) -> Result<()> {
        for (index, existing) in self.match_indexes(session, section, table).await? {
            if existing.is_none() {
                self.create_index(session, &index, table).await?;
            }
        }
        Ok(())
    }

    /// Returns the name of the index of the finished rows by key, if `table` has one.
    pub(crate) async fn find_key_index(&self, table: &str) -> Result<Option<String>> {
        let mut session = self.session(OPERATION, table).await?;
        self.match_key_index(&mut session, table).await
    }

    async fn match_key_index(&self, session: &mut Session, table: &str) -> Result<Option<String>> {
        let index = Index::history(self.dialect);
        let existing = self.indexes(session, table).await?;
        Ok(existing
            .into_iter()
            .find(|candidate| {
                index.is_met_by(candidate, self.dialect) && candidate.has_plain_name()
            })
            .map(|found| found.name))
    }

    pub(crate) async fn create_key_index(&self, table: &str) -> Result<()> {
        if self.dialect == Dialect::Postgres && self.find_key_index(table).await?.is_none() {
            self.create_key_index_concurrently(table).await?;
        }

        // On a partitioned table, this only attaches the indexes of the partitions.
        let mut session = self.ddl_session(CREATE_KEY_INDEX, table).await?;
        if self.match_key_index(&mut session, table).await?.is_none() {
            let index = Index::history(self.dialect);
            self.create_index(&mut session, &index, table).await?;
            if self.match_key_index(&mut session, table).await?.is_none() {
                return Err(self.unsupported(format!(
                    "a partition of {table} has an invalid index on ({}); drop that index, then \
                     run this command again",
                    index.columns
                )));
            }
        }

        session.commit().await
    }

    /// Builds the optional index of finished rows by key on a PostgreSQL table, or on each of its
    /// partitions, without blocking writers.
    ///
    /// An interrupted build leaves an invalid index behind. That is dropped and built again, if its
    /// name and columns show that it is ours.
    async fn create_key_index_concurrently(&self, table: &str) -> Result<()> {
        let index = Index::history(self.dialect);
        let mut params = Params::default();
        let root = params.bind(table);
        let suffix = index.name;
        let columns = index.columns;
        // One record for the table, or for each partition: its qualified name, our invalid index on
        // it, its OID if it is a partition, and the process that is building an index on it.
        let sql = format!(
            "SELECT format('%s.%I', relnamespace::regnamespace, relname), \
             (SELECT min(format('%s.%I', i.relnamespace::regnamespace, i.relname)) \
             FROM pg_index JOIN pg_class i ON i.oid = indexrelid WHERE indrelid = t.oid \
             AND NOT indisvalid AND rtrim(i.relname, '_0123456789') = '{table}_{suffix}' \
             AND strpos(pg_get_indexdef(i.oid), '({columns})') > 0), \
             CASE WHEN relispartition THEN oid::text END, \
             (SELECT min(pid)::text FROM pg_stat_progress_create_index JOIN pg_locks USING (pid) \
             WHERE datname = current_database() AND relation = t.oid) \
             FROM pg_class t WHERE relkind = 'r' AND oid IN \
             (SELECT to_regclass({root}) UNION SELECT relid FROM pg_partition_tree(to_regclass({root})))"
        );

        // `CONCURRENTLY` cannot run in a transaction, so each statement gets a session of its own.
        let start = || self.session(CREATE_KEY_INDEX, table);
        for record in self.query(OPERATION, table, &sql, &params).await? {
            let leaf = record.text(0)?;
            // An index is also invalid while it is being built, and must not be dropped then.
            if let Some(pid) = record.text_opt(3)? {
                return Err(self.unsupported(format!(
                    "server process {pid} is still building an index on {leaf}; wait for it, or \
                     end it with `SELECT pg_cancel_backend({pid})`, then run this command again"
                )));
            }

            if let Some(invalid) = record.text_opt(1)? {
                let sql = format!("DROP INDEX CONCURRENTLY IF EXISTS {invalid}");
                start().await?.run_alone(&sql).await?;
            }

            let mut session = start().await?;
            if self.match_key_index(&mut session, leaf).await?.is_none() {
                // Index names are unique per schema, so that of a partition includes its OID.
                let name = match record.text_opt(2)? {
                    Some(oid) => format!("{table}_{suffix}_{oid}"),
                    None => self.free_name(&mut session, table, suffix).await?,
                };
                let definition = index.definition();
                let sql = format!("CREATE INDEX CONCURRENTLY {name} ON {leaf} {definition}");
                session.run_alone(&sql).await?;
            }
        }

        Ok(())
    }

    async fn create_index(&self, session: &mut Session, index: &Index, table: &str) -> Result<()> {
        let table = format!("{table}{}", index.table);
        if self.dialect == Dialect::Postgres && index.is_unique() {
            duplicates::resolve(session, &table, index.columns).await?;
        }

        let quoted = self.dialect.quote(&table);
        let definition = index.definition();
        let sql = if self.dialect == Dialect::MySql && index.name == PRIMARY_KEY {
            format!("ALTER TABLE {quoted} ADD PRIMARY KEY {definition}")
        } else {
            let name = self.free_name(session, &table, index.name).await?;
            let unique = if index.is_unique() { "UNIQUE " } else { "" };
            format!("CREATE {unique}INDEX {name} ON {quoted} {definition}")
        };
        session.script(&sql).await?;

        // No foreign key can have referred to the outbox without its primary key.
        if self.dialect == Dialect::Postgres && index.columns == "id" {
            let sql = format!(
                "ALTER TABLE {table}_deliveries ADD FOREIGN KEY (row_id) \
                 REFERENCES {quoted} (id) ON DELETE CASCADE NOT VALID"
            );
            session.script(&sql).await?;
        }

        Ok(())
    }

    /// Returns `<table>_<suffix>`, with a number if that name is taken.
    async fn free_name(&self, session: &mut Session, table: &str, suffix: &str) -> Result<String> {
        let sql = match self.dialect {
            Dialect::Postgres => "SELECT relname::text FROM pg_class \
                WHERE relnamespace = to_regnamespace(quote_ident(current_schema()))"
                .into(),
            Dialect::MySql => format!(
                "SELECT CAST(index_name AS binary) FROM information_schema.statistics \
                 WHERE table_schema = database() AND table_name = '{table}'"
            ),
            Dialect::Sqlite => "SELECT name FROM sqlite_master".into(),
        };
        let taken = session.query(&sql, NO_PARAMS).await?;

        let mut name = format!("{table}_{suffix}");
        let mut number = 1;
        while taken
            .iter()
            .any(|record| record.text(0).is_ok_and(|taken| taken == name))
        {
            number += 1;
            name = format!("{table}_{suffix}_{number}");
        }
        Ok(name)
    }
}

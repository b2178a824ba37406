//! The versions of the stored formats: rows, the tables and indexes beside them, and the registry.
//!
//! Until the first release there is one format, which is changed in place. From then on, append a
//! migration and never edit an earlier one. It must be idempotent, and only add what writers and
//! the previous relay can ignore. Raise `min_version` only for what has been written by the
//! previous release's relays too, so that one rollback always works.

/// One step of an upgrade.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Migration {
    /// The format version after this step.
    pub(crate) version: i64,
    /// The oldest format version that a relay may support and still use the outbox.
    pub(crate) min_version: i64,
    pub(crate) summary: &'static str,
    /// The statements for PostgreSQL, MySQL and SQLite, in titled sections. MongoDB needs none,
    /// because `init` always installs the current indexes and validator.
    pub(super) scripts: [&'static str; 3],
}

/// Sorted by version, which starts at 1 and has no gaps.
pub(crate) const MIGRATIONS: [Migration; 1] = [Migration {
    version: 1,
    min_version: 1,
    summary: "create the outbox and its manifest",
    scripts: [
        include_str!("sql/schema/migrations/001/postgres.sql"),
        include_str!("sql/schema/migrations/001/mysql.sql"),
        include_str!("sql/schema/migrations/001/sqlite.sql"),
    ],
}];

/// A migration of a future release, which this one cannot follow.
#[cfg(test)]
pub(crate) const FUTURE_MIGRATION: Migration = Migration {
    version: LATEST.version + 1,
    min_version: LATEST.version + 1,
    summary: "add a table",
    scripts: ["-- section: outbox\nCREATE TABLE IF NOT EXISTS {schema}{table}_notes (id bigint);";
        3],
};

/// The migration that gives an outbox the format of this release.
pub(crate) const LATEST: Migration = MIGRATIONS[MIGRATIONS.len() - 1];

/// Returns the migrations that an outbox with the format `version` still needs.
pub(crate) fn after(version: i64) -> &'static [Migration] {
    &MIGRATIONS[MIGRATIONS.partition_point(|migration| migration.version <= version)..]
}

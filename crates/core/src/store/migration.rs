//! The versions of the stored formats: rows, the tables and indexes beside them, and the registry.
//!
//! Every commit on `main` is a release, so append a migration and never edit an earlier one. It
//! must be safe for `init` to repeat, and only add what writers and the previous relay can ignore.
//! Raise `min_version` only for what has been written by the previous release's relays too, so that
//! one rollback always works. CONTRIBUTING.md lists the other steps.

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
    /// A column of `<outbox>_deliveries` that migration 1 creates, but did not always. The scripts
    /// only add it, so they run exactly where it is missing, whatever version the manifest has.
    pub(super) late_column: Option<&'static str>,
}

/// Sorted by version, which starts at 1 and has no gaps.
pub(crate) const MIGRATIONS: [Migration; 2] = [
    Migration {
        version: 1,
        min_version: 1,
        summary: "create the outbox and its manifest",
        scripts: [
            include_str!("sql/schema/migrations/001/postgres.sql"),
            include_str!("sql/schema/migrations/001/mysql.sql"),
            include_str!("sql/schema/migrations/001/sqlite.sql"),
        ],
        late_column: None,
    },
    Migration {
        version: 2,
        min_version: 1,
        summary: "store the fault of a failed delivery",
        scripts: [
            include_str!("sql/schema/migrations/002/postgres.sql"),
            include_str!("sql/schema/migrations/002/mysql.sql"),
            include_str!("sql/schema/migrations/002/sqlite.sql"),
        ],
        late_column: Some("fault"),
    },
];

/// A migration of a future release, which this one cannot follow.
#[cfg(test)]
pub(crate) const FUTURE_MIGRATION: Migration = Migration {
    version: LATEST.version + 1,
    min_version: LATEST.version + 1,
    summary: "add a table",
    scripts: ["-- section: outbox\nCREATE TABLE IF NOT EXISTS {schema}{table}_notes (id bigint);";
        3],
    late_column: None,
};

/// The migration that gives an outbox the format of this release.
pub(crate) const LATEST: Migration = MIGRATIONS[MIGRATIONS.len() - 1];

/// Returns the migrations that an outbox with the format `version` still needs.
pub(crate) fn after(version: i64) -> &'static [Migration] {
    &MIGRATIONS[MIGRATIONS.partition_point(|migration| migration.version <= version)..]
}

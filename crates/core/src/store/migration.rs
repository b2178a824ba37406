//! The versions of the stored formats: rows, the tables and indexes beside them, and the registry.
//!
//! Every commit on `main` is a release, so append a migration and never edit an earlier one. It
//! must be safe for `init` to repeat, and only add what writers and the previous relay can ignore.
//! Raise `min_version` only for what has been written by the previous release's relays too, so that
//! one rollback always works. CONTRIBUTING.md lists the other steps.

/// One step of an upgrade. The SQL store has the statements of each. MongoDB needs none, because
/// `init` always installs the current indexes and validator.
#[derive(Clone, Copy, Debug)]
pub struct Migration {
    /// The format version after this step.
    pub version: i64,
    /// The oldest format version that a relay may support and still use the outbox.
    pub min_version: i64,
    pub summary: &'static str,
}

/// Sorted by version, which starts at 1 and has no gaps.
pub const MIGRATIONS: [Migration; 2] = [
    Migration {
        version: 1,
        min_version: 1,
        summary: "create the outbox and its manifest",
    },
    Migration {
        version: 2,
        min_version: 1,
        summary: "store the fault of a failed delivery",
    },
];

/// A migration of a future release, which this one cannot follow.
#[cfg(feature = "test-util")]
pub const FUTURE_MIGRATION: Migration = Migration {
    version: LATEST.version + 1,
    min_version: LATEST.version + 1,
    summary: "add a table",
};

/// The migration that gives an outbox the format of this release.
pub const LATEST: Migration = MIGRATIONS[MIGRATIONS.len() - 1];

/// Returns the migrations that an outbox with the format `version` still needs.
pub fn after(version: i64) -> &'static [Migration] {
    &MIGRATIONS[MIGRATIONS.partition_point(|migration| migration.version <= version)..]
}

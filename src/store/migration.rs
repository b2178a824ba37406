//! The versions of the stored formats: rows, the tables and indexes beside them, and the registry.
//!
//! To change a format, append a migration and never edit an earlier one. It must be idempotent, and
//! only add what writers and the previous relay can ignore. Raise `min_version` only for what has
//! been written by the previous release's relays too, so that one rollback always works.

/// One step of an upgrade.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Migration {
    /// The format version after this step.
    pub(crate) version: i64,
    /// The oldest format version that a relay may support and still use the outbox.
    pub(crate) min_version: i64,
    #[cfg_attr(not(feature = "sidecar"), expect(dead_code))]
    pub(crate) summary: &'static str,
}

/// Sorted by version, which starts at 1 and has no gaps.
pub(crate) const MIGRATIONS: [Migration; 2] = [
    Migration {
        version: 1,
        min_version: 1,
        summary: "create the outbox and its manifest",
    },
    Migration {
        version: 2,
        min_version: 1,
        summary: "allow binary payloads",
    },
];

/// The migration that gives an outbox the format of this release.
pub(crate) const LATEST: Migration = MIGRATIONS[MIGRATIONS.len() - 1];

/// Returns the migrations that an outbox with the format `version` still needs.
#[cfg(feature = "sidecar")]
pub(crate) fn after(version: i64) -> &'static [Migration] {
    &MIGRATIONS[MIGRATIONS.partition_point(|it| it.version <= version)..]
}

//! The statements of each [`Migration`], in titled sections.

use toa_outbox_core::store::migration::{MIGRATIONS, Migration};

use crate::dialect::Dialect;

pub(super) struct Scripts {
    postgres: &'static str,
    mysql: &'static str,
    sqlite: &'static str,
    /// A column of `<outbox>_deliveries` that migration 1 creates, but did not always. The scripts
    /// only add it, so they run exactly where it is missing, whatever version the manifest has.
    pub(super) late_column: Option<&'static str>,
}

const SCRIPTS: [Scripts; MIGRATIONS.len()] = [
    Scripts {
        postgres: include_str!("migrations/001/postgres.sql"),
        mysql: include_str!("migrations/001/mysql.sql"),
        sqlite: include_str!("migrations/001/sqlite.sql"),
        late_column: None,
    },
    Scripts {
        postgres: include_str!("migrations/002/postgres.sql"),
        mysql: include_str!("migrations/002/mysql.sql"),
        sqlite: include_str!("migrations/002/sqlite.sql"),
        late_column: Some("fault"),
    },
];

impl Scripts {
    pub(super) fn of(migration: &Migration) -> &'static Self {
        #[cfg(feature = "test-util")]
        if migration.version == future::FUTURE_MIGRATION.version {
            return &future::SCRIPTS;
        }
        &SCRIPTS[migration.version as usize - 1]
    }

    pub(super) fn template(&self, dialect: Dialect) -> &'static str {
        match dialect {
            Dialect::Postgres => self.postgres,
            Dialect::MySql => self.mysql,
            Dialect::Sqlite => self.sqlite,
        }
    }
}

#[cfg(feature = "test-util")]
mod future {
    pub(super) use toa_outbox_core::store::migration::FUTURE_MIGRATION;

    const SCRIPT: &str =
        "-- section: outbox\nCREATE TABLE IF NOT EXISTS {schema}{table}_notes (id bigint);";

    pub(super) const SCRIPTS: super::Scripts = super::Scripts {
        postgres: SCRIPT,
        mysql: SCRIPT,
        sqlite: SCRIPT,
        late_column: None,
    };
}

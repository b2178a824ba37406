//! The parameters of a SQLite URL.

use sqlx::sqlite::SqliteConnectOptions;
use toa_outbox_core::settings::query::{
    BOOLEAN, Query,
    Rule::{Apply, Ignore},
    Rules,
};

use super::parse_options;

const RULES: &Rules = &[
    ("mode", Apply(&["ro", "rw", "rwc"])),
    ("cache", Apply(&["private", "shared"])),
    ("immutable", Apply(BOOLEAN)),
    ("vfs", Apply(&[])),
    ("foreign_keys", Ignore),
];

/// Returns the options, and whether the URL has a `mode`, which decides if the file is created.
pub(super) fn parse(url: &str) -> Result<(SqliteConnectOptions, bool), String> {
    let query = Query::parse(url, RULES)?;
    Ok((parse_options(&query)?, query.get("mode").is_some()))
}

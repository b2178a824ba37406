//! The names of tables, and of the rows in `outbox_meta`.

use bson::{Bson, Document};
use toa_outbox_core::{
    error::{Error, Result},
    model::canonical,
    settings::mask_uris,
};

use super::dialect::Dialect;

/// Holds the registry, the groups, statistics and the audit log of all outboxes in a schema.
pub(super) const META: &str = "outbox_meta";

// The values of the `kind` column.
pub(super) const REGISTRY: &str = "registry";
pub(super) const MEMBERS: &str = "members";
pub(super) const STATS: &str = "stats";
pub(super) const ACTIONS: &str = "actions";
pub(super) const STANDINGS: &str = "endpoints";

/// PostgreSQL's limit for identifiers.
const MAX_NAME_LEN: usize = 63;

/// Leaves room for the suffixes of the related tables and indexes.
const MAX_TABLE_LEN: usize = 40;

/// The size of the `name` column on MySQL.
const MAX_RECORD_NAME_LEN: usize = 512;

/// A validated table name. Only lowercase is allowed, because the databases fold case differently
/// and the registry must know a table under one name.
#[derive(Clone, Debug)]
pub struct TableName {
    pub schema: Option<String>,
    pub table: String,
}

impl TableName {
    pub fn parse(name: &str) -> Result<Self> {
        let (schema, table) = match name.split_once('.') {
            Some((schema, table)) => (Some(schema), table),
            None => (None, name),
        };

        if !schema.is_none_or(is_schema_name) || !is_table_name(table) {
            let expected = format!(
                "expected TABLE or SCHEMA.TABLE, of a-z, 0-9 and _, and in a schema also -; a \
                 table name has at most {MAX_TABLE_LEN} characters, does not start with a digit, \
                 and is not {META}"
            );
            return Err(Error::setting("table", "name", mask_uris(name), expected));
        }

        Ok(Self {
            schema: schema.map(str::to_owned),
            table: table.to_owned(),
        })
    }

    pub fn check_schema(name: &str, dialect: Dialect) -> Result<()> {
        let expected = if dialect == Dialect::Sqlite {
            "SQLite has no schemas; use an unqualified table name"
        } else if !is_schema_name(name) {
            "expected up to 63 of a-z, 0-9, _ and -"
        } else {
            return Ok(());
        };

        Err(Error::setting("schema", "name", mask_uris(name), expected))
    }
}

/// Accepts more than [`is_table_name`], because a schema may be named like the tenant `tenant-42`.
fn is_schema_name(schema: &str) -> bool {
    (1..=MAX_NAME_LEN).contains(&schema.len())
        && schema
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-'))
}

fn is_table_name(name: &str) -> bool {
    (1..=MAX_TABLE_LEN).contains(&name.len())
        && name != META
        && !name.starts_with(|first: char| first.is_ascii_digit())
        && name
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'))
}

/// Returns the `name` of the registry document with this `_id`.
pub(super) fn record_name(id: &Document) -> String {
    let name = Bson::from(id).into_relaxed_extjson().to_string();
    if name.len() <= MAX_RECORD_NAME_LEN {
        name
    } else {
        hex::encode(canonical::digest(name.as_bytes()))
    }
}

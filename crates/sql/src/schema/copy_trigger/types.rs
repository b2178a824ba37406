//! Looks up the types of the source's columns, and says where they make a difference.
//!
//! The consumers of the [source](toa_outbox_core::store::copy_trigger) may be used to the messages
//! that Debezium made of it, so we warn where ours differ.

use toa_outbox_core::{
    error::{Error, Result},
    store::copy_trigger::{CopyTrigger, Identifier, PayloadFormat},
    telemetry::command::cli_option,
};

use super::values::literal;
use crate::{column_type::ColumnType, dialect::Dialect};

/// The type of a row of `pg_attribute`, with domains resolved. `OFFSET` makes each step a lookup.
pub(super) const POSTGRES_TYPE: &str = "(WITH RECURSIVE chain(id, modifier) AS \
    (SELECT atttypid, atttypmod UNION ALL SELECT typbasetype, typtypmod FROM chain, LATERAL \
    (SELECT typbasetype, typtypmod FROM pg_type WHERE oid = id AND typtype = 'd' OFFSET 0) base) \
    SELECT CASE typtype WHEN 'e' THEN 'enum' ELSE format_type(id, modifier) END FROM chain, \
    LATERAL (SELECT typtype FROM pg_type WHERE oid = id AND typtype <> 'd' OFFSET 0) base)";

/// Returns the value of PostgreSQL's variable `field_types`, with only the types that are noted.
pub(super) fn postgres_types(trigger: &CopyTrigger) -> String {
    let name = |column: &Identifier| {
        let is_noted = trigger
            .headers
            .iter()
            .any(|header| header.column == *column && (header.is_in_record || header.is_key));
        if is_noted {
            literal(column.as_str())
        } else {
            "NULL".into()
        }
    };
    let names: Vec<_> = trigger.columns().into_iter().map(name).collect();

    format!(
        "ARRAY(SELECT (SELECT {POSTGRES_TYPE} FROM pg_attribute \
         WHERE attrelid = field_table AND attname = wanted) \
         FROM unnest(ARRAY[{}]::name[]) WITH ORDINALITY fields(wanted, place) ORDER BY place)",
        names.join(", ")
    )
}

/// Fails if the column of `--not-before` cannot hold a time, or if MySQL lacks its type.
pub(super) fn check_not_before(trigger: &CopyTrigger, dialect: Dialect) -> Result<()> {
    use ColumnType::*;

    let Some(column) = &trigger.not_before else {
        return Ok(());
    };

    let expected = match (trigger.type_of(column), dialect) {
        (None, Dialect::MySql) => format!(
            "the trigger must know whether the column has a time zone; add `{}=datetime`, or its \
             other type",
            cli_option("--column-type", column)
        ),
        (None, _) | (_, Dialect::Sqlite) => return Ok(()),
        (Some(name), _) => match ColumnType::parse(name, dialect) {
            Instant(_) | DateTime(_) | Date | Integer | Decimal | Float => return Ok(()),
            // MySQL cannot parse text without the risk of failing the insert.
            Text if dialect == Dialect::Postgres => return Ok(()),
            _ => format!(
                "the column has the type {name}; map a timestamp, a date or a Unix time, if \
                 necessary in a generated column"
            ),
        },
    };

    let column = column.to_string();
    Err(Error::setting("--not-before", "argument", column, expected))
}

/// Returns a warning for each header, key or payload column whose type makes our messages differ
/// from Debezium's. Debezium does not support SQLite, so there is nothing to compare there.
pub(super) fn warnings(trigger: &CopyTrigger, dialect: Dialect) -> Vec<String> {
    if dialect == Dialect::Sqlite {
        return Vec::new();
    }

    let mut warnings = Vec::new();
    let mut check = |column: &Identifier, problem: &dyn Fn(ColumnType) -> Option<String>| {
        let name = trigger.type_of(column).unwrap_or_default();
        if let Some(problem) = problem(ColumnType::parse(name, dialect)) {
            warnings.push(format!("column {column} has the type {name}, {problem}"));
        }
    };

    // The other headers only serve templates, and Debezium would not send them.
    for header in trigger.headers.iter().filter(|header| header.is_in_record) {
        check(&header.column, &|kind| match kind {
            // We cannot reproduce this type's format. `theirs` describes what Debezium sends.
            ColumnType::Unmatched(theirs) => {
                Some(unmatched(&format!("the header {}", header.name), theirs))
            }
            _ => None,
        });
    }

    // A quoted payload is sent as a JSON string, to imitate Kafka Connect's `JsonConverter`.
    let is_quoted = matches!(trigger.format, PayloadFormat::Quoted { .. });
    if let Some(key) = &trigger.key {
        check(key, &|kind| key_problem(kind, is_quoted));
    }
    check(&trigger.payload, &|kind| {
        payload_problem(kind, is_quoted, trigger.is_empty_null)
    });

    warnings
}

fn key_problem(kind: ColumnType, is_quoted: bool) -> Option<String> {
    let problem = if let ColumnType::Unmatched(theirs) = kind {
        &unmatched("the key, which selects the partition,", theirs)
    } else if !is_quoted || kind.is_json_string() {
        return None;
    } else if kind == ColumnType::Decimal {
        "which JsonConverter sends in base64; if that is the key converter, keys change partition \
         unless you map a generated column with those bytes"
    } else {
        "which JsonConverter does not quote; omit quote() from message_key, or keys change \
         partition"
    };
    Some(problem.into())
}

fn payload_problem(kind: ColumnType, is_quoted: bool, is_empty_null: bool) -> Option<String> {
    let problem = match kind {
        ColumnType::Binary if is_quoted => {
            "so payloads are sent as bytes, whereas JsonConverter sends base64; if consumers \
             depend on that, map a generated text column"
        }
        ColumnType::Binary if is_empty_null => {
            "so, as in Debezium, --empty-as-null leaves an empty payload as it is; write NULL for \
             a tombstone"
        }
        ColumnType::Json if is_quoted => {
            "so the quoted JSON has spaces after commas and colons, whereas Debezium sends none; \
             consumers must parse it rather than compare it"
        }
        ColumnType::Text | ColumnType::Json | ColumnType::Binary => return None,
        _ => &unmatched("the payload", "what its converter makes of that type"),
    };
    Some(problem.into())
}

/// Says that Debezium sends `theirs` for a `part` of the message.
fn unmatched(part: &str, theirs: &str) -> String {
    format!(
        "so {part} is sent as the database prints it, whereas Debezium sends {theirs}; if \
         consumers depend on that, map a generated text column with the value they expect"
    )
}

/// Warns of each column in the record that is among the nullable ones with `defaults`.
pub(super) fn default_warnings(trigger: &CopyTrigger, defaults: &[String]) -> Vec<String> {
    let columns: Vec<_> = trigger
        .headers
        .iter()
        .filter(|header| header.is_in_record)
        .map(|header| &header.column)
        .chain(&trigger.key)
        .chain([&trigger.payload])
        .collect();

    let is_sent = |name: &&String| {
        columns
            .iter()
            .any(|column| column.as_str().eq_ignore_ascii_case(name))
    };
    let warn = |name| {
        format!(
            "column {name} has a default and may be null, so an explicit NULL is sent as null, \
             whereas Debezium sends the default; if the application inserts NULL, map a generated \
             column with coalesce()"
        )
    };
    defaults.iter().filter(is_sent).map(warn).collect()
}

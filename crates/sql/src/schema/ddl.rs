//! The statements that `init --print` gives to a migration tool.

use serde_json::json;
use toa_outbox_core::{
    error::{Error, Result},
    model::sink::endpoint::{fanout_outbox, notice_outbox},
    store::{
        DdlOptions,
        documents::outbox_id,
        migration::{MIGRATIONS, Migration},
    },
};

use super::{
    indexes::key_index_ddl,
    migrations::Scripts,
    public_roles::Objects,
    section::{Section, render},
};
use crate::{
    dialect::Dialect,
    names::{META, TableName, record_name},
};

/// Returns the statements that create the outboxes `tables` in `schema`, and the inbox and the
/// endpoints of `options`. Each starts with its comments and ends with a semicolon.
pub fn statements(
    dialect: Dialect,
    schema: Option<&str>,
    tables: &[String],
    options: &DdlOptions<'_>,
) -> Result<Vec<String>> {
    let tables: Vec<_> = tables.iter().map(String::as_str).collect();
    let inbox = options
        .inbox
        .map(|name| parse_inbox(name, &tables))
        .transpose()?;
    let inbox_schema = inbox.as_ref().and_then(|inbox| inbox.schema.as_deref());
    for name in schema.iter().chain(&inbox_schema) {
        TableName::check_schema(name, dialect)?;
    }

    // The tables of the endpoints get no manifest, so that `options` do not apply to them.
    let mut of_endpoints = Vec::new();
    for table in options.endpoints {
        of_endpoints.extend([
            (Section::Endpoints, table.to_owned()),
            (Section::Outbox, fanout_outbox(table)),
            (Section::Outbox, notice_outbox(table)),
        ]);
    }

    let creates_tables = options
        .migrations
        .iter()
        .any(|migration| migration.version == 1);

    let mut parts = Vec::new();
    for migration in options.migrations {
        // A migration has one section per group of tables. `ddl` is `None` if it lacks that
        // section.
        let ddl = |section: Section, table| section.ddl(migration, dialect, schema, table);
        parts.push(format!(
            "-- toa-outbox migration {}: {}",
            migration.version, migration.summary
        ));
        parts.extend(ddl(Section::Meta, META));

        let changes_outboxes = !creates_tables || Scripts::of(migration).late_column.is_none();
        for table in &tables {
            if changes_outboxes {
                parts.extend(ddl(Section::Outbox, table));
            }
            if options.ordered {
                // The counters and triggers that number the rows of each key.
                parts.extend(ddl(Section::Keys, table));
            }
            // The manifest is a row of `outbox_meta` with the outbox's name, retention and version.
            let manifest = render("manifest", migration, dialect, schema, table);
            parts.extend(manifest.map(|sql| fill_manifest(&sql, migration, table, options)));
        }

        for (section, table) in of_endpoints.iter().filter(|_| changes_outboxes) {
            parts.extend(ddl(*section, table));
        }
        if let Some(inbox) = &inbox {
            let schema = inbox_schema.or(schema);
            parts.extend(Section::Inbox.ddl(migration, dialect, schema, &inbox.table));
        }
    }

    // A single migration is printed exactly as it landed.
    if dialect == Dialect::Postgres && options.migrations.len() == MIGRATIONS.len() {
        let mut objects = Objects::default();
        objects.add(Section::Meta, schema, META);
        for table in &tables {
            objects.add(Section::Outbox, schema, table);
            if options.ordered {
                objects.add(Section::Keys, schema, table);
            }
        }
        for (section, table) in &of_endpoints {
            objects.add(*section, schema, table);
        }
        if let Some(inbox) = &inbox {
            objects.add(Section::Inbox, inbox_schema.or(schema), &inbox.table);
        }
        parts.extend(objects.revoke_statement());
    }

    // The optional index by which operators search the finished rows of a key.
    if options.key_index {
        parts.extend(
            tables
                .iter()
                .map(|table| key_index_ddl(dialect, schema, table)),
        );
    }

    Ok(split(&parts.join("\n")))
}

fn parse_inbox(name: &str, outboxes: &[&str]) -> Result<TableName> {
    let inbox = TableName::parse(name)?;
    if outboxes.contains(&inbox.table.as_str()) {
        let expected = "an outbox has this name; choose another, or `none`";
        return Err(Error::setting("--inbox", "argument", name, expected));
    }
    Ok(inbox)
}

/// Splits our own migrations, in which a statement ends with a line, and a block that contains
/// semicolons ends with an unindented `END`.
pub(crate) fn split(script: &str) -> Vec<String> {
    let mut statements = Vec::new();
    let mut lines = Vec::new();
    let mut is_in_block = false;
    for line in script.lines().filter(|line| !line.is_empty()) {
        lines.push(line);
        if line.trim_start().starts_with("--") {
            continue;
        }

        if line.starts_with("DO $") || line.ends_with("AS $$") || line.ends_with("BEGIN") {
            is_in_block = true;
        } else if line.starts_with("END") {
            is_in_block = false;
        }

        if !is_in_block && line.ends_with(';') {
            statements.push(lines.join("\n"));
            lines.clear();
        }
    }
    statements
}

/// Fills in the statement that merges a manifest's `{defaults}` and `{overrides}` into the record.
fn fill_manifest(
    sql: &str,
    migration: &Migration,
    table: &str,
    options: &DdlOptions<'_>,
) -> String {
    let mut defaults = json!({
        "_id": { "outbox": table },
        "version": migration.version,
        "minVersion": migration.min_version,
    });
    if let Some(name) = options.name {
        defaults["name"] = name.into();
    }

    let overrides = match options.retention {
        Some(retention) => json!({ "adopted": true, "retention": retention.to_string() }),
        None => json!({}),
    };

    sql.replace("{record}", &record_name(&outbox_id(table)))
        .replace("{defaults}", &defaults.to_string())
        .replace("{overrides}", &overrides.to_string())
}

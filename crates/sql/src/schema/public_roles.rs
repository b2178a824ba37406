//! Keeps the tables of a PostgreSQL outbox from the roles that stand for anyone.
//!
//! Default privileges can grant each new table to such roles, as Supabase's do for its API. Those
//! grants are revoked from whatever is created, and reported on what exists already. They are no
//! part of the stored format, so this is not a migration.

use toa_outbox_core::{error::Result, model::sink::endpoint::endpoints_of, store::check::Exposure};

use super::section::Section;
use crate::{
    connection::{
        driver::{NO_PARAMS, list},
        handle::SqlHandle,
        session::Session,
    },
    dialect::Dialect,
    names::META,
};

/// Besides `PUBLIC`: the roles of Supabase's API, and the usual ones of PostgREST.
const PUBLIC_ROLES: &str = "'anon', 'authenticated', 'anonymous', 'web_anon'";

const REVOKE: &str = include_str!("public_roles/revoke.sql");
const FIND: &str = include_str!("public_roles/find.sql");

/// Tables and functions to revoke the privileges of public roles from.
#[derive(Default)]
pub(super) struct Objects {
    /// Quoted names.
    tables: Vec<String>,
    /// The signatures of those that run with their owner's privileges.
    functions: Vec<String>,
}

impl Objects {
    /// Adds what `section` creates.
    pub(super) fn add(&mut self, section: Section, schema: Option<&str>, table: &str) {
        for (suffix, _) in section.tables(Dialect::Postgres) {
            self.add_table(section, schema, table, suffix);
        }
    }

    fn add_table(&mut self, section: Section, schema: Option<&str>, table: &str, suffix: &str) {
        let qualify = |name: String| Dialect::Postgres.qualify(schema, &name);
        self.tables.push(qualify(format!("{table}{suffix}")));
        if section == Section::Keys {
            let function = qualify(format!("toa_outbox_number_{table}"));
            self.functions.push(function + "()");
        }
    }

    /// Returns the statement that revokes every grant which a public role holds or inherits, also
    /// on the tables' sequences. Returns `None` if there are no objects.
    pub(super) fn revoke_statement(&self) -> Option<String> {
        if self.tables.is_empty() {
            return None;
        }

        let statement = REVOKE
            .trim()
            .replace("{tables}", &literals(&self.tables))
            .replace("{functions}", &literals(&self.functions))
            .replace("{public_roles}", PUBLIC_ROLES);
        Some(statement)
    }
}

fn literals(names: &[String]) -> String {
    list(names.iter().map(|name| format!("'{name}'")))
}

impl SqlHandle {
    /// Returns what the DDL of `section` is about to create on PostgreSQL. Existing tables are left
    /// out, because a running application may depend on their grants.
    pub(super) async fn missing_objects(
        &self,
        session: &mut Session,
        section: Section,
        table: &str,
    ) -> Result<Objects> {
        let mut objects = Objects::default();
        if self.dialect != Dialect::Postgres {
            return Ok(objects);
        }

        for (suffix, _) in section.tables(self.dialect) {
            let sql = format!("SELECT 1 WHERE to_regclass('\"{table}{suffix}\"') IS NULL");
            if !session.query(&sql, NO_PARAMS).await?.is_empty() {
                objects.add_table(section, None, table, suffix);
            }
        }
        Ok(objects)
    }

    /// Finds the public roles that have a privilege on the tables of `outbox`, on the registry, on
    /// an inbox in their schema, or on the endpoints whose fan-out it is.
    pub(super) async fn find_public_roles(&self, outbox: &str) -> Result<Option<Exposure>> {
        let mut objects = Objects::default();
        objects.add(Section::Meta, None, META);
        objects.add(Section::Outbox, None, outbox);
        objects.add(Section::Keys, None, outbox);
        if let Some(table) = endpoints_of(outbox) {
            objects.add(Section::Endpoints, None, table);
        }

        let sql = FIND
            .replace("{tables}", &literals(&objects.tables))
            .replace("{public_roles}", PUBLIC_ROLES);
        let records = self
            .query("reading the catalog", outbox, &sql, NO_PARAMS)
            .await?;
        let Some(record) = records.first() else {
            return Ok(None);
        };

        let (roles, tables) = (record.text(0)?, record.text(1)?);
        let remedy = match record.text_opt(2)? {
            Some(grantees) => format!(
                "grant your services and relays the privileges in docs/stores/sql.md by name, and \
                 then run as the owner: REVOKE ALL ON {tables} FROM {grantees}"
            ),
            None => format!(
                "revoke their membership in the owner of {tables}, or in pg_read_all_data and \
                 pg_write_all_data"
            ),
        };
        Ok(Some(Exposure {
            roles: roles.to_owned(),
            remedy,
        }))
    }
}

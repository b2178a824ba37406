//! Finds out who can write to an outbox, and so forge or suppress its events.

use super::META;
use crate::{
    error::Result,
    store::{
        check::Writers,
        sql::{Dialect, NO_PARAMS, Table},
    },
};

/// Roles that stand for anyone on the internet: everyone, and those of Supabase and PostgREST.
const PUBLIC_ROLES: [&str; 5] = ["PUBLIC", "anon", "authenticated", "anonymous", "web_anon"];

impl Table {
    /// Returns `None` on SQLite, where the permissions of the file decide.
    pub(crate) async fn list_writers(&self) -> Result<Option<Writers>> {
        let tables = format!("('{}', '{}', '{META}')", self.name, self.deliveries());
        let (sql, scope) = match self.dialect() {
            // These functions follow role memberships, and accept `public` as a role.
            Dialect::Postgres => (
                format!(
                    "WITH writers AS (SELECT role FROM (SELECT rolname FROM pg_roles \
                     WHERE NOT rolsuper AND rolname !~ '^pg_' UNION SELECT 'public') roles (role) \
                     WHERE EXISTS (SELECT FROM pg_class WHERE relname IN {tables} \
                     AND relnamespace = to_regnamespace(quote_ident(current_schema())) \
                     AND has_schema_privilege(role, relnamespace, 'USAGE') \
                     AND (has_any_column_privilege(role, oid, 'INSERT, UPDATE') \
                     OR has_table_privilege(role, oid, 'DELETE, TRUNCATE')))) \
                     SELECT CASE role WHEN 'public' THEN 'PUBLIC' ELSE role::text END FROM writers \
                     WHERE role = 'public' OR 'public' NOT IN (SELECT role FROM writers)"
                ),
                "superusers",
            ),
            Dialect::MySql => {
                let of_table = format!("table_schema = database() AND table_name IN {tables}");
                let levels = [
                    ("user", "TRUE"),
                    ("schema", "database() LIKE table_schema"),
                    ("table", &of_table),
                    ("column", &of_table),
                ];
                let queries = levels.map(|(level, condition)| {
                    format!(
                        "SELECT CAST(grantee AS binary) FROM information_schema.{level}_privileges \
                         WHERE privilege_type IN ('INSERT', 'UPDATE', 'DELETE') AND {condition}"
                    )
                });
                (
                    queries.join(" UNION "),
                    "accounts that this user cannot see",
                )
            }
            Dialect::Sqlite => return Ok(None),
        };
        let mut names = self.database.catalog(NO_PARAMS, &sql).await?;
        names.sort();
        let mut public = names.clone();
        public.retain(|name| PUBLIC_ROLES.contains(&&**name) || name.starts_with("''@"));
        Ok(Some(Writers {
            names,
            public,
            unlisted: scope,
        }))
    }
}

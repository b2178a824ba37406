//! Finds out whether this user can write, and who else could read, forge or suppress events.

use toa_outbox_core::{
    error::Result,
    store::check::{Exposure, Writers},
};

use crate::{
    connection::{driver::NO_PARAMS, handle::SqlHandle, record::Record},
    dialect::Dialect,
    error::SqlFailure,
    names::META,
};

const MYSQL_WRITES: &str = "'INSERT', 'UPDATE', 'DELETE'";

/// Returns a query for the roles that can write to any of `tables`, or just `PUBLIC` if all can.
fn postgres_writers(tables: &str) -> String {
    // These functions follow role memberships, and accept `public` as a role.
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
    )
}

/// Returns a query for the accounts with one of `privileges` on any of `tables`, at any level.
fn mysql_grantees(tables: &str, privileges: &str) -> String {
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
             WHERE privilege_type IN ({privileges}) AND {condition}"
        )
    });
    queries.join(" UNION ")
}

/// The statements that a relay runs on a table.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Writes {
    UpdateDelete,
    InsertUpdateDelete,
}

impl SqlHandle {
    /// Returns `None` on SQLite, where the permissions of the file decide.
    pub(crate) async fn list_writers(&self, outbox: &str) -> Result<Option<Writers>> {
        let tables = format!("('{outbox}', '{outbox}_deliveries', '{META}')");
        let (sql, unlisted, exposure) = match self.dialect {
            Dialect::Postgres => (
                postgres_writers(&tables),
                "superusers",
                self.find_public_roles(outbox).await?,
            ),
            Dialect::MySql => (
                mysql_grantees(&tables, MYSQL_WRITES),
                "accounts that this user cannot see",
                self.find_anonymous_accounts(&tables).await?,
            ),
            Dialect::Sqlite => return Ok(None),
        };

        let mut names = self.catalog(NO_PARAMS, &sql).await?;
        names.sort();
        Ok(Some(Writers {
            names,
            unlisted,
            exposure,
        }))
    }

    /// Finds MySQL's accounts with an empty name that can read or write any of `tables`.
    async fn find_anonymous_accounts(&self, tables: &str) -> Result<Option<Exposure>> {
        let sql = mysql_grantees(tables, &format!("'SELECT', {MYSQL_WRITES}"));
        let mut accounts = self.catalog(NO_PARAMS, &sql).await?;
        accounts.retain(|name| name.starts_with("''@"));
        accounts.sort();

        Ok((!accounts.is_empty()).then(|| Exposure {
            roles: accounts.join(", "),
            remedy: "drop those anonymous accounts, or revoke their access".into(),
        }))
    }

    /// Fails unless the user may make the `writes` to `table`, with an update of `column`. Changes
    /// nothing, and passes if the table does not exist.
    pub(crate) async fn check_writes(
        &self,
        table: &str,
        column: &str,
        writes: Writes,
    ) -> Result<()> {
        let quoted = self.dialect.quote(table);
        let mut sql = format!(
            "EXPLAIN UPDATE {quoted} SET {column} = {column} WHERE 1 = 0; \
             EXPLAIN DELETE FROM {quoted} WHERE 1 = 0"
        );
        if writes == Writes::InsertUpdateDelete {
            sql += &format!("; EXPLAIN INSERT INTO {quoted} SELECT * FROM {quoted} WHERE 1 = 0");
        }

        let mut session = self.session("checking privileges", table).await?;
        match session.script(&sql).await {
            Err(error) if error.is_unauthorized() => Err(error),
            _ => Ok(()),
        }
    }

    /// Fails on a replica, and in any other database that is read-only.
    pub(crate) async fn require_writable(&self) -> Result<()> {
        let operation = "checking that the database accepts writes";
        if self.dialect != Dialect::Sqlite {
            let sql = format!("SELECT {}", self.dialect.is_read_only());
            let records = self.query(operation, META, &sql, NO_PARAMS).await?;
            if Record::single(records).flag(0)? {
                return Err(self.read_only_error(operation));
            }
            return Ok(());
        }

        // This takes the write lock, but commits nothing.
        let sql = format!("UPDATE {META} SET body = body WHERE 1 = 0");
        match self.update(operation, META, &sql, NO_PARAMS).await {
            Err(error) if !error.is_missing_table() && !SqlFailure::Conflict.caused(&error) => {
                Err(error)
            }
            _ => Ok(()),
        }
    }
}

//! The bystander on the SQL stores.

use test_support::sql::{Client, Engine, TestDatabase};

use super::{Account, Observation, Result};

const ROLE: &str = "bystander";
const PASSWORD: &str = "oolong";
const TABLE: &str = "bystander_notes";

/// The table of the worker that shares the relays' pool.
const SHARED_POOL_TABLE: &str = "bystander_pooled_notes";

/// Every setting that a session can change, and the other state that outlives a transaction. A
/// switchover changes the read-only settings, and a leak of those would fail the next write.
const POSTGRES_SETTINGS: &str = "
    SELECT string_agg(line, E'\\n') FROM (
        SELECT name || '=' || setting FROM pg_settings
        WHERE context IN ('user', 'superuser') AND name NOT LIKE '%transaction_read_only'
        UNION ALL SELECT 'session_user=' || session_user
        UNION ALL SELECT 'prepared=' || name FROM pg_prepared_statements
        UNION ALL SELECT 'cursor=' || name FROM pg_cursors WHERE is_holdable
        UNION ALL SELECT 'listen=' || pg_listening_channels()
        UNION ALL SELECT 'advisory_lock=' || objid FROM pg_locks
        WHERE locktype = 'advisory' AND pid = pg_backend_pid()
    ) AS state (line)";

const MYSQL_VARIABLES: [&str; 8] = [
    "autocommit",
    "character_set_client",
    "character_set_results",
    "foreign_key_checks",
    "innodb_lock_wait_timeout",
    "lock_wait_timeout",
    "sql_mode",
    "wait_timeout",
];

/// The pragmas that are stored in the file, except for the journal mode, which `init` sets.
const SQLITE_PRAGMAS: [&str; 5] = [
    "application_id",
    "auto_vacuum",
    "encoding",
    "page_size",
    "user_version",
];

pub struct Login {
    engine: Engine,
    pub url: String,
    table: &'static str,
}

/// Creates the tables, and a role that may use nothing else. SQLite has no roles.
///
/// `url` is that of the superuser, as whom the relays connect.
pub async fn install(database: &TestDatabase, url: &str) -> Vec<Login> {
    let TestDatabase { engine, name, .. } = database;
    let login = |url, table| Login {
        engine: *engine,
        url,
        table,
    };
    let create = |table: &str| format!("CREATE TABLE {table} (body varchar(255) NOT NULL)");
    let grant = "GRANT SELECT, INSERT, DELETE ON";
    let with_role = |superuser| url.replace(superuser, &format!("//{ROLE}:{PASSWORD}@"));
    let (script, logins) = match engine {
        Engine::Postgres => {
            // The database's defaults differ from the server's, so that a leak is visible even if
            // it sets a value to the server's default.
            let script = format!(
                "CREATE ROLE {ROLE} LOGIN PASSWORD '{PASSWORD}'; CREATE SCHEMA app; {}; {};
                 GRANT USAGE ON SCHEMA app TO {ROLE}; {grant} ALL TABLES IN SCHEMA app TO {ROLE};
                 ALTER DATABASE {name} SET search_path = public, app;
                 ALTER DATABASE {name} SET default_transaction_isolation = 'repeatable read';
                 ALTER DATABASE {name} SET statement_timeout = '7min'",
                create(&format!("app.{TABLE}")),
                create(&format!("app.{SHARED_POOL_TABLE}")),
            );
            // PgBouncer shares server connections only within one database and user. It runs a
            // `SET` for a client with another name, which would discard the unnamed statement.
            let shared_pool = format!("{url}?application_name=toa-outbox");
            let logins = vec![
                login(with_role("//postgres@"), TABLE),
                login(shared_pool, SHARED_POOL_TABLE),
            ];
            (script, logins)
        }
        Engine::MySql | Engine::MariaDb => {
            let script = format!(
                "CREATE USER {ROLE} IDENTIFIED BY '{PASSWORD}'; {}; {grant} {TABLE} TO {ROLE}",
                create(TABLE)
            );
            (script, vec![login(with_role("//root@"), TABLE)])
        }
        Engine::Sqlite => (create(TABLE), vec![login(url.to_owned(), TABLE)]),
    };
    database.execute(&script).await;
    logins
}

impl Login {
    fn begin(&self) -> String {
        match self.engine {
            // The worker that logs in as the relays' user gives up its privileges. `DO` loads
            // PL/pgSQL, whose settings would otherwise appear only once a trigger has run.
            Engine::Postgres => format!("BEGIN; SET LOCAL ROLE {ROLE}; DO 'BEGIN END'"),
            Engine::MySql | Engine::MariaDb => "BEGIN".into(),
            // A transaction that reads first cannot wait for a relay that is recording results.
            Engine::Sqlite => "BEGIN IMMEDIATE".into(),
        }
    }

    /// Returns a query for lines of the form `name=value`.
    fn select_settings(&self) -> String {
        let variables = |isolation| {
            let names = MYSQL_VARIABLES.into_iter().chain([isolation]);
            Vec::from_iter(
                names.map(|it| format!("SELECT CAST(CONCAT('{it}=', @@{it}) AS CHAR(255))")),
            )
        };
        let selects = match self.engine {
            Engine::Postgres => vec![POSTGRES_SETTINGS.into()],
            Engine::MySql => variables("transaction_isolation"),
            Engine::MariaDb => variables("tx_isolation"),
            Engine::Sqlite => SQLITE_PRAGMAS
                .map(|it| format!("SELECT '{it}=' || {it} FROM pragma_{it}"))
                .into(),
        };
        selects.join(" UNION ALL ")
    }
}

impl Account for Login {
    type Session = Client;

    fn name(&self) -> &str {
        self.table
    }

    async fn connect(&self) -> Result<Client> {
        Ok(Client::connect(self.engine, &self.url).await?)
    }

    async fn exchange(&self, client: &mut Client, note: &str) -> Result<Observation> {
        let table = self.table;
        let insert = format!("INSERT INTO {table} VALUES (?)");
        client.execute(&self.begin()).await?;
        let settings = client.query(&self.select_settings(), &[]).await?;
        let select = format!("SELECT body FROM {table}");
        let notes = client.query(&select, &[]).await?;
        client.query(&format!("DELETE FROM {table}"), &[]).await?;
        client.query(&insert, &[Some(note)]).await?;
        client.execute("COMMIT").await?;

        // Most PostgreSQL drivers leave their last statement on the server connection. A relay that
        // sends Bind outside the transaction of its Parse would run this one.
        client.prepare(&insert).await?;

        let settings = settings.iter().flat_map(|text| text.lines());
        Ok(Observation {
            settings: settings.map(str::to_owned).collect(),
            notes,
        })
    }

    async fn close(client: Client) -> Result<()> {
        Ok(client.close().await?)
    }
}

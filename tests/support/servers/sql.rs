//! Private PostgreSQL, MySQL and MariaDB servers, and SQLite files behind the same interface.

mod client;
mod dump;
mod pooler;
mod standby;

use std::{cell::Cell, fs, path::PathBuf, process::Command, time::Duration};

use bson::{Bson, DateTime, Document, doc};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use sqlx::{
    AnyConnection, AnyPool, AssertSqlSafe, Connection, Executor, Row,
    any::{AnyPoolOptions, AnyRow},
};

use crate::{
    eventually, ports,
    servers::{
        child_process::{self, ChildProcess},
        run,
    },
    unique,
};

pub use client::Client;
pub use dump::{Dump, run_script, strings};
pub use pooler::Pooler;

const TIMEOUT: Duration = Duration::from_secs(120);
const MAX_CONNECTIONS: u32 = 32;

/// SQLite's lock is not fair, so a writer can exceed the default of 5 s under load.
const SQLITE_SETUP: &str = "PRAGMA busy_timeout = 60000";

thread_local! {
    /// The outer `None` means that no store is selected, and the inner one MongoDB.
    static CURRENT: Cell<Option<Option<Engine>>> = const { Cell::new(None) };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Engine {
    Postgres,
    MySql,
    MariaDb,
    Sqlite,
}

impl Engine {
    const ALL: [Self; 4] = [Self::Postgres, Self::MySql, Self::MariaDb, Self::Sqlite];

    /// Returns the store under test, where `None` is MongoDB. Call it from the test's own thread.
    pub fn current() -> Option<Self> {
        CURRENT
            .get()
            .expect("a test with the `store_test` attribute")
    }

    /// Selects the store under test for this thread.
    pub fn set_current(engine: Option<Self>) {
        CURRENT.set(Some(engine));
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|engine| engine.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Postgres => "postgres",
            Self::MySql => "mysql",
            Self::MariaDb => "mariadb",
            Self::Sqlite => "sqlite",
        }
    }

    /// Translates the placeholders `?`, `?::json` and `?::bigint` for this engine.
    pub fn sql(self, statement: &str) -> AssertSqlSafe<String> {
        if self != Self::Postgres {
            return AssertSqlSafe(statement.replace("?::json", "?").replace("?::bigint", "?"));
        }

        // PostgreSQL numbers its placeholders from `$1`.
        let numbered = statement
            .split('?')
            .enumerate()
            .map(|(index, part)| match index {
                0 => part.to_owned(),
                _ => format!("${index}{part}"),
            })
            .collect();
        AssertSqlSafe(numbered)
    }

    fn server_url(self, port: u16, database: &str) -> String {
        match self {
            Self::Postgres => format!("postgres://postgres@127.0.0.1:{port}/{database}"),
            Self::MySql | Self::MariaDb => format!("mysql://root@127.0.0.1:{port}/{database}"),
            Self::Sqlite => panic!("SQLite has no server"),
        }
    }
}

/// A server whose superuser needs no password. For SQLite, only a source of database files.
#[derive(Serialize, Deserialize)]
pub struct SqlServer {
    engine: Engine,
    /// `None` for SQLite, like the port.
    process: Option<ChildProcess>,
    port: Option<u16>,
    args: Vec<String>,
}

impl SqlServer {
    pub async fn start(engine: Engine) -> Self {
        Self::start_with(engine, &[]).await
    }

    /// Starts a server with extra arguments, such as `--wal_level=logical`.
    pub async fn start_with(engine: Engine, args: &[&str]) -> Self {
        sqlx::any::install_default_drivers();
        let args = args.iter().map(ToString::to_string).collect();

        if engine == Engine::Sqlite {
            return Self {
                engine,
                process: None,
                port: None,
                args,
            };
        }

        Self::spawn(engine, child_process::create_dir(), args).await
    }

    async fn spawn(engine: Engine, dir: PathBuf, args: Vec<String>) -> Self {
        let port = ports::allocate(1);
        let script = format!("{}.sh", engine.name());
        let mut command = Command::new(child_process::script_path(&script));
        command
            .arg(dir.join("data"))
            .arg(port.to_string())
            .args(&args);

        let server = Self {
            engine,
            process: Some(ChildProcess::spawn(dir, command).await),
            port: Some(port),
            args,
        };
        server.wait_ready().await;
        server
    }

    fn process(&self) -> &ChildProcess {
        self.process.as_ref().expect("a server, and not SQLite")
    }

    /// Returns the server shared by all tests of a run, starting it on first use.
    pub async fn shared(engine: Engine) -> &'static Self {
        sqlx::any::install_default_drivers();
        crate::shared(engine.name(), Self::start(engine)).await
    }

    pub fn engine(&self) -> Engine {
        self.engine
    }

    /// Returns `None` for SQLite.
    pub fn port(&self) -> Option<u16> {
        self.port
    }

    /// Returns the server's log, which is empty for SQLite.
    pub fn output(&self) -> String {
        let process = self.process.as_ref();
        process.map(ChildProcess::output).unwrap_or_default()
    }

    /// Sends SIGKILL to every server process and waits for the exit. Does nothing on SQLite.
    pub async fn kill(&self) {
        if self.engine == Engine::Sqlite {
            return;
        }

        // A busy PostgreSQL backend would outlive its parent and could still commit.
        self.process().signal(Signal::STOP);
        eventually(TIMEOUT, "the backends exit", async || {
            self.kill_backends() == 0
        })
        .await;

        self.process().signal(Signal::KILL);
        self.process().wait_exit().await;
    }

    /// Restarts on the same data and port after [`kill`](Self::kill). Does nothing on SQLite.
    pub async fn restart(&self) {
        if self.engine != Engine::Sqlite {
            self.process().restart().await;
            self.wait_ready().await;
        }
    }

    /// Creates an empty database.
    pub async fn database(&self, name: &str) -> TestDatabase {
        let mut options = AnyPoolOptions::new().max_connections(MAX_CONNECTIONS);
        let url = if let Some(port) = self.port {
            let create = match self.engine {
                Engine::Postgres => format!("CREATE DATABASE \"{name}\""),
                _ => format!("CREATE DATABASE `{name}`"),
            };
            self.run_admin(create).await.expect("a new database");
            self.engine.server_url(port, name)
        } else {
            let path = run::dir().join(format!("{name}.db"));
            fs::File::create_new(&path).expect("a new database file");

            options = options.after_connect(|connection, _| {
                Box::pin(async move {
                    connection.execute(SQLITE_SETUP).await?;
                    Ok(())
                })
            });
            format!("sqlite:{}", path.display())
        };

        TestDatabase {
            engine: self.engine,
            name: name.to_owned(),
            pool: options.connect_lazy(&url).expect("a valid URL"),
            url,
        }
    }

    /// Creates an empty database with a unique name.
    pub async fn fresh_database(&self) -> TestDatabase {
        self.database(&unique("test")).await
    }

    /// Runs a statement in the server's system database, on a new connection.
    async fn run_admin(&self, statement: String) -> sqlx::Result<Vec<AnyRow>> {
        let database = match self.engine {
            Engine::Postgres => "postgres",
            _ => "mysql",
        };
        let url = self
            .engine
            .server_url(self.port.expect("a server"), database);

        let mut connection = AnyConnection::connect(&url).await?;
        let rows = connection.fetch_all(AssertSqlSafe(statement)).await?;
        connection.close().await?;
        Ok(rows)
    }

    async fn wait_ready(&self) {
        eventually(TIMEOUT, "the server is ready", async || {
            assert!(
                self.process().is_running(),
                "{} exited (has `install.sh sql` been run?): {}",
                self.engine.name(),
                self.output()
            );

            let result = self.run_admin("SELECT 1".into()).await;
            result.map_err(|error| error.to_string())
        })
        .await;
    }

    /// Sends SIGKILL to the server's live child processes, and returns their number.
    fn kill_backends(&self) -> usize {
        let Some(server) = self.process().pid() else {
            return 0;
        };

        fs::read_dir("/proc")
            .expect("the process list")
            .flatten()
            .filter_map(|entry| live_child(&entry, server))
            .filter(|pid| kill_process(*pid, Signal::KILL).is_ok())
            .count()
    }
}

/// Returns the pid of an entry of `/proc`, if it is a child of `parent` and not a zombie.
fn live_child(entry: &fs::DirEntry, parent: Pid) -> Option<Pid> {
    let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
    let stat = fs::read_to_string(entry.path().join("stat")).ok()?;

    // The state and the parent's pid follow the command name, which is in parentheses.
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    let is_zombie = fields.next()? == "Z";
    let actual_parent = Pid::from_raw(fields.next()?.parse().ok()?)?;

    (actual_parent == parent && !is_zombie).then_some(pid)
}

impl Drop for SqlServer {
    fn drop(&mut self) {
        // PostgreSQL's backends leave the process group that the supervisor kills.
        if self.process.as_ref().is_some_and(ChildProcess::is_private) {
            self.process().signal(Signal::STOP);
            self.kill_backends();
        }
    }
}

/// One database, accessed as the superuser.
#[derive(Clone)]
pub struct TestDatabase {
    pub engine: Engine,
    pub name: String,
    pub url: String,
    /// Connects on first use. It cannot decode PostgreSQL's `json`, so cast such columns to text.
    pub pool: AnyPool,
}

impl TestDatabase {
    /// Returns a URL that connects through a proxy. Panics on SQLite.
    pub fn url_via(&self, proxy_port: u16) -> String {
        self.engine.server_url(proxy_port, &self.name)
    }

    /// Returns the same database on another port, such as a standby's. Panics on SQLite.
    pub fn via(&self, port: u16) -> Self {
        let url = self.url_via(port);
        let options = AnyPoolOptions::new().max_connections(MAX_CONNECTIONS);
        Self {
            pool: options.connect_lazy(&url).expect("a valid URL"),
            url,
            ..self.clone()
        }
    }

    /// Returns a command that runs a PostgreSQL client, such as `pg_dump`, on this database.
    pub fn postgres_tool(&self, name: &str) -> tokio::process::Command {
        let dir = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../.servers/postgresql-18/bin"
        );
        let mut command = tokio::process::Command::new(format!("{dir}/{name}"));
        command.args(["--dbname", &self.url]).kill_on_drop(true);
        command
    }

    /// Runs one or more statements without parameters.
    pub async fn execute(&self, sql: &str) {
        let result = self.pool.execute(AssertSqlSafe(sql.to_owned())).await;
        result.unwrap_or_else(|error| panic!("{error}: {sql}"));
    }

    /// Runs a query that returns one integer.
    pub async fn count(&self, sql: &str) -> i64 {
        let row = self.pool.fetch_one(AssertSqlSafe(sql.to_owned())).await;
        row.unwrap_or_else(|error| panic!("{error}: {sql}")).get(0)
    }

    /// Returns the rows of an outbox in insertion order, in the shape of MongoDB rows.
    pub async fn rows(&self, table: &str) -> sqlx::Result<Vec<Document>> {
        let json = match self.engine {
            Engine::Postgres => "payload::text, headers::text",
            _ => "payload, headers",
        };
        let query = format!(
            "SELECT event_id, name, {json}, msg_key, not_before, digest, seq, lane, pending, \
             state, delivery, done_at FROM {table} ORDER BY id"
        );

        let rows = self.pool.fetch_all(AssertSqlSafe(query)).await?;
        rows.iter().map(to_document).collect()
    }

    /// Returns the documents of one kind in `outbox_meta`.
    pub async fn meta(&self, kind: &str) -> sqlx::Result<Vec<Document>> {
        let query = "SELECT body FROM outbox_meta WHERE kind = ? ORDER BY name";
        let rows = sqlx::query(self.engine.sql(query))
            .bind(kind)
            .fetch_all(&self.pool)
            .await?;
        rows.iter()
            .map(|row| parse_document(row.try_get(0)?))
            .collect()
    }
}

/// Converts a row of a SQL outbox to the document that MongoDB would store.
fn to_document(row: &AnyRow) -> sqlx::Result<Document> {
    let text = |column: &str| row.try_get::<Option<String>, _>(column);
    let number = |column: &str| row.try_get::<Option<i64>, _>(column);

    let mut document = doc! {
        "_id": text("event_id")?,
        "lane": row.try_get::<i32, _>("lane")?,
        "published": number("state")?.is_some_and(|state| state >= 2),
        "pending": number("pending")?,
        "event": {
            "name": text("name")?,
            "payload": text("payload")?.map(parse_json).transpose()?,
            "key": text("msg_key")?,
        },
    };

    if let Some(headers) = text("headers")? {
        document.insert("headers", parse_json(headers)?);
    }
    if let Some(digest) = text("digest")? {
        document.insert("digest", digest);
    }
    if let Some(seq) = number("seq")? {
        document.extend(doc! { "key": text("msg_key")?, "seq": seq });
    }
    for (field, column) in [("notBefore", "not_before"), ("publishedAt", "done_at")] {
        if let Some(time) = number(column)? {
            document.insert(field, DateTime::from_millis(time));
        }
    }
    if let Some(delivery) = text("delivery")? {
        document.extend(parse_document(delivery)?);
    }
    Ok(document)
}

fn parse_json(text: String) -> sqlx::Result<Bson> {
    let value: serde_json::Value = serde_json::from_str(&text).map_err(sqlx::Error::decode)?;
    Bson::try_from(value).map_err(sqlx::Error::decode)
}

fn parse_document(text: String) -> sqlx::Result<Document> {
    match parse_json(text)? {
        Bson::Document(document) => Ok(document),
        other => Err(sqlx::Error::Decode(
            format!("expected an object: {other}").into(),
        )),
    }
}

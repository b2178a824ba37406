//! A per-test database and webhook, and helpers that run the binary against them.

use std::{collections::BTreeSet, process::Stdio};

use test_support::{
    CliOutput, Request, Sidecar, TIMEOUT, WebhookServer, eventually,
    sql::{Engine, SqlServer, TestDatabase},
};
use tokio::{process::Command, time::timeout};

pub fn engine() -> Engine {
    Engine::current().expect("a SQL store")
}

pub async fn fresh_database() -> TestDatabase {
    SqlServer::shared(engine()).await.fresh_database().await
}

pub fn now_millis() -> i64 {
    bson::DateTime::now().timestamp_millis()
}

/// Returns a statement that inserts an event with the given id.
pub fn insert_into(table: &str, id: &str) -> String {
    format!("INSERT INTO {table} (event_id, name, payload) VALUES ('{id}', 'placed', '{{}}')")
}

/// Returns the declaration of a component whose outbox is `table`.
pub fn component(table: &str) -> String {
    format!("[[component]]\nnamespace = 'tea'\nname = 'pots'\noutbox = '{table}'\n")
}

pub struct Fixture {
    pub database: TestDatabase,
    pub hook: WebhookServer,
    /// The store URL that the binary gets.
    pub url: String,
    /// The configuration file that the binary gets. Starts with one sink, `hook`.
    pub config: String,
}

impl Fixture {
    /// Creates a database with the table `outbox`.
    pub async fn new() -> Self {
        let fixture = Self::empty().await;
        fixture.run(&["init"]).await;
        fixture
    }

    /// Creates a database without tables.
    pub async fn empty() -> Self {
        Self::with_database(fresh_database().await).await
    }

    pub async fn with_database(database: TestDatabase) -> Self {
        let mut fixture = Self {
            url: database.url.clone(),
            database,
            hook: WebhookServer::start().await,
            config: String::new(),
        };
        fixture.add_sink("hook", "");
        fixture
    }

    /// Adds a webhook sink whose URL path is its name. `options` are extra lines of TOML.
    pub fn add_sink(&mut self, name: &str, options: &str) {
        let url = self.hook.url(&format!("/{name}"));
        self.config +=
            &format!("[[sink]]\nname = '{name}'\nkind = 'http'\nurl = '{url}'\n{options}\n");
    }

    pub fn start(&self) -> Sidecar {
        self.start_with(&[])
    }

    pub fn start_with(&self, extra: &[(&str, &str)]) -> Sidecar {
        let mut settings = vec![("STORE", self.url.clone())];
        settings.extend(extra.iter().map(|&(name, value)| (name, value.to_owned())));
        Sidecar::start_with_config(settings, &self.config)
    }

    /// Returns a command that has the store URL, but no configuration file.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
        command.args(args).args(["--store", &self.url]);
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    pub async fn try_run(&self, args: &[&str]) -> CliOutput {
        let config = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&config, &self.config).unwrap();
        let mut command = self.command(args);
        command.env("TOA_OUTBOX_CONFIG", config.path());
        let output = timeout(TIMEOUT, command.output()).await;
        let output = output.unwrap_or_else(|_| panic!("{args:?} did not exit"));
        output.unwrap().into()
    }

    /// Runs a command that must succeed.
    pub async fn run(&self, args: &[&str]) -> CliOutput {
        let output = self.try_run(args).await;
        assert_eq!(output.code, Some(0), "{args:?}: {output:#?}");
        output
    }

    /// Runs a command that must fail, and report `cause` exactly once. Returns all output.
    pub async fn assert_fails(&self, args: &[&str], cause: &str) -> String {
        let output = self.try_run(args).await;
        assert!(matches!(output.code, Some(1 | 2)), "{args:?}: {output:#?}");
        let text = output.stdout + &output.stderr;
        let lines = text
            .lines()
            .filter(|line| line.contains(cause) && !line.contains(" INFO "));
        assert_eq!(
            lines.count(),
            1,
            "{args:?} should report {cause:?} once: {text}"
        );
        assert!(!text.contains("MongoDB"), "{args:?}: {text}");
        text
    }

    /// Returns the ids that `list` prints for a filter of space-separated arguments.
    pub async fn list(&self, filter: &str) -> Vec<String> {
        let args: Vec<_> = ["list", "--json"]
            .into_iter()
            .chain(filter.split(' '))
            .collect();
        let rows = self.run(&args).await.json();
        rows.iter()
            .map(|row| row["id"].as_str().unwrap().to_owned())
            .collect()
    }

    /// Waits until `list` prints exactly `expected`, in any order.
    pub async fn wait_listed(&self, filter: &str, expected: &[&str]) {
        let mut expected = expected.to_vec();
        expected.sort_unstable();
        eventually(
            TIMEOUT,
            &format!("list {filter} prints {expected:?}"),
            async || {
                let mut ids = self.list(filter).await;
                ids.sort();
                (ids == expected).then_some(()).ok_or(format!("{ids:?}"))
            },
        )
        .await;
    }

    pub async fn insert(&self, id: &str) {
        self.database.execute(&insert_into("outbox", id)).await;
    }

    /// Empties the outbox and restarts its ids. Leaves its deliveries where the database allows it.
    pub async fn truncate(&self) {
        let statement = match engine() {
            Engine::Postgres => {
                "ALTER TABLE outbox_deliveries DROP CONSTRAINT outbox_deliveries_row_id_fkey;
                                 TRUNCATE outbox RESTART IDENTITY"
            }
            Engine::MySql | Engine::MariaDb => {
                "SET foreign_key_checks = 0; TRUNCATE outbox; SET foreign_key_checks = 1"
            }
            Engine::Sqlite => {
                "CREATE TEMP TABLE kept AS SELECT * FROM outbox_deliveries;
                               DELETE FROM outbox; DELETE FROM sqlite_sequence;
                               INSERT INTO outbox_deliveries SELECT * FROM kept"
            }
        };
        self.database.execute(statement).await;
    }

    /// Inserts an event that is due at `time`, in Unix milliseconds.
    pub async fn schedule(&self, id: &str, time: i64) {
        let insert = "INSERT INTO outbox (event_id, name, payload, not_before)";
        self.database
            .execute(&format!("{insert} VALUES ('{id}', 'due', '1', {time})"))
            .await;
    }

    /// Returns the requests of `sink` that the webhook accepted.
    pub fn requests(&self, sink: &str) -> Vec<Request> {
        let mut requests = self.hook.requests_with_status(204);
        requests.retain(|request| request.request_line.contains(&format!(" /{sink} ")));
        requests
    }

    /// Returns the row ids that `sink` delivered, in order of arrival.
    pub fn received(&self, sink: &str) -> Vec<String> {
        let requests = self.requests(sink);
        let messages = requests.iter().flat_map(Request::messages);
        messages
            .map(|message| message["row"].as_str().unwrap().to_owned())
            .collect()
    }

    pub fn distinct(&self, sink: &str) -> usize {
        BTreeSet::from_iter(self.received(sink)).len()
    }

    pub async fn wait_received(&self, sink: &str, id: &str) {
        eventually(TIMEOUT, &format!("{sink} receives {id}"), async || {
            self.received(sink).iter().any(|received| received == id)
        })
        .await;
    }

    pub async fn wait_drained(&self) {
        wait_count(&self.database, "outbox WHERE state < 3", 0).await;
    }
}

/// Counts `rows`, which is a table name with an optional `WHERE` clause.
pub async fn count(database: &TestDatabase, rows: &str) -> i64 {
    database
        .count(&format!("SELECT count(*) FROM {rows}"))
        .await
}

pub async fn wait_count(database: &TestDatabase, rows: &str, expected: i64) {
    eventually(
        TIMEOUT,
        &format!("{rows} has {expected} rows"),
        async || {
            let actual = count(database, rows).await;
            (actual == expected)
                .then_some(())
                .ok_or(format!("it has {actual}"))
        },
    )
    .await;
}

pub async fn wait_page(sidecar: &Sidecar, path: &str, status: u16, text: &str) {
    eventually(TIMEOUT, &format!("{path} shows {text:?}"), async || {
        let (actual, body) = sidecar.get(path).await;
        let is_expected = actual == status && body.contains(text);
        is_expected.then_some(()).ok_or(body)
    })
    .await;
}

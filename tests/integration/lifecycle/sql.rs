//! The SQL database of a run, and its external writers.
//!
//! Every transaction also inserts its event's id into the business table `orders`, which tells
//! whether an unacknowledged commit succeeded.

use std::{collections::HashSet, time::Duration};

use bson::{DateTime, Document, doc};
use sqlx::{Any, AssertSqlSafe, Row as _, Transaction};
use test_support::{
    Proxy, eventually,
    sql::{Engine, SqlServer, TestDatabase},
};

use crate::lifecycle::{
    cli::Cli,
    config::{Name, collection},
    fixture::holds_within,
    instance::TIMEOUT,
    writers::{Event, Row, Writers},
};

/// How long the slow writer waits to be overtaken. Its outbox may have no running relay.
const MAX_COMMIT_DELAY: Duration = Duration::from_secs(2);

pub struct SqlStore {
    pub database: TestDatabase,
    proxy: Option<Proxy>,
    server: SqlServer,
}

impl SqlStore {
    pub async fn start(engine: Engine, writers: &Writers) -> Self {
        let server = SqlServer::start(engine).await;
        let database = server.database("tea").await;
        let orders = "CREATE TABLE orders (id varchar(64) PRIMARY KEY)";
        database.execute(orders).await;
        tokio::spawn(write_rows(database.clone(), writers.clone(), false));
        let mut proxy = None;
        if let Some(port) = server.port() {
            tokio::spawn(write_rows(database.clone(), writers.clone(), true));
            proxy = Some(Proxy::start(port).await);
        }
        Self {
            database,
            proxy,
            server,
        }
    }

    pub fn proxy(&self) -> &Proxy {
        self.proxy.as_ref().expect("an engine with a server")
    }

    /// Kills the server during a transaction, whose failure proves the kill.
    pub async fn kill_and_restart(&self, writers: &Writers) {
        let (index, event) = {
            let mut state = writers.state();
            state.budget += 1;
            state.next_event("driver", "pots").unwrap()
        };
        let tx = insert(&self.database, &event, None).await.unwrap();
        self.server.kill().await;
        self.server.restart().await;
        assert!(tx.commit().await.is_err(), "a session survived the kill");
        writers.state().finish(index, false);
    }

    /// Returns the ids of all committed events.
    pub async fn committed(&self) -> HashSet<String> {
        let ids = sqlx::query_scalar("SELECT id FROM orders");
        HashSet::from_iter(ids.fetch_all(&self.database.pool).await.unwrap())
    }

    pub async fn create_outbox(&self, component: Name) {
        let store = self.database.url.clone();
        let args = format!("init {}", collection(component));
        Cli { store }.run(&args).await;
    }

    pub async fn delete_registrations(&self, sink: Name) {
        let TestDatabase { engine, pool, .. } = &self.database;
        let delete = "DELETE FROM outbox_meta WHERE kind = 'registry' \
                      AND name LIKE ? AND name LIKE '{\"collection\":%'";
        // The statement can deadlock with a relay.
        let result = eventually(TIMEOUT, "the registrations are deleted", async || {
            let query = sqlx::query(engine.sql(delete)).bind(format!("%\"sink\":\"{sink}\"%"));
            query.execute(pool).await.map_err(|error| error.to_string())
        });
        assert!(result.await.rows_affected() > 0);
    }

    /// Creates a table that a relay and retention would change, and an index on a real outbox.
    pub async fn create_foreign_data(&self) {
        self.create_outbox("pots").await;
        for statement in [
            "CREATE TABLE mail_outbox (id bigint PRIMARY KEY, state bigint, done_at bigint)",
            "INSERT INTO mail_outbox VALUES (1, 0, 0), (2, 3, 0)",
            "CREATE INDEX mail_by_key ON tea_pots_outbox (msg_key)",
        ] {
            self.database.execute(statement).await;
        }
    }

    pub async fn foreign_data(&self) -> Document {
        let rows = sqlx::query("SELECT * FROM mail_outbox ORDER BY id");
        let rows = rows.fetch_all(&self.database.pool).await.unwrap();
        let rows = rows.iter().map(|row| {
            let values = (0..row.len()).map(|column| row.try_get::<i64, _>(column).ok());
            values.collect::<Vec<_>>()
        });
        let (catalog, table, index) = match self.database.engine {
            Engine::Postgres => ("pg_indexes", "tablename", "indexname"),
            Engine::MySql | Engine::MariaDb => {
                ("information_schema.statistics", "table_name", "index_name")
            }
            Engine::Sqlite => ("sqlite_schema", "tbl_name", "name"),
        };
        let count = async |column| {
            let query = format!("SELECT count(*) FROM {catalog} WHERE {column} LIKE 'mail%'");
            self.database.count(&query).await
        };
        doc! {
            "rows": rows.collect::<Vec<_>>(),
            "indexes by table": count(table).await,
            "indexes by name": count(index).await,
        }
    }
}

/// Returns the statement that inserts an event's business row, in any dialect.
pub fn insert_order(event: &Event) -> AssertSqlSafe<String> {
    AssertSqlSafe(format!("INSERT INTO orders VALUES ('{}')", event.id))
}

/// Runs an external writer. A slow one commits only after a relay has processed a later row.
async fn write_rows(database: TestDatabase, writers: Writers, is_slow: bool) {
    loop {
        let Row {
            index,
            event,
            pending,
            ..
        } = writers.next_row().await;
        // Relays find scheduled rows with a different query. Future ones are not backlog.
        let due = pending.min(DateTime::now().timestamp_millis());
        let not_before = (!is_slow && index % 4 == 0).then_some(due);
        let write = async {
            let mut tx = insert(&database, &event, not_before).await?;
            if is_slow {
                let is_overtaken = wait_overtaken(&database, &mut tx, &event).await?;
                writers.state().log[index].is_overtaken = is_overtaken;
            }
            if event.rolls_back {
                tx.rollback().await
            } else {
                tx.commit().await
            }
        };
        let is_committed = write.await.is_ok() && !event.rolls_back;
        writers.state().finish(index, is_committed);
    }
}

/// Inserts an event and its business row, and leaves the transaction open.
async fn insert(
    database: &TestDatabase,
    event: &Event,
    not_before: Option<i64>,
) -> sqlx::Result<Transaction<'static, Any>> {
    let mut tx = database.pool.begin().await?;
    sqlx::raw_sql(insert_order(event)).execute(&mut *tx).await?;
    let statement = format!(
        "INSERT INTO {} (event_id, name, payload, not_before) VALUES (?, ?, ?::json, ?)",
        collection(event.component)
    );
    sqlx::query(database.engine.sql(&statement))
        .bind(&event.id)
        .bind(event.name)
        .bind(serde_json::to_string(&event.body()).unwrap())
        .bind(not_before)
        .execute(&mut *tx)
        .await?;
    Ok(tx)
}

/// Returns `true` once a relay has recorded a result for a row with a higher id than the event's.
async fn wait_overtaken(
    database: &TestDatabase,
    tx: &mut Transaction<'static, Any>,
    event: &Event,
) -> sqlx::Result<bool> {
    let (engine, table) = (database.engine, collection(event.component));
    let select = engine.sql(&format!("SELECT id FROM {table} WHERE event_id = ?"));
    let select = sqlx::query_scalar(select).bind(&event.id);
    let id: i64 = select.fetch_one(&mut **tx).await?;
    let later = format!("SELECT id FROM {table} WHERE id > ? AND state > 0 LIMIT 1");
    let pool = database.pool.clone();
    let is_overtaken = async move || {
        let query = sqlx::query(engine.sql(&later)).bind(id);
        matches!(query.fetch_optional(&pool).await, Ok(Some(_)))
    };
    Ok(holds_within(MAX_COMMIT_DELAY, is_overtaken).await)
}

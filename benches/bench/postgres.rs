//! PostgreSQL with its default durability, so every commit is flushed to disk.

mod pollers;

use std::{fs, time::Duration};

use sqlx::{AssertSqlSafe, PgPool, Postgres as Driver, Transaction, postgres::PgConnectOptions};
use test_support::sql::{Engine, SqlServer, TestDatabase};

use crate::{
    broker::Queue,
    destination::{Destination, Message},
    progress::Progress,
    sidecar::Launch,
    store::{BATCH_SIZE, Db, Store, TenantStore, Usage, database_name},
    workload::{Event, Keys},
};
use pollers::Poller;

const CREATE_ORDERS: &str = "CREATE TABLE orders (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    customer text NOT NULL,
    total float8 NOT NULL
)";

/// The payload is `json` like ours, which is cheaper to insert and to read than `jsonb`.
const CREATE_CONVENTIONAL: &str = "CREATE TABLE outbox (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    name text NOT NULL,
    msg_key text,
    payload json NOT NULL
)";

/// An existing group spares the sidecar the wait for the leases of a lost one.
const CREATE_GROUP: &str = r#"INSERT INTO outbox_meta (kind, name, body) VALUES ('members', '{sink}',
    '{"_id": "{sink}", "protocol": 1, "members": [],
      "epoch": {"number": {"$numberLong": "1"}, "nonce": "x"}}')"#;

const INSERT: &str = "INSERT INTO outbox (name, msg_key, payload) VALUES ($1, $2, $3::json)";

const INSERT_ORDER: &str = "INSERT INTO orders (customer, total) VALUES ($1, $2)";

const USAGE: &str = "SELECT
    (SELECT coalesce(sum(calls), 0) FROM pg_stat_statements
        WHERE query NOT LIKE 'SELECT set_config(%')::bigint,
    (pg_current_wal_insert_lsn() - '0/0')::bigint";

pub struct Postgres {
    server: SqlServer,
    /// A database that has `pg_stat_statements`.
    admin: TestDatabase,
    pid: u32,
}

impl Postgres {
    async fn start_with(args: &[&str]) -> Self {
        let statistics = [
            "--shared_preload_libraries=pg_stat_statements",
            "--pg_stat_statements.track_utility=off",
        ];
        let args = [&statistics, args].concat();
        let server = SqlServer::start_with(Engine::Postgres, &args).await;
        let admin = server.database("admin").await;
        admin.execute("CREATE EXTENSION pg_stat_statements").await;
        let pid = r"SELECT split_part(pg_read_file('postmaster.pid'), E'\n', 1)::bigint";
        let pid = admin.count(pid).await as u32;
        Self { server, admin, pid }
    }

    /// Creates a database without an outbox.
    async fn create_empty_db<D: Destination>(&self) -> PostgresDb<D> {
        // The counts of statements that are evicted from a full table would be lost.
        let reset = "SELECT 1 FROM pg_stat_statements_reset()";
        self.admin.execute(reset).await;
        let database = self.server.database(&database_name()).await;
        database.execute(CREATE_ORDERS).await;
        // Like the relay, the pollers keep the planner on the indexes.
        let planner = ["enable_seqscan", "enable_sort", "jit"].map(|name| (name, "off"));
        let options: PgConnectOptions = database.url.parse().unwrap();
        PostgresDb {
            pool: PgPool::connect_lazy_with(options.options(planner)),
            destination: D::create(format!("{}.orders", database.name)).await,
            database,
            schema: None,
        }
    }

    /// Returns the CPU time of the server and of its running and ended backends. See proc(5).
    fn cpu_time(&self) -> Duration {
        let pid = self.pid.to_string();
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
        let ticks = children
            .split_whitespace()
            .chain([&*pid])
            .filter_map(|pid| {
                // A backend may have just ended. The server, which is read last, then has its time.
                let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
                // utime, stime, cutime and cstime, in ticks of 10 ms.
                let times = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(4);
                Some(times.map(|it| it.parse::<u64>().unwrap()).sum::<u64>())
            });
        Duration::from_millis(ticks.sum::<u64>() * 10)
    }
}

impl Store for Postgres {
    const PREFIX: &str = "pg-";
    const HAS_DOCUMENTS: bool = false;

    type Db<D: Destination> = PostgresDb<D>;

    async fn start() -> Self {
        Self::start_with(&[]).await
    }

    async fn start_for_debezium() -> Self {
        Self::start_with(&["--wal_level=logical", "--wal_sender_timeout=0"]).await
    }

    fn port(&self) -> u16 {
        self.server.port().expect("a server")
    }

    async fn usage(&self) -> Usage {
        let counters = sqlx::query_as(USAGE).fetch_one(&self.admin.pool).await;
        let (statements, log_bytes) = counters.unwrap();
        Usage {
            statements,
            cpu: self.cpu_time(),
            log_bytes,
        }
    }

    async fn create_db_for<D: Destination>(&self, launch: &Launch) -> PostgresDb<D> {
        let db = self.create_empty_db::<D>().await;
        launch
            .init(db.url(), &["--name", db.destination.component()])
            .await;
        for sink in launch.sink_names() {
            let statement = CREATE_GROUP.replace("{sink}", sink);
            db.database.execute(&statement).await;
        }
        db
    }

    async fn create_conventional_db<D: Destination>(&self) -> PostgresDb<D> {
        let db = self.create_empty_db::<D>().await;
        db.database.execute(CREATE_CONVENTIONAL).await;
        db
    }

    async fn debezium_settings<D: Destination>(&self, db: &PostgresDb<D>) -> Vec<String> {
        let publish = "CREATE PUBLICATION dbz_publication FOR TABLE outbox WITH (publish = insert)";
        db.database.execute(publish).await;
        vec![
            "connector.class=io.debezium.connector.postgresql.PostgresConnector".into(),
            "plugin.name=pgoutput".into(),
            "database.hostname=127.0.0.1".into(),
            format!("database.port={}", self.port()),
            "database.user=postgres".into(),
            format!("database.dbname={}", db.database.name),
            "table.include.list=public.outbox".into(),
            "transforms.outbox.type=io.debezium.transforms.outbox.EventRouter".into(),
            "transforms.outbox.table.field.event.key=msg_key".into(),
            // The process may be suspended during a flush.
            "lsn.flush.timeout.ms=3600000".into(),
        ]
    }
}

impl TenantStore for Postgres {
    /// A backend closes files as it nears its limit.
    const FILES_PER_TENANT: usize = 0;

    async fn create_home(&self, launch: &Launch) -> PostgresDb {
        let home = self.create_empty_db::<Queue>().await;
        let sinks: Vec<_> = launch.sink_names().collect();
        let store = test_support::Store::Sql(home.database.clone());
        store.create_groups(&sinks).await;
        home
    }

    async fn create_tenant(home: &PostgresDb, launch: &Launch, name: &str) -> PostgresDb {
        let tenant = PostgresDb {
            schema: Some(name.to_owned()),
            ..home.clone()
        };

        home.database
            .execute(&format!("CREATE SCHEMA {name}"))
            .await;
        home.database
            .execute(&tenant.qualify(CREATE_ORDERS, "orders"))
            .await;
        let component = home.destination.component();
        launch
            .init(home.url(), &["outbox", "--name", component])
            .await;
        tenant
    }
}

#[derive(Clone)]
pub struct PostgresDb<D = Queue> {
    database: TestDatabase,
    pub pool: PgPool,
    destination: D,
    /// The schema of a tenant.
    schema: Option<String>,
}

impl<D> PostgresDb<D> {
    /// Makes `statement` refer to the tenant's `table`, if this is a tenant.
    fn qualify(&self, statement: &str, table: &str) -> String {
        match &self.schema {
            Some(schema) => statement.replace(table, &format!("{schema}.{table}")),
            None => statement.to_owned(),
        }
    }

    /// Begins a transaction, and inserts the business row for `event`.
    pub async fn begin(&self, event: &Event) -> Transaction<'static, Driver> {
        let mut tx = self.pool.begin().await.unwrap();
        let insert = sqlx::query(AssertSqlSafe(self.qualify(INSERT_ORDER, "orders")));
        let order = &event.order;
        let insert = insert.bind(&order.customer.email).bind(order.total);
        insert.execute(&mut *tx).await.unwrap();
        tx
    }
}

impl<D: Destination> Db for PostgresDb<D> {
    type Destination = D;
    type Poller = Poller;

    const POLLERS: &[(&str, Poller)] = &[
        ("pump", Poller::Pump),
        ("skip-locked", Poller::SkipLocked { loops: 1 }),
        ("skip-locked-4", Poller::SkipLocked { loops: 4 }),
    ];

    fn destination(&self) -> &D {
        &self.destination
    }

    fn url(&self) -> &str {
        &self.database.url
    }

    fn url_via(&self, proxy_port: u16) -> String {
        self.database.url_via(proxy_port)
    }

    fn seeder(&self) -> (test_support::Store, String) {
        let store = test_support::Store::Sql(self.database.clone());
        (store, "outbox".to_owned())
    }

    fn with_text_payloads(self) -> Self {
        self
    }

    async fn add_outboxes(&self, launch: &Launch, names: &[String], event: &Event) {
        let tables: Vec<String> = names
            .iter()
            .map(|name| format!("{}_{name}_outbox", self.database.name))
            .collect();
        let args: Vec<&str> = tables.iter().map(String::as_str).collect();
        launch.init(self.url(), &args).await;

        for table in &tables {
            let insert = AssertSqlSafe(INSERT.replace("outbox", table));
            let insert = sqlx::query(insert).bind(event.name).bind(&event.key);
            insert.bind(event.json()).execute(&self.pool).await.unwrap();
        }
    }

    async fn seed_keys(&self, count: usize, keys: Keys) {
        let insert = "INSERT INTO outbox (name, msg_key, payload)
            SELECT * FROM unnest($1::text[], $2::text[], $3::text[]::json[])";
        // Within one transaction, each increment of a key's counter visits all its earlier
        // versions. Committing each batch keeps the cost of a hot key linear.
        for events in keys.batches(count, BATCH_SIZE) {
            let query = sqlx::query(AssertSqlSafe(self.qualify(insert, "outbox")))
                .bind(Vec::from_iter(events.iter().map(|event| event.name)))
                .bind(Vec::from_iter(events.iter().map(|event| &*event.key)))
                .bind(Vec::from_iter(events.iter().map(Event::json)));
            query.execute(&self.pool).await.unwrap();
        }
        // Keeps the maintenance of these writes from competing with a drain.
        let vacuum = self.qualify("VACUUM ANALYZE outbox", "outbox");
        self.database.execute(&vacuum).await;
        self.database.execute("CHECKPOINT").await;
    }

    async fn write(&self, event: &Event) {
        let mut tx = self.begin(event).await;
        let insert = AssertSqlSafe(self.qualify(INSERT, "outbox"));
        let insert = sqlx::query(insert).bind(event.name).bind(&event.key);
        insert.bind(event.json()).execute(&mut *tx).await.unwrap();
        tx.commit().await.unwrap();
    }

    async fn poll(
        &self,
        poller: Poller,
        concurrency: usize,
        send: impl AsyncFn(Message),
        marked: &Progress,
    ) {
        let run = poller.run::<D>(&self.pool, concurrency, &send, marked);
        run.await;
    }

    async fn delete(self) {
        self.destination.delete().await;
        // Dropping the database would force a checkpoint.
        self.database.execute("DROP SCHEMA public CASCADE").await;
        tokio::join!(self.pool.close(), self.database.pool.close());
    }
}

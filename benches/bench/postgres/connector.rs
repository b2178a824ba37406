//! Debezium's PostgreSQL connector, which streams a backlog from a `pgoutput` replication slot.
//!
//! One JVM serves all rounds, so that it stays warm, and is suspended between them. It has its own
//! server, because its slot would otherwise decode the writes of the other relays as they run.

use rustix::process::Signal;
use test_support::sql::{Engine, SqlServer};

use super::table::Table;
use crate::{debezium::Debezium, drain::Run, fixture::Fixture};

/// Only the columns that the outbox event router and the writer need. The publication and the slot
/// have Debezium's default names.
const SCHEMA: [&str; 3] = [
    "CREATE TABLE outbox (
        event_id uuid PRIMARY KEY DEFAULT uuidv7(),
        aggregatetype text NOT NULL DEFAULT 'pots',
        aggregateid text NOT NULL DEFAULT '1',
        name text NOT NULL,
        payload json NOT NULL
    )",
    "CREATE PUBLICATION dbz_publication FOR TABLE outbox WITH (publish = 'insert')",
    "SELECT 1 FROM pg_create_logical_replication_slot('debezium', 'pgoutput')",
];

pub struct Connector {
    debezium: Debezium,
    table: Table,
    _server: SqlServer,
}

impl Connector {
    /// Starts the server and the connector. Use the first drain only as a warm-up.
    pub async fn start(fixture: &Fixture<SqlServer>) -> Self {
        let args = ["--wal_level=logical", "--wal_sender_timeout=0"];
        let server = SqlServer::start_with(Engine::Postgres, &args).await;
        let table = Table::prepare(fixture, &server).await;
        for statement in SCHEMA {
            table.db.execute(statement).await;
        }
        let settings = [
            "connector.class=io.debezium.connector.postgresql.PostgresConnector",
            "plugin.name=pgoutput",
            "database.hostname=127.0.0.1",
            &format!("database.port={}", server.port().expect("a server")),
            "database.user=postgres",
            &format!("database.dbname={}", table.db.name),
            "table.include.list=public.outbox",
            "snapshot.mode=no_data",
            "transforms.outbox.type=io.debezium.transforms.outbox.EventRouter",
            "transforms.outbox.table.field.event.id=event_id",
            // The process may be suspended during a flush.
            "offset.flush.timeout.ms=3600000",
            "lsn.flush.timeout.ms=3600000",
        ];
        Self {
            debezium: Debezium::start(&fixture.rabbit.uri(), &table.exchange, &settings),
            table,
            _server: server,
        }
    }

    /// Seeds `rows` rows and drains them.
    pub async fn drain(&self, fixture: &Fixture<SqlServer>, rows: usize) -> Run {
        self.table.seed(rows).await;
        self.debezium.signal(Signal::CONT);
        let rate = self.debezium.drain(rows).await;
        self.debezium.signal(Signal::STOP);
        self.table.verify_queue(fixture, rows).await;
        Run {
            rate,
            peak: self.debezium.peak_memory(),
            ..Run::default()
        }
    }
}

//! Test servers, fault injection and helpers shared by the integration tests.
//!
//! - [`servers`]: the MongoDB and RabbitMQ shared by all tests of one binary
//! - [`ReplicaSet`], [`Mongo`], [`Rabbit`]: private servers, for tests that break them
//! - [`ShardedCluster`]: a private cluster of two shards behind `mongos`
//! - [`sql`]: private PostgreSQL, MySQL and MariaDB servers, PgBouncer, and SQLite files
//! - [`kafka`], [`nats`]: brokers and their clusters, with clients independent of the sinks'
//! - [`LogBroker`]: either of those, for the chaos tests
//! - [`Debezium`]: Kafka Connect with Debezium's connectors
//! - [`Proxy`]: a TCP proxy that can disconnect, blackhole, delay or redirect traffic
//! - [`CertAuthority`]: certificates for TLS tests
//! - [`TestConsumer`]: an AMQP consumer that records every delivery
//! - [`WebhookServer`]: an HTTP server with scripted faults
//! - [`Sidecar`]: the `toa-outbox` binary as a child process
//! - [`store_test`]: runs a test once per store
//! - [`row`], [`id`]: rows as an external writer inserts them
//! - [`CommitLog`]: the commit order of rows
//! - [`ledger`]: writes to a SQL outbox and establishes what was committed
//! - [`state`]: reads and writes stored delivery and registry state
//! - [`eventually`]: polls for a condition
//!
//! `install.sh` installs the servers. `child_process.sh` keeps them from outliving the tests.

mod admin;
mod authority;
mod broker_node;
mod checker;
mod child_process;
mod clock;
mod commits;
mod debezium;
mod eventually;
mod http_get;
mod isolation;
pub mod kafka;
#[cfg(feature = "sql")]
pub mod ledger;
mod log_broker;
mod mongo;
pub mod nats;
pub mod ports;
mod proxy;
mod rabbit;
mod replica_set;
mod rows;
mod seed;
mod sharded;
mod sidecar;
mod signals;
#[cfg(feature = "sql")]
pub mod sql;
#[cfg(feature = "sql")]
mod sql_seeds;
pub mod state;
mod usage;
mod webhook_server;

pub use admin::BrokerAdmin;
pub use authority::{CertAuthority, Identity};
pub use broker_node::BrokerNode;
pub use checker::{Delivery, TestConsumer};
pub use clock::ClockOffset;
pub use commits::{CommitLog, rewinds};
pub use debezium::Debezium;
pub use eventually::{Condition, eventually};
pub use http_get::http_get;
pub use isolation::{child_test, run_isolated};
pub use log_broker::{LogBroker, LogEntry, SINK_TIMEOUT};
pub use mongo::Mongo;
pub use proxy::Proxy;
pub use rabbit::Rabbit;
pub use replica_set::ReplicaSet;
pub use rows::{id, ids, row};
pub use seed::{is_soak, seed, seeds};
pub use sharded::ShardedCluster;
pub use sidecar::{CliOutput, Sidecar, TIMEOUT};
pub use signals::wait_sigterm_handler;
#[cfg(feature = "sql")]
pub use sql_seeds::run_sql_seeds;
#[cfg(feature = "sql")]
pub use test_support_macros::store_test;
pub use usage::{cpu_time, memory, peak_memory};
pub use webhook_server::{Reply, Request, WebhookServer};

use tokio::sync::OnceCell;
use uuid::Uuid;

/// The servers shared by all tests of one binary. A test that breaks a server starts its own.
pub struct Servers {
    /// A single-member replica set.
    pub mongo: &'static ReplicaSet,
    pub rabbit: Rabbit,
}

/// Returns the shared servers, starting them on first use.
///
/// Each test has its own runtime, so it must create its own clients from the URIs.
pub async fn servers() -> &'static Servers {
    static SERVERS: OnceCell<Servers> = OnceCell::const_new();

    SERVERS
        .get_or_init(|| async {
            let (mongo, rabbit) = tokio::join!(shared_mongo(), Rabbit::start());
            Servers { mongo, rabbit }
        })
        .await
}

/// The MongoDB of [`servers`], for tests that need no broker.
pub async fn shared_mongo() -> &'static ReplicaSet {
    static MONGO: OnceCell<ReplicaSet> = OnceCell::const_new();
    MONGO.get_or_init(|| ReplicaSet::start(1)).await
}

/// Returns a unique name for a database, exchange or queue.
pub fn unique(prefix: &str) -> String {
    let id = Uuid::now_v7().simple().to_string();
    // Use only the random part, because database names are limited to 63 bytes.
    format!("{prefix}_{}", &id[20..])
}

//! The databases, brokers and other servers of the tests.
//!
//! `scripts/install.sh` installs them. Most tests use the [`shared`] ones, and a test that breaks
//! a server starts its own.

mod authority;
pub mod aws;
mod broker_node;
pub(crate) mod child_process;
mod collector;
mod debezium;
pub(crate) mod existing;
pub mod kafka;
mod log_broker;
mod mongo;
pub mod nats;
pub mod ports;
mod proxy;
mod rabbit;
mod rabbit_admin;
mod replica_set;
mod reverse_proxy;
pub(crate) mod run;
mod sharded;
pub mod sql;
mod webhook_server;

pub use authority::{CertAuthority, Identity};
pub use broker_node::BrokerNode;
pub use collector::{CollectedSpan, OtelCollector};
pub use debezium::Debezium;
pub use existing::{amqp_uri, mongodb_uri};
pub use log_broker::{LogBroker, LogEntry, SINK_TIMEOUT};
pub use mongo::Mongo;
pub use proxy::Proxy;
pub use rabbit::Rabbit;
pub use rabbit_admin::BrokerAdmin;
pub use replica_set::ReplicaSet;
pub use reverse_proxy::ReverseProxy;
pub use run::{Exclusive, exclusive, shared};
pub use sharded::ShardedCluster;
pub use webhook_server::{Reply, Request, WebhookServer};

/// Returns the run's single-member replica set.
pub async fn shared_mongo() -> &'static ReplicaSet {
    let args = [
        "--wiredTigerCacheSizeGB=2",
        // The files of a dropped collection stay open for this long. The default is five minutes.
        "--setParameter=minSnapshotHistoryWindowInSeconds=30",
    ];
    shared("mongodb", ReplicaSet::start_with(1, &args)).await
}

/// Returns the run's RabbitMQ node.
pub async fn shared_rabbit() -> &'static Rabbit {
    shared("rabbitmq", Rabbit::start()).await
}

/// Locks the replica set for tests that set fail points or server parameters.
pub async fn exclusive_mongo() -> Exclusive<ReplicaSet> {
    let mongo = exclusive("exclusive-mongodb", ReplicaSet::start(1)).await;
    // A test that failed may have left it on.
    mongo.clear_fail_point().await;
    mongo
}

/// Locks the RabbitMQ node for tests that stop, block or otherwise disrupt it.
pub async fn exclusive_rabbit() -> Exclusive<Rabbit> {
    let rabbit = exclusive("exclusive-rabbitmq", Rabbit::start()).await;
    // The previous test may have ended while the node was down.
    if !rabbit.is_running() {
        rabbit.restart().await;
    }
    rabbit
}

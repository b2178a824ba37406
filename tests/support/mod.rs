//! Real servers, a cable to cut, and eyes on what arrives.
//!
//! - [`servers`]: a MongoDB and a RabbitMQ that all tests of one binary share
//! - [`ReplicaSet`], [`Mongo`], [`Rabbit`]: private ones, for tests that break them
//! - [`Cable`]: stands between a client and a server, and can be cut, silenced or slowed
//! - [`Authority`]: certificates for servers and clients that speak TLS
//! - [`Checker`]: a consumer that writes down every delivery
//! - [`Hook`]: an HTTP server that misbehaves as it is told
//! - [`Destination`]: what a sink sends to, well or not; [`conforms`] is what every sink has to do
//! - [`row`]: one as a service in another language writes it, and its [`id`]
//! - [`Commits`]: in which order rows were committed
//! - [`state`]: what rows owe and what is known of sinks, however that is stored
//! - [`eventually`]: waits for a condition, never for a time
//!
//! `install.sh` brings the programs; `child_process.sh` keeps a server from outliving the process that
//! started it.

// Each test binary uses a part of this.
#![allow(dead_code, unused_imports)]

mod admin;
mod authority;
mod checker;
mod child_process;
mod clock;
mod commits;
mod conformance;
mod eventually;
mod mongo;
pub mod ports;
mod proxy;
mod rabbit;
mod replica_set;
mod rows;
pub mod state;
mod usage;
mod webhook_server;

pub use admin::BrokerAdmin;
pub use authority::{CertAuthority, Identity};
pub use checker::{Delivery, TestConsumer};
pub use clock::ClockOffset;
pub use commits::{CommitLog, rewinds};
pub use conformance::{
    Behavior, DeadLetter, MockSink, SinkFixture, SinkHarness, assert_conforms, is_poison,
};
pub use eventually::{Condition, eventually};
pub use mongo::Mongo;
pub use proxy::Proxy;
pub use rabbit::Rabbit;
pub use replica_set::ReplicaSet;
pub use rows::{id, ids, row};
pub use usage::{cpu_time, memory, peak_memory};
pub use webhook_server::{Reply, Request, WebhookServer};

use tokio::sync::OnceCell;
use uuid::Uuid;

/// The servers all tests of one binary share. A test that breaks a server starts its own.
pub struct Servers {
    /// One member.
    pub mongo: &'static ReplicaSet,
    /// One node.
    pub rabbit: Rabbit,
}

/// The shared servers, started by whoever asks first.
///
/// Every test has its own runtime, so clients are made per test, from the URIs.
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

/// A name no other test has: for databases, exchanges, queues.
pub fn unique(prefix: &str) -> String {
    let id = Uuid::now_v7().simple().to_string();
    // The random part alone: the name of a database has 63 bytes at most.
    format!("{prefix}_{}", &id[20..])
}

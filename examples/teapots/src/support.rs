//! Temporary MongoDB and RabbitMQ servers, shared with the integration tests.

// The demo uses only part of the test support code.
#![allow(dead_code)]

#[path = "../../../tests/support/authority.rs"]
mod authority;
#[path = "../../../tests/support/child_process.rs"]
mod child_process;
#[path = "../../../tests/support/eventually.rs"]
mod eventually;
#[path = "../../../tests/support/mongo.rs"]
mod mongo;
#[path = "../../../tests/support/ports.rs"]
mod ports;
#[path = "../../../tests/support/rabbit.rs"]
mod rabbit;
#[path = "../../../tests/support/replica_set.rs"]
mod replica_set;
#[path = "../../../tests/support/usage.rs"]
mod usage;

pub use eventually::eventually;
pub use rabbit::Rabbit;
pub use replica_set::ReplicaSet;
use usage::cpu_time;

/// Returns `prefix` with a random suffix.
pub fn unique(prefix: &str) -> String {
    let id = uuid::Uuid::now_v7().simple().to_string();
    format!("{prefix}_{}", &id[20..])
}

//! Three sidecars, a broker, a moody webhook and an ordered file under one fault after the other: every committed row reaches every
//! sink for every label, what is repeated was in flight at a fault, and the file is in the order of the commits.
//!
//! Each fault strikes once, with `SOAK=1` ten times. A seed decides their order; it is printed, and `SEED=…` gives it again.

#[path = "../support/mod.rs"]
mod support;

mod faults;
mod fixture;
mod history;
mod instance;
mod receivers;
mod writers;

use fixture::{Fixture, Servers, is_soak};
use instance::{INSTANCES, InstanceConfig};

/// What replicas that are alike deliver.
const FULL: InstanceConfig = InstanceConfig {
    labels: &["created", "sync"],
    has_hook: true,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn identical_instances_lose_nothing() {
    let servers = Servers::single().await;
    Fixture::new(servers, [FULL; INSTANCES]).await.run().await;
}

/// Whenever replicas are killed or stopped, one is left that lacks the webhook or a label.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn temporarily_orphaned_routes_lose_nothing() {
    let without_hook = InstanceConfig {
        has_hook: false,
        ..FULL
    };
    let without_sync = InstanceConfig {
        labels: &["created"],
        ..FULL
    };
    let servers = Servers::single().await;
    let configs = [FULL, without_hook, without_sync];
    Fixture::new(servers, configs).await.run().await;
}

/// Members of the replica set and nodes of the broker are killed in turn.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clustered_servers_lose_nothing() {
    if !is_soak() {
        println!("only with SOAK=1");
        return;
    }
    let servers = Servers::clustered().await;
    Fixture::new(servers, [FULL; INSTANCES]).await.run().await;
}

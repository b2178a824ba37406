//! Chaos tests: three sidecars deliver to a broker, a flaky webhook and an ordered file sink while
//! faults are injected one after another.
//!
//! Every committed row must reach every sink under every label, duplicates must have been in flight
//! during a fault, and the files must be in commit order. A [`bystander`] application on the same
//! server must not be harmed.
//!
//! Each fault is injected once, or ten times with `SOAK=1`. The order depends on a seed, which is
//! printed. Set `SEED` to repeat it. The webhook takes batches if the seed is a multiple of three,
//! and single messages otherwise.
//!
//! On SQL stores, `SEEDS` sets the number of runs. Each adds an audit sink, and checks
//! the weaker [`order`] that SQL stores promise.

mod broker;
mod bystander;
mod faults;
mod history;
mod instance;
#[cfg(any(feature = "kafka", feature = "nats"))]
mod log_brokers;
mod order;
mod receivers;
mod run;
mod servers;
mod topology;
mod writers;

use broker::Broker;
use instance::{INSTANCES, InstanceConfig};
use run::Run;
use servers::Servers;
use test_support::{
    run_sql_seeds, seed,
    sql::{Engine, SqlServer},
    store_test,
};
use topology::{Discovery, Topology};

/// An instance that serves every label and sink.
const FULL: InstanceConfig = InstanceConfig {
    labels: &["created", "sync"],
    has_hook: true,
};

const WITHOUT_HOOK: InstanceConfig = InstanceConfig {
    has_hook: false,
    ..FULL
};

#[store_test(mongodb, serial, workers = 2)]
async fn identical_instances_lose_nothing() {
    let servers = Servers::single().await;
    Run::new(servers, &[FULL; INSTANCES], seed())
        .execute()
        .await;
}

/// Each kill or stop leaves only one instance running, which lacks the webhook or a label.
#[store_test(mongodb, rotating, serial, workers = 2)]
async fn temporarily_orphaned_routes_lose_nothing() {
    let without_sync = InstanceConfig {
        labels: &["created"],
        ..FULL
    };
    let servers = Servers::single().await;
    let configs = [FULL, WITHOUT_HOOK, without_sync];
    Run::new(servers, &configs, seed()).execute().await;
}

/// Replica set members and broker nodes are killed in turn.
#[store_test(mongodb, rotating, serial, workers = 2)]
async fn clustered_servers_lose_nothing() {
    let servers = Servers::clustered().await;
    Run::new(servers, &[FULL; INSTANCES], seed())
        .execute()
        .await;
}

#[store_test(sql, main_stores, nightly, serial, workers = 2)]
async fn sql_instances_lose_nothing() {
    run_sql(async |server| Topology::Direct(server)).await;
}

#[store_test(pgbouncer, rotating, serial, workers = 2)]
async fn pooled_instances_lose_nothing() {
    run_sql(Topology::pooled).await;
}

/// SQLite allows only one instance. Elsewhere, every fifth seed temporarily orphans the webhook.
async fn run_sql(topology: impl AsyncFn(SqlServer) -> Topology) {
    run_limited(async |server, broker, seed| {
        let configs: &[InstanceConfig] = if server.engine() == Engine::Sqlite {
            &[FULL]
        } else if seed.is_multiple_of(5) {
            &[FULL, WITHOUT_HOOK, FULL]
        } else {
            &[FULL; INSTANCES]
        };
        let servers = Servers::sql(topology(server).await, broker).await;
        Run::new(servers, configs, seed).execute().await;
    })
    .await;
}

/// One of the faults promotes a streaming standby, while the former primary stays up.
#[store_test(postgres, rotating, serial, workers = 2)]
async fn switchover_loses_nothing() {
    run_limited(async |server, broker, seed| {
        let discovery = if seed.is_multiple_of(2) {
            Discovery::HostList
        } else {
            Discovery::Retarget
        };
        println!("discovery: {discovery:?}");
        let servers = Servers::sql(Topology::replicated(server, discovery).await, broker).await;
        Run::new(servers, &[FULL; INSTANCES], seed).execute().await;
    })
    .await;
}

/// Runs each seed on a SQL server that has no connections to spare.
async fn run_limited(run: impl AsyncFn(SqlServer, Broker, u64)) {
    let args = topology::server_args(Engine::current().expect("a SQL store"));
    let args = Vec::from_iter(args.iter().map(String::as_str));
    run_sql_seeds(&args, async |server, rabbit, seed| {
        run(server, Broker::rabbit(vec![rabbit]).await, seed).await;
    })
    .await;
}

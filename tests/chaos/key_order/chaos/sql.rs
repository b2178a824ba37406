//! The randomized run on each SQL store, with plain `INSERT`s as the client.
//!
//! A run first only kills sidecars, which may repeat only the rows in flight. It then freezes a
//! sidecar and kills the broker and the database. SQLite has one sidecar and no server to kill.

use std::{sync::Arc, time::Duration};

use rustix::process::Signal;
use test_support::{
    Fixture, Reply, Sidecar, TIMEOUT, eventually, ledger::Ledger, run_sql_seeds, sql::SqlServer,
    store_test,
};
use tokio::time::sleep;

use super::{
    Broker, Destination, INSTANCES, assert_no_late_repeats, assert_ordered, fail_randomly, logs,
    wait_for_all_keys, wait_for_flow,
};
use crate::key_order::{
    oracle::{Commit, Repeats},
    outbox::{Config, KeyedOutbox},
    writers::{SQL_KEYS, Writers, key_name},
};

const SETTINGS: &str = "heartbeat = '1s'\ninterval = '1s'";

/// Longer than a lease of three heartbeats.
const FREEZE: Duration = Duration::from_secs(5);

#[store_test(sql, main_stores, nightly, workers = 2)]
async fn sql_faults_keep_order() {
    run_sql_seeds(&[], async |server, rabbit, seed| {
        run(server, Broker::Rabbit(&rabbit), seed).await;
    })
    .await;
}

pub async fn run(server: SqlServer, broker: Broker<'_>, seed: u64) {
    println!("SEED={seed}");
    let mut outbox = KeyedOutbox::on(Fixture::on_sql_server(&server).await).await;
    outbox.add_settings(broker.settings());
    let (is_sqlite, webhook) = (outbox.store.is_sqlite(), &outbox.hook);
    let keys: Vec<String> = (0..SQL_KEYS).map(key_name).collect();
    let ledger = Ledger::create(outbox.sql().clone(), &outbox.url, &outbox.outbox, &keys);
    let ledger = Arc::new(ledger.await);
    fail_randomly(webhook, seed);
    let destination = Destination::create(broker, &outbox.name).await;
    let sink = destination.sink();
    let spawn = |instance: usize| {
        let config = Config {
            instance,
            order: "key",
            settings: SETTINGS,
            component: "",
            sink: &sink,
        };
        outbox.spawn(config)
    };
    let instances = if is_sqlite { 1 } else { INSTANCES };
    let mut sidecars: Vec<Sidecar> = (0..instances).map(spawn).collect();
    let writers = Writers::start_sql(&ledger, seed);

    for instance in (0..instances).cycle().take(INSTANCES) {
        wait_for_flow(webhook, &writers, instance).await;
        sidecars.remove(0).kill();
        sidecars.push(spawn(instance));
    }
    let last = instances - 1;
    wait_for_flow(webhook, &writers, last).await;
    let logs_after_kills = logs(&destination, webhook).await;

    tokio::join!(freeze(&sidecars[last]), destination.kill());
    destination.freeze().await;
    wait_for_flow(webhook, &writers, last).await;
    if !is_sqlite {
        ledger.kill_database(&server, Duration::ZERO).await;
        wait_for_flow(webhook, &writers, last).await;
    }
    wait_for_all_keys(&writers, SQL_KEYS).await;
    ledger.wait_for_writes().await;
    eventually(TIMEOUT * 2, "the webhook fails a request", async || {
        !webhook.requests_with_status(500).is_empty()
    })
    .await;
    writers.stop().await;
    webhook.respond_with(|_| Reply::status(204));
    outbox.wait_drained().await;
    let logs = logs(&destination, webhook).await;

    let commits = ledger.resolve().await.into_iter().map(|row| Commit {
        row: row.row,
        key: row.key.expect("every job has a key"),
    });
    let commits: Vec<Commit> = commits.collect();
    assert_ordered(&commits, SQL_KEYS, logs, webhook, Repeats::Any, seed);
    assert_no_late_repeats(&commits, logs_after_kills, destination.limit(), seed);
}

async fn freeze(sidecar: &Sidecar) {
    sidecar.signal(Signal::STOP);
    sleep(FREEZE).await;
    sidecar.signal(Signal::CONT);
}

//! A storm of tenants: two sidecars deliver the events of 200 databases in key order, and every
//! tenant uses the same event ids and keys.
//!
//! The [`schedule`] kills and freezes the sidecars, adds a sink, and restores a tenant from before
//! that. During each of its steps, other tenants are created, dropped and recreated. The [`oracle`]
//! then reads what the [`consumer`] has recorded through its inbox.
//!
//! Each test runs one seed, or five with `SOAK=1`. `SEEDS` sets another number, and `SEED` repeats
//! one. A seed fixes the steps, but not their timing relative to the writers.

mod consumer;
mod databases;
mod instance;
mod oracle;
mod records;
mod run;
mod schedule;
mod workload;

use test_support::{
    Fixture, ReplicaSet, is_soak, seeds,
    sql::{Engine, SqlServer},
    store_test,
};

use records::Records;

/// The servers are private, because the tenants' thousands of files would slow down a shared one.
#[store_test(mongodb, postgres, main_stores, nightly, serial, workers = 2)]
async fn storm_loses_reorders_and_misattributes_nothing() {
    for seed in seeds(if is_soak() { 5 } else { 1 }) {
        println!("SEED={seed}");
        if let Some(engine) = Engine::current() {
            let server = SqlServer::start(engine).await;
            let records = Records::on_postgres(&server.fresh_database().await.url).await;
            run::execute(Fixture::on_sql_server(&server).await, records, seed).await;
        } else {
            let server = ReplicaSet::start(1).await;
            let records = Records::on_mongo(&server.client().await.database("consumer")).await;
            run::execute(Fixture::on_mongo(&server.uri()).await, records, seed).await;
        }
    }
}

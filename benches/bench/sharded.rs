//! Latency behind `mongos` while one shard is quiet, compared with a replica set.
//!
//! The outbox is unsharded and the sink is unordered. The relay polls behind `mongos`, where a
//! quiet shard would hold back a change stream.

use std::{collections::HashMap, time::Duration};

use test_support::ShardedCluster;

use crate::{
    Scale,
    broker::consume,
    live::{Latencies, next},
    mongo::{Mongo, MongoDb},
    report::Metric,
    sidecar::Launch,
    store::{Db, Store, database_name},
};

/// Not a divisor of the poll interval, so that commits fall on all its phases.
const COMMIT_INTERVAL: Duration = Duration::from_millis(23);

pub async fn run(size: &Scale) -> Vec<Metric> {
    let (store, cluster) = tokio::join!(Mongo::start(), ShardedCluster::start());
    let (name, launch) = (database_name(), Launch::new());
    cluster.create_database(&name, 0).await;
    let database = cluster.client().await.database(&name);
    let routed = MongoDb::conventional(database, cluster.uri(&name)).await;
    let dbs = [routed.init(&launch).await, store.create_db(&launch).await];
    let mut arrivals = consume(dbs.iter().map(Db::destination)).await;
    let mut sidecars = Vec::new();
    for db in &dbs {
        let sidecar = launch.start(db.url()).await;
        sidecar.wait_for_lanes().await;
        sidecars.push(sidecar);
        // Gives the change stream time to open.
        db.insert().await;
        next(&mut arrivals).await;
    }

    let rounds = size.pairs() * size.seconds(200, 400) as usize;
    let mut ticks = tokio::time::interval(COMMIT_INTERVAL);
    let mut commits = Vec::new();
    for round in 0..rounds {
        ticks.tick().await;
        commits.push(dbs[round % dbs.len()].insert().await);
    }
    let (mut latencies, mut arrived) = (Latencies::new(size), HashMap::new());
    for (round, (id, committed_at)) in commits.into_iter().enumerate() {
        while !arrived.contains_key(&id) {
            let (id, arrived_at) = next(&mut arrivals).await;
            arrived.insert(id, arrived_at);
        }
        // A message can arrive before the writer receives the commit acknowledgement.
        let elapsed = arrived[&id].saturating_duration_since(committed_at);
        latencies.record(round % dbs.len(), round, rounds, elapsed);
    }
    let note = "ours is behind mongos with a quiet shard, the baseline on a replica set";
    vec![latencies.metric("sharded", 0, 1).note(note)]
}

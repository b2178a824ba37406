//! Latency behind `mongos` while one shard is quiet, compared with a replica set.
//!
//! The outbox is unsharded and the sink is unordered. The relay polls behind `mongos`, where a
//! quiet shard would hold back a change stream.

use std::{collections::HashMap, time::Duration};

use test_support::{ShardedCluster, unique};

use crate::{
    Scale,
    fixture::Fixture,
    live::{Latencies, consume, insert, next},
    report::Metric,
    sidecar::Launch,
};

/// Not a divisor of the poll interval, so that commits fall on all its phases.
const COMMIT_INTERVAL: Duration = Duration::from_millis(23);

pub async fn run(size: &Scale) -> Vec<Metric> {
    let (fixture, cluster) = tokio::join!(Fixture::new(), ShardedCluster::start());
    // A namespace ends at the first `_`.
    let name = unique("bench").replace('_', "");
    cluster.create_database(&name, 0).await;
    let database = cluster.client().await.database(&name);
    let dbs = [
        fixture.prepare_db(database, cluster.uri(&name)).await,
        fixture.create_db().await,
    ];
    let mut arrivals = consume(&fixture, &[&dbs[0].exchange, &dbs[1].exchange]).await;
    let sidecars = dbs.each_ref().map(|db| Launch::new().start(&fixture, db));
    for (sidecar, db) in sidecars.iter().zip(&dbs) {
        sidecar.wait_for_lanes().await;
        // Gives the change stream time to open.
        insert(&db.rows()).await;
        next(&mut arrivals).await;
    }

    let rounds = size.pairs() * size.seconds(200, 400) as usize;
    let mut ticks = tokio::time::interval(COMMIT_INTERVAL);
    let mut commits = Vec::new();
    for round in 0..rounds {
        ticks.tick().await;
        commits.push(insert(&dbs[round % dbs.len()].rows()).await);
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

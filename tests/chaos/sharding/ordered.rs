//! Ordered sinks on an unsharded outbox behind `mongos`.

use std::{collections::HashSet, time::Duration};

use bson::{Document, Timestamp, doc};
use futures::TryStreamExt;
use test_support::{ReplicaSet, id, row, store_test, unique};
use tokio::time::sleep;

use crate::sharding::app::{App, Hook, shared_cluster};

const HOOKS: [Hook; 3] = [
    Hook::new("commit", "pots", "commit"),
    Hook::new("audit", "pots", "audit"),
    Hook::new("key", "pots", "key"),
];

/// The number of rows that must share their cluster time with writes on both other nodes.
const COINCIDENCES: usize = 20;

const MAX_ROWS: usize = 400;

/// Long enough for the relay to scan the outbox while the cluster time stands still.
const PAUSE: Duration = Duration::from_millis(300);

/// `mongos` holds an event back until every node is past its cluster time. If all nodes stop at
/// that time, the stream reports it as its position although the event is still to come.
#[store_test(mongodb, nightly, workers = 2)]
async fn coinciding_cluster_times_cause_no_duplicates_or_reordering() {
    let cluster = shared_cluster().await;
    let app = App::new(cluster, &HOOKS).await;
    let (rows, client) = (app.collection(), app.mongo().client());
    let name = unique("noise");
    cluster.create_database(&name, 1).await;
    let on_shard = client.database(&name).collection::<Document>(&name);
    let on_config = client.database("config").collection::<Document>(&name);

    // The ordered sinks scan for missed rows once per interval. An expired lease may repeat rows.
    let _sidecar = app.clone().with_timers(100, 10_000).start();
    let mut committed = Vec::new();
    // Concurrent writes carry the same cluster time, so each node assigns the same next one.
    let write = async |committed: &mut Vec<String>| {
        let mut next = row(doc! { "_id": "pot" });
        next.extend(doc! { "key": "pot", "seq": committed.len() as i64 + 1, "lane": 0 });
        committed.push(id(&next));
        tokio::try_join!(
            rows.insert_one(&next).into_future(),
            on_shard.insert_one(doc! {}).into_future(),
            on_config.insert_one(doc! {}).into_future(),
        )
        .unwrap();
    };
    // Let the ordered sinks finish their backfill, so that later rows come from the stream.
    write(&mut committed).await;
    for hook in HOOKS {
        app.wait_sent(hook.name, &committed).await;
    }

    let inserts = doc! { "op": "i", "ns": rows.namespace().to_string() };
    loop {
        for _ in 0..10 {
            write(&mut committed).await;
            sleep(PAUSE).await;
        }
        let ours = oplog_times(&cluster.shards[0], inserts.clone()).await;
        let shard = oplog_times(&cluster.shards[1], doc! {}).await;
        let config = oplog_times(&cluster.config, doc! {}).await;
        let count = (&ours & &shard).intersection(&config).count();
        if count >= COINCIDENCES {
            break;
        }
        assert!(committed.len() < MAX_ROWS, "only {count} times coincided");
    }

    // Any duplicate of an earlier row arrives before this one.
    write(&mut committed).await;
    for hook in HOOKS {
        app.wait_sent(hook.name, &committed).await;
        assert_eq!(app.sent(hook.name), committed, "{}", hook.name);
    }
}

/// Returns the cluster times of the oplog entries that match `filter`.
async fn oplog_times(node: &ReplicaSet, filter: Document) -> HashSet<Timestamp> {
    let local = node.client().await.database("local");
    let oplog = local.collection::<Document>("oplog.rs");
    let cursor = oplog.find(filter).projection(doc! { "ts": 1 }).await;
    let entries: Vec<Document> = cursor.unwrap().try_collect().await.unwrap();
    let times = entries.iter().map(|entry| entry.get_timestamp("ts"));
    times.map(Result::unwrap).collect()
}

//! The group document is deleted, restored or incompatible, or MongoDB fails over.

use bson::{Document, doc};
use mongodb::Collection;
use test_support::{ReplicaSet, TIMEOUT, eventually, store_test};

use crate::leases::{
    process::Instance,
    scale,
    service::{GROUP, Service, assert_one_owner},
};

#[store_test(mongodb, nightly, workers = 2)]
async fn dropped_document_keeps_one_owner() {
    let service = Service::new().await;
    let consumer = service.consume().await;
    let cluster = service.spawn(3);
    service.wait_balanced(&cluster).await;
    for round in 0..scale(2, 10) {
        service.seed(2_000).await;
        match round % 2 {
            0 => drop(
                groups(&service)
                    .delete_one(doc! { "_id": GROUP })
                    .await
                    .unwrap(),
            ),
            _ => groups(&service).drop().await.unwrap(),
        }
        eventually(TIMEOUT, "the group has three members again", async || {
            service.member_count().await == 3
        })
        .await;
        service.wait_balanced(&cluster).await;
    }
    println!(
        "document dropped: {} duplicates",
        service.wait_delivered(&consumer).await.len()
    );
    assert_one_owner(&cluster);
}

#[store_test(mongodb, nightly, workers = 2)]
async fn restored_document_keeps_one_owner() {
    let service = Service::new().await;
    let consumer = service.consume().await;
    let mut cluster = service.spawn(3);
    service.wait_balanced(&cluster).await;
    let mut stopped = Vec::new();
    for _ in 0..scale(2, 10) {
        let dump = service.group_document().await.unwrap();
        let old_ids = member_ids(&service).await;
        let mut instance = cluster.remove(0);
        instance.stop().await;
        stopped.push(instance);
        cluster.push(service.instance().start());
        // Make the dump older than one lease period.
        tokio::time::sleep(service.heartbeat * 4).await;
        service.wait_balanced(&cluster).await;
        service.seed(2_000).await;
        let before = acquisitions(&cluster);
        let id = doc! { "_id": GROUP };
        groups(&service).replace_one(id, dump).await.unwrap();
        eventually(TIMEOUT, "all instances rejoin with new ids", async || {
            let current = member_ids(&service).await;
            current.len() == 3 && current.iter().all(|id| !old_ids.contains(id))
        })
        .await;
        eventually(TIMEOUT, "all instances reacquire lanes", async || {
            let current = acquisitions(&cluster);
            current
                .iter()
                .zip(&before)
                .all(|(current, before)| current > before)
        })
        .await;
        service.wait_balanced(&cluster).await;
    }
    cluster.extend(stopped);
    println!(
        "document restored: {} duplicates",
        service.wait_delivered(&consumer).await.len()
    );
    assert_one_owner(&cluster);
}

#[store_test(mongodb, nightly, workers = 2)]
async fn unknown_protocol_version_is_not_modified() {
    let service = Service::new().await;
    let foreign = doc! { "_id": GROUP, "protocol": 2, "epoch": 5, "whatever": true };
    groups(&service).insert_one(&foreign).await.unwrap();
    let cluster = service.spawn(1);
    eventually(TIMEOUT, "the version mismatch is logged", async || {
        cluster[0].count_logs("another protocol version") == 1
    })
    .await;
    // Allow time for a wrong write or a repeated log line.
    tokio::time::sleep(service.heartbeat * 4).await;
    assert_eq!(service.group_document().await.unwrap(), foreign);
    assert_eq!(
        cluster[0].count_logs("another protocol version"),
        1,
        "the mismatch must be logged only once"
    );
    groups(&service)
        .delete_one(doc! { "_id": GROUP })
        .await
        .unwrap();
    service.wait_balanced(&cluster).await;
}

#[store_test(mongodb, rotating, serial, workers = 2)]
async fn primary_failover_evicts_no_member() {
    let set = ReplicaSet::start(3).await;
    let service = Service::on_replica_set(&set).await.slow_heartbeat();
    let consumer = service.consume().await;
    let mut cluster = service.spawn(5);
    service.wait_balanced(&cluster).await;
    let before = member_ids(&service).await;
    for instance in &mut cluster {
        instance.set_write_rate(5).await;
    }
    for _ in 0..scale(2, 5) {
        let primary = set.primary_index().await;
        set.kill(primary).await;
        set.primary_index().await;
        let elapsed = service.wait_balanced(&cluster).await;
        println!("failover: lanes reacquired after {elapsed:.2?}");
        // Recovery usually takes two heartbeats. It must not wait for lease expiry and a drain.
        assert!(elapsed < service.heartbeat * 8, "{elapsed:?}");
        set.restart(primary).await;
    }
    assert_eq!(
        member_ids(&service).await,
        before,
        "no member may be evicted"
    );
    for instance in &mut cluster {
        instance.stop_writes().await;
    }
    println!(
        "primaries killed: {} duplicates",
        service.wait_delivered(&consumer).await.len()
    );
    assert_one_owner(&cluster);
}

fn groups(service: &Service) -> Collection<Document> {
    service.mongo().collection("outbox_members")
}

/// Returns how many times each instance has acquired lanes.
fn acquisitions(cluster: &[Instance]) -> Vec<usize> {
    cluster
        .iter()
        .map(|instance| instance.count_logs("acquired lanes"))
        .collect()
}

async fn member_ids(service: &Service) -> Vec<String> {
    let Some(group) = service.group_document().await else {
        return Vec::new();
    };
    let members = group.get_array("members").unwrap().iter();
    members
        .map(|member| {
            member
                .as_document()
                .unwrap()
                .get_str("id")
                .unwrap()
                .to_owned()
        })
        .collect()
}

/// Keep in sync with the documented format of `outbox_members`.
#[store_test(mongodb, nightly, workers = 2)]
async fn document_has_documented_shape() {
    let service = Service::new().await.slow_heartbeat();
    let cluster = service.spawn(2);
    service.wait_balanced(&cluster).await;
    let group = service.group_document().await.unwrap();
    let epoch = group.get_document("epoch").unwrap();
    for member in group.get_array("members").unwrap() {
        let member = member.as_document().unwrap();
        assert_eq!(member.get_document("ackedEpoch").unwrap(), epoch);
        let (declaration, routes) = member.get_array("routes").unwrap().split_first().unwrap();
        let outbox = &service.outbox;
        let declaration = declaration.as_str().unwrap();
        assert!(declaration.starts_with(&format!("${outbox}/")));
        let expected = ["*", "created"].map(|label| format!("{outbox}/amqp/{label}").into());
        assert_eq!(routes, expected);
        let host = rustix::system::uname();
        assert!(
            member
                .get_str("id")
                .unwrap()
                .starts_with(&*host.nodename().to_string_lossy())
        );
    }
    assert_eq!(group.get_i32("protocol").unwrap(), 1);
    let documents = groups(&service).count_documents(doc! {}).await;
    assert_eq!(documents.unwrap(), 1);
}

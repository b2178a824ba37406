//! Rebalancing when instances join or leave: takeover time, duplicates and exclusive ownership.

use std::{collections::HashSet, time::Duration};

use bson::Document;
use test_support::{TIMEOUT, TestConsumer, eventually, store_test};

use crate::leases::{
    child::INSTANCES,
    process::{Instance, InstanceBuilder},
    scale,
    service::{Service, assert_one_owner, spans},
    timeline,
};

const IN_FLIGHT: usize = 1000;

#[store_test(mongodb, postgres, mysql, mariadb, nightly, workers = 2)]
async fn instances_share_rows_without_duplicates() {
    let service = Service::new().await.slow_heartbeat();
    let consumer = service.consume().await;
    let mut cluster = service.spawn(3);
    service.wait_balanced(&cluster).await;
    service.seed(10_000).await;
    assert_eq!(service.wait_delivered(&consumer).await.len(), 0);
    for instance in &mut cluster {
        instance.stop().await;
    }
    assert_one_owner(&cluster);
    assert_eq!(
        service.member_count().await,
        0,
        "stopped instances must leave the group"
    );
}

#[store_test(mongodb, postgres, mysql, mariadb, nightly, workers = 2)]
async fn kill_duplicates_only_in_flight_rows() {
    let service = Service::new().await.slow_heartbeat();
    let consumer = service.consume().await;
    let mut cluster = service.spawn(3);
    service.wait_balanced(&cluster).await;
    service.seed(20_000).await;
    consumer.wait_for(3_000, TIMEOUT).await;
    cluster[0].kill().await;
    let duplicates = service.wait_delivered(&consumer).await.len();
    println!("killed while draining: {duplicates} duplicates in 20,000 rows");
    // Duplicates are the rows in flight, plus confirmed rows whose completion was not yet written.
    // The hard bound is ten times the in-flight limit, and about 2.5 times is typical.
    assert!(duplicates <= 5 * IN_FLIGHT, "{duplicates}");
    service.wait_owners(&cluster, 2).await;
    assert_one_owner(&cluster);
}

/// Uses the default heartbeat and poll interval. The simulation in `membership` bounds the takeover
/// time, and the `takeover` benchmark measures it.
#[store_test(mongodb, postgres, mysql, mariadb, nightly, workers = 2)]
async fn takeovers_cause_no_duplicates() {
    let mut service = Service::new().await.slow_heartbeat();
    service.interval = Duration::from_secs(5);
    let consumer = service.consume().await;
    let (mut cluster, mut stopped) = (service.spawn(2), Vec::new());
    service.wait_balanced(&cluster).await;
    for _ in 0..scale(3, 30) {
        cluster.push(service.instance().start());
        wait_takeover(&service, &consumer, &cluster, async || {}).await;
        let mut instance = cluster.remove(0);
        wait_takeover(&service, &consumer, &cluster, async || instance.terminate()).await;
        instance.wait_stopped().await;
        cluster.push(service.instance().start());
        service.wait_balanced(&cluster).await;
        // A kill would repeat rows that are delivered but not yet completed.
        service.wait_published().await;
        let mut other = cluster.remove(0);
        wait_takeover(&service, &consumer, &cluster, async || other.kill().await).await;
        stopped.extend([instance, other]);
    }
    assert!(service.wait_delivered(&consumer).await.is_empty());
    cluster.extend(stopped);
    assert_one_owner(&cluster);
}

/// Runs `trigger` and waits until the lanes are balanced and one row per lane is delivered. The
/// rows are seeded first, so a new owner's first poll finds them.
async fn wait_takeover(
    service: &Service,
    consumer: &TestConsumer,
    cluster: &[Instance],
    trigger: impl AsyncFnOnce(),
) {
    let before = consumer.distinct();
    service.seed(128).await;
    trigger().await;
    consumer.wait_for(before + 128, TIMEOUT).await;
    service.wait_balanced(cluster).await;
}

#[store_test(mongodb, postgres, mysql, mariadb, nightly, workers = 2)]
async fn identical_instances_own_different_lanes() {
    let service = Service::new().await;
    let mut cluster = service.spawn(2);
    service.wait_balanced(&cluster).await;
    // Start a replacement while the killed member is still in the group document.
    cluster[0].kill().await;
    cluster.push(service.instance().start());
    service.wait_owners(&cluster, 2).await;
    assert_eq!(service.member_count().await, 2);
    assert_one_owner(&cluster);
}

#[store_test(mongodb, rotating, serial, workers = 2)]
async fn group_scales_past_lane_count() {
    let mut service = Service::new().await;
    // Each heartbeat reads all members. With shorter intervals, 130 unoptimized instances saturate
    // two cores, and keep missing their leases.
    service.heartbeat = Duration::from_secs(5);
    service.interval = Duration::from_secs(5);
    let consumer = service.consume().await;
    let mut cluster = service.spawn(2);
    service.wait_balanced(&cluster).await;
    cluster.push(service.instance().start());
    service.wait_balanced(&cluster).await;
    cluster.extend(service.spawn(2));
    service.wait_balanced(&cluster).await;
    // Add 125 instances in five processes.
    let many = service.instance().env(INSTANCES, 25);
    let first_extra = cluster.len();
    cluster.extend((0..5).map(|_| many.start()));
    let start = tokio::time::Instant::now();
    while service.member_count().await != 130 || owner_count(&cluster) != 128 {
        let logs = || {
            cluster
                .iter()
                .flat_map(Instance::last_logs)
                .collect::<Vec<_>>()
        };
        let (members, owners) = (service.member_count().await, owner_count(&cluster));
        assert!(
            start.elapsed() < TIMEOUT * 5,
            "{members} members, {owners} own lanes: {:#?}",
            logs()
        );
        // Not `eventually`, so that the panic can include the latest logs.
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    service.seed(1_000).await;
    service.wait_delivered(&consumer).await;
    let rate = heartbeat_rate(&service, &cluster).await;
    println!("130 members: {rate:.2} heartbeats per member and interval");
    assert!(rate < 1.5, "{rate}");
    for instance in &mut cluster[first_extra..] {
        instance.stop().await;
    }
    let mut stopped = cluster.split_off(2);
    for instance in &mut stopped[..3] {
        instance.stop().await;
    }
    service.wait_balanced(&cluster).await;
    cluster.extend(stopped);
    assert_one_owner(&cluster);
    assert!(service.wait_delivered(&consumer).await.is_empty());
}

/// Measures heartbeats per member and heartbeat interval while the epoch is stable. Also asserts
/// that members without lanes do not log their state again.
async fn heartbeat_rate(service: &Service, cluster: &[Instance]) -> f64 {
    let snapshot = async || {
        let group = service.group_document().await.unwrap();
        let epoch = group.get_document("epoch").unwrap().clone();
        let spares: usize = cluster
            .iter()
            .map(|instance| instance.count_logs("128 other members own them all"))
            .sum();
        (epoch, spares, total_heartbeats(&group))
    };
    for _ in 0..10 {
        let start = tokio::time::Instant::now();
        let before = snapshot().await;
        tokio::time::sleep(service.heartbeat * 5).await;
        let after = snapshot().await;
        // Measure again if the epoch changed, as it can after a late heartbeat on a busy machine.
        if before.0 == after.0 {
            assert_eq!(
                before.1, after.1,
                "members without lanes must not log again"
            );
            let periods = start.elapsed().as_secs_f64() / service.heartbeat.as_secs_f64();
            return (after.2 - before.2) as f64 / 130.0 / periods;
        }
    }
    panic!("the membership never stabilized");
}

/// Returns the number of members that currently own lanes.
fn owner_count(cluster: &[Instance]) -> usize {
    let now = timeline::now();
    let spans = spans(cluster);
    let owners: HashSet<&str> = spans
        .iter()
        .filter(|span| span.start <= now && now < span.send_until)
        .map(|span| span.owner.as_str())
        .collect();
    owners.len()
}

fn total_heartbeats(group: &Document) -> i64 {
    let members = group.get_array("members").unwrap().iter();
    members
        .map(|member| member.as_document().unwrap().get_i64("heartbeat").unwrap())
        .sum()
}

#[store_test(mongodb, postgres, mysql, mariadb, rotating, serial, workers = 2)]
async fn rolling_restart_has_no_duplicates() {
    let mut service = Service::new().await.slow_heartbeat();
    // A handover does not drain local writes, so a confirm later than the gap causes a duplicate.
    service.interval = toa_outbox::Settings::default().interval;
    let consumer = service.consume().await;
    let mut cluster = service.spawn(3);
    service.wait_balanced(&cluster).await;
    let mut stopped = Vec::new();
    for _ in 0..3 {
        for instance in &mut cluster {
            instance.set_write_rate(30).await;
        }
        service.seed(1_000).await;
        cluster.push(service.instance().start());
        service.wait_balanced(&cluster).await;
        let mut instance = cluster.remove(0);
        instance.stop().await;
        stopped.push(instance);
        service.wait_balanced(&cluster).await;
    }
    for instance in &mut cluster {
        instance.stop_writes().await;
    }
    let duplicates = service.wait_delivered(&consumer).await.len();
    cluster.extend(stopped);
    let logs = cluster.iter().flat_map(Instance::logs);
    let warnings: Vec<_> = logs.filter(|line| line["level"] == "WARN").collect();
    assert_eq!(duplicates, 0, "warnings: {warnings:?}");
    assert_one_owner(&cluster);
}

/// During a rolling deploy, only the new version has the `sync` label. It must deliver that label
/// for all lanes, including rows that the old version wrote.
#[store_test(mongodb, nightly, workers = 2)]
async fn new_label_is_delivered_by_upgraded_instance() {
    let service = Service::new().await.slow_heartbeat();
    let (consumer, sync_consumer) = (service.consume().await, service.consumer("sync").await);
    let mut cluster = vec![
        service.instance().start(),
        service.instance().labels("created sync").start(),
    ];
    service.wait_balanced(&cluster).await;
    eventually(
        TIMEOUT,
        "the upgraded instance owns all lanes of the new label",
        async || timeline::is_covered(&cluster[1].spans(), "amqp/sync", timeline::now()),
    )
    .await;
    cluster[0].set_write_rate(100).await;
    service.seed(1_000).await;
    eventually(TIMEOUT, "the old version writes", async || {
        service.row_ids().await.len() > 1_100
    })
    .await;
    cluster[0].stop_writes().await;
    assert!(service.wait_delivered(&consumer).await.is_empty());
    assert!(service.wait_delivered(&sync_consumer).await.is_empty());
    for instance in &mut cluster {
        instance.stop().await;
    }
    assert_one_owner(&cluster);
}

/// Simulates a rolling deploy that changes the heartbeat interval.
#[store_test(mongodb, postgres, mysql, mariadb, nightly, workers = 2)]
async fn mixed_heartbeat_intervals_keep_lanes() {
    let service = Service::new().await.slow_heartbeat();
    let heartbeat = service.heartbeat / 5;
    let fast = InstanceBuilder {
        heartbeat,
        ..service.instance()
    };
    let mut cluster = vec![service.instance().start()];
    service.wait_balanced(&cluster).await;
    cluster.push(fast.start());
    service.wait_balanced(&cluster).await;
    // Long enough for the fast instance to evict the slow one, if it used its own lease period.
    tokio::time::sleep(service.heartbeat * 4).await;
    service.wait_balanced(&cluster).await;
    for instance in &mut cluster {
        instance.stop().await;
    }
    assert_one_owner(&cluster);
    let logs = cluster[0].logs();
    let names: HashSet<&str> = logs
        .iter()
        .filter_map(|line| line["member_id"].as_str())
        .collect();
    assert_eq!(names.len(), 1, "the slow instance had to rejoin: {names:?}");
}

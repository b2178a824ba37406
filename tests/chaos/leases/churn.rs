//! Instances join, stop and crash at random while all of them write.

use std::time::Duration;

use rand::Rng;
use test_support::store_test;

use crate::leases::{
    process::Instance,
    scale,
    service::{Service, assert_one_owner},
};

#[store_test(mongodb, postgres, mysql, mariadb, rotating, serial, workers = 2)]
async fn random_churn_keeps_one_owner_per_lane() {
    let (members, changes, secs) = scale((6, 8, 20), (16, 20, 120));
    let mut service = Service::new().await.slow_heartbeat();
    service.interval = Duration::from_secs(2);
    let consumer = service.consume().await;
    let (mut cluster, mut stopped) = (service.spawn(members), Vec::new());
    service.wait_balanced(&cluster).await;
    let rate = 200 / members as u32;
    for instance in &mut cluster {
        instance.set_write_rate(rate).await;
    }
    let (mut killed, start) = (0, tokio::time::Instant::now());
    for change in 0..changes {
        let next = start + Duration::from_secs(secs) * change / changes;
        tokio::time::sleep_until(next).await;
        let index = rand::rng().random_range(0..cluster.len());
        if cluster.len() < members || (cluster.len() < members + 3 && rand::random()) {
            let mut instance = service.instance().start();
            instance.set_write_rate(rate).await;
            cluster.push(instance);
            continue;
        }
        let mut instance = cluster.swap_remove(index);
        if rand::random_bool(0.25) {
            killed += 1;
            instance.kill().await;
        } else {
            instance.stop().await;
        }
        stopped.push(instance);
    }
    tokio::time::sleep_until(start + Duration::from_secs(secs)).await;
    for instance in &mut cluster {
        instance.stop_writes().await;
    }
    service.wait_balanced(&cluster).await;
    let duplicates = service.wait_delivered(&consumer).await.len();
    let rows = service.row_ids().await.len();
    cluster.extend(stopped);
    let expiries = |instance: &Instance| instance.count_logs("no lanes: lease expired");
    let expired: usize = cluster.iter().map(expiries).sum();
    println!(
        "{changes} joins and leaves among {members} in {secs} s, {killed} of them killed, {expired} leases expired: {rows} rows, \
         {duplicates} duplicates"
    );
    // A graceful stop causes no duplicates. A kill or an expired lease repeats the deliveries that
    // were not yet recorded.
    assert!(duplicates <= (killed + expired) * 2000, "{duplicates}");
    assert!(rows > 50 * secs as usize, "{rows}");
    assert_one_owner(&cluster);
}

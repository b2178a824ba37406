//! Wall clock skew and jumps. The lease protocol never compares clocks across instances.

use rustix::time::ClockId;
use test_support::{ClockOffset, TIMEOUT, eventually, store_test};

use crate::leases::{
    process::Instance,
    service::{Service, assert_one_owner},
    timeline,
};

fn wall_clock(offset_secs: i64) -> ClockOffset {
    let clock = ClockOffset::new(ClockId::Realtime);
    clock.set_secs(offset_secs);
    clock
}

#[store_test(mongodb, postgres, mysql, mariadb, nightly, workers = 2)]
async fn clock_skew_does_not_move_lanes() {
    let service = Service::new().await.slow_heartbeat();
    let consumer = service.consume().await;
    let (fast, slow) = (wall_clock(60), wall_clock(-60));
    let mut cluster = vec![
        service.instance().with_clock(&fast).start(),
        service.instance().with_clock(&slow).start(),
        service.instance().start(),
    ];
    service.wait_balanced(&cluster).await;
    service.seed(3_000).await;
    assert_eq!(service.wait_delivered(&consumer).await.len(), 0);
    let rebalances = |cluster: &[Instance]| -> usize {
        cluster
            .iter()
            .map(|instance| instance.count_logs("acquired lanes"))
            .sum()
    };
    let before = rebalances(&cluster);
    for instance in &mut cluster {
        instance.set_write_rate(50).await;
    }
    // Write for three heartbeats.
    tokio::time::sleep(service.heartbeat * 3).await;
    for instance in &mut cluster {
        instance.stop_writes().await;
    }
    // Duplicates are possible: rows from a slow clock are due immediately, so the pump races their
    // writer. Rows from a fast clock are sent only by their writer for the first minute.
    println!(
        "one minute of clock skew: {} duplicates",
        service.wait_delivered(&consumer).await.len()
    );
    assert_eq!(
        rebalances(&cluster),
        before,
        "clock skew must not move lanes"
    );
    assert_one_owner(&cluster);
}

#[store_test(mongodb, postgres, mysql, mariadb, nightly, workers = 2)]
async fn forward_clock_jump_invalidates_lease() {
    let service = Service::new().await;
    let consumer = service.consume().await;
    let clock = wall_clock(0);
    let mut cluster = vec![
        service.instance().with_clock(&clock).start(),
        service.instance().start(),
    ];
    service.wait_balanced(&cluster).await;
    clock.set_secs(-60);
    // Allow time for a wrong reaction to the backward jump.
    tokio::time::sleep(service.heartbeat * 5).await;
    assert_eq!(
        cluster[0].count_logs("wall clock jumped ahead"),
        0,
        "a backward jump must not invalidate the lease"
    );
    service.seed(3_000).await;
    clock.set_secs(60);
    eventually(TIMEOUT, "the clock jump is detected", async || {
        cluster[0].count_logs("wall clock jumped ahead") == 1
    })
    .await;
    service.wait_balanced(&cluster).await;
    println!(
        "two-minute clock jump: {} duplicates",
        service.wait_delivered(&consumer).await.len()
    );
    eventually(TIMEOUT, "the lanes are balanced again", async || {
        let now = timeline::now();
        cluster
            .iter()
            .all(|instance| instance.lane_count(now) == 64)
    })
    .await;
    cluster[0].stop().await;
    assert_one_owner(&cluster);
}

//! Services come and go, and so do the servers they need.

use std::time::Duration;

use cucumber::{given, then, when};
use futures::future::{join_all, try_join_all};
use toa_outbox::{Retention, ShutdownReport};
use tokio::sync::OnceCell;

use super::world::{BrokerState, TestWorld};
use crate::support::Mongo;

#[given("the service runs")]
#[when("the service starts")]
async fn start(w: &mut TestWorld) {
    w.service().await;
}

#[when("the service starts in vain")]
async fn start_fails(w: &mut TestWorld) {
    let result = w.open().await;
    w.check_result(result, "in vain");
}

#[when("the service starts again")]
async fn restart(w: &mut TestWorld) {
    w.services.clear();
    w.start().await;
}

#[when(regex = r"^the service starts again with a retention of (\w+ s|forever)$")]
async fn restart_with_retention(w: &mut TestWorld, retention: Retention) {
    w.settings.retention = Some(retention);
    restart(w).await;
}

#[given("two services that share the lanes")]
async fn start_two_slots(w: &mut TestWorld) {
    for slot in ["0/2", "1/2"] {
        w.settings.slot = Some(slot.parse().unwrap());
        w.start().await;
    }
}

#[when(regex = r"^a service with the slot (\S+) starts$")]
async fn start_with_slot(w: &mut TestWorld, slot: String) {
    w.settings.slot = Some(slot.parse().unwrap());
    w.start().await;
}

#[when(regex = r"^(\d+) services start at once$")]
async fn start_concurrently(w: &mut TestWorld, count: usize) {
    w.bind_consumer().await;
    w.services = try_join_all((0..count).map(|_| w.open())).await.unwrap();
}

#[given("replicas that agree on their lanes")]
fn use_membership(w: &mut TestWorld) {
    w.settings.slot = None;
    w.settings.heartbeat = Duration::from_millis(500);
}

#[given(regex = r"^(\d+) s between their signs of life$")]
fn set_heartbeat(w: &mut TestWorld, seconds: u64) {
    w.settings.heartbeat = Duration::from_secs(seconds);
}

#[when("one of them is shut down")]
async fn shut_down_one(w: &mut TestWorld) {
    assert_eq!(
        w.services.remove(0).shutdown().await,
        ShutdownReport::default()
    );
}

#[when("the service is dropped")]
fn drop_services(w: &mut TestWorld) {
    w.services.clear();
}

#[when("the pump runs")]
async fn pump(w: &mut TestWorld) {
    w.pump().await;
}

#[when("the pump is nudged")]
async fn nudge(w: &mut TestWorld) {
    w.service().await.wake();
}

#[when("the service is shut down")]
async fn shut_down(w: &mut TestWorld) {
    let services = std::mem::take(&mut w.services);
    let reports = join_all(services.iter().map(|service| service.shutdown())).await;
    w.services = services;
    w.shutdown_report = reports.into_iter().next();
}

#[then("nothing was left")]
fn report_is_empty(w: &mut TestWorld) {
    assert_eq!(w.shutdown_report, Some(ShutdownReport::default()));
}

#[then("a shutdown leaves nothing")]
async fn shutdown_is_clean(w: &mut TestWorld) {
    shut_down(w).await;
    report_is_empty(w);
}

#[then(regex = r"^it was left that (\d+) rows? may or may not have been sent$")]
fn assert_in_flight(w: &mut TestWorld, rows: usize) {
    let report = w.shutdown_report.expect("a shutdown");
    assert_eq!((report.in_flight, report.unwritten), (rows, 0));
}

#[given("the broker is away")]
fn disconnect_broker(w: &mut TestWorld) {
    w.proxy.disconnect();
    w.broker = BrokerState::Down;
}

/// Connections stay open and nothing passes.
#[given("the broker has gone quiet")]
#[when("the broker has gone quiet")]
fn blackhole_broker(w: &mut TestWorld) {
    w.proxy.blackhole();
    w.broker = BrokerState::Down;
}

#[when("the broker is back")]
fn restore_broker(w: &mut TestWorld) {
    w.proxy.restore();
    w.broker = BrokerState::Up;
}

#[given("a standalone MongoDB")]
async fn use_standalone(w: &mut TestWorld) {
    static STANDALONE: OnceCell<Mongo> = OnceCell::const_new();
    let uri = STANDALONE.get_or_init(Mongo::standalone).await.uri();
    w.use_mongodb(uri).await;
}

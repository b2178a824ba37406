//! Steps that start and stop service instances and inject broker faults.

use std::time::Duration;

use bson::doc;
use cucumber::{given, then, when};
use futures::future::{join_all, try_join_all};
use test_support::{Fixture, Mongo, shared};
use toa_outbox::{Retention, ShutdownReport};

use super::world::{BrokerState, TestWorld, consumer_sink};

#[given("the service is running")]
#[when("the service starts")]
async fn start(w: &mut TestWorld) {
    w.service().await;
}

#[when("the service starts, expecting an error")]
async fn start_fails(w: &mut TestWorld) {
    let result = w.open().await;
    w.check_result(result, "expecting an error");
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

#[when(regex = r"^(\d+) instances start concurrently$")]
async fn start_concurrently(w: &mut TestWorld, count: usize) {
    w.bind_consumer().await;
    w.services = try_join_all((0..count).map(|_| w.open())).await.unwrap();
}

#[given("a crashed instance whose lease has not expired")]
async fn insert_silent_member(w: &mut TestWorld) {
    let epoch = doc! { "number": 1_i64, "nonce": "x" };
    let member = doc! {
        "id": "crashed.1", "heartbeat": 0_i64, "ackedEpoch": &epoch, "routes": [],
        "lease": 600_000_i64,
    };
    let group = doc! { "_id": consumer_sink(), "protocol": 1, "epoch": epoch, "members": [member] };
    w.fixture.store.insert_groups(vec![group]).await;
}

#[given(regex = r"^a heartbeat interval of (\d+) s$")]
fn set_heartbeat(w: &mut TestWorld, seconds: u64) {
    w.settings.heartbeat = Duration::from_secs(seconds);
}

#[when("one instance is shut down")]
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

#[when("the pump is woken")]
async fn wake_pump(w: &mut TestWorld) {
    w.service().await.wake();
}

#[when("the service is shut down")]
async fn shut_down(w: &mut TestWorld) {
    let services = std::mem::take(&mut w.services);
    let reports = join_all(services.iter().map(|service| service.shutdown())).await;
    w.services = services;
    w.shutdown_report = reports.into_iter().next();
}

#[then("the shutdown report is empty")]
fn report_is_empty(w: &mut TestWorld) {
    assert_eq!(w.shutdown_report, Some(ShutdownReport::default()));
}

#[then("the service shuts down with an empty report")]
async fn shutdown_is_clean(w: &mut TestWorld) {
    shut_down(w).await;
    report_is_empty(w);
}

#[then(regex = r"^the shutdown report has (\d+) rows? in flight$")]
fn assert_in_flight(w: &mut TestWorld, rows: usize) {
    let report = w.shutdown_report.expect("a shutdown report");
    assert_eq!((report.in_flight, report.unwritten), (rows, 0));
}

#[given("the broker is down")]
fn disconnect_broker(w: &mut TestWorld) {
    w.proxy().disconnect();
    w.broker = BrokerState::Down;
}

/// Keeps connections open but forwards no traffic.
#[given("the broker stops responding")]
fn blackhole_broker(w: &mut TestWorld) {
    w.proxy().blackhole();
    w.broker = BrokerState::Down;
}

#[when("the broker recovers")]
fn restore_broker(w: &mut TestWorld) {
    w.proxy().restore();
    w.broker = BrokerState::Up;
}

#[given("a standalone MongoDB")]
async fn use_standalone(w: &mut TestWorld) {
    let standalone = shared("standalone-mongodb", Mongo::standalone()).await;
    let fixture = Fixture::on_mongo(&standalone.uri()).await;
    w.fixture = fixture.sibling(&w.fixture.outbox);
}

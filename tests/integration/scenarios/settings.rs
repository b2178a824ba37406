//! Steps that configure the consumer and the service's settings.

use std::time::Duration;

use cucumber::{given, when};
use toa_outbox::{BacklogLimit, Retention};

use super::world::{BrokerState, ConsumedLabels, TestWorld};

#[given(regex = r"^only the label (\S+) is consumed$")]
fn consume_only(w: &mut TestWorld, name: String) {
    let variable = format!("TOA_EVENTS_{}_POTS", w.namespace).to_uppercase();
    w.settings.events.insert(variable, vec![name]);
}

#[given("no label is consumed, and there is no broker")]
fn consume_nothing(w: &mut TestWorld) {
    let variable = format!("TOA_EVENTS_{}_POTS", w.namespace).to_uppercase();
    w.settings.events.insert(variable, Vec::new());
    w.settings.amqp.clear();
    w.broker = BrokerState::None;
}

#[given("no broker is configured")]
fn no_broker(w: &mut TestWorld) {
    w.settings.amqp.clear();
    w.broker = BrokerState::None;
}

#[given("a consumer of every label")]
fn consume_all(w: &mut TestWorld) {
    w.consumed = ConsumedLabels::All;
}

#[given(regex = r"^a consumer of the label (\w+)$")]
fn consume_label(w: &mut TestWorld, name: String) {
    w.consumed = ConsumedLabels::Only(vec![name]);
}

#[when(regex = r"^a consumer of the label (\w+) is bound$")]
async fn bind_consumer(w: &mut TestWorld, name: String) {
    w.consumed = ConsumedLabels::Only(vec![name]);
    w.bind_consumer().await;
}

#[given(regex = r"^a poll interval of (\d+) ms$")]
fn set_interval(w: &mut TestWorld, ms: u64) {
    w.settings.interval = Duration::from_millis(ms);
}

#[given(regex = r"^a backlog limit of (\d+) rows$")]
fn set_backlog_limit(w: &mut TestWorld, rows: u64) {
    w.settings.backlog_limit = Some(BacklogLimit::Rows(rows));
}

/// Sets a poll interval long enough that the scenario ends before the next scheduled poll.
#[given("a manually triggered pump")]
fn use_manual_pump(w: &mut TestWorld) {
    w.settings.interval = Duration::from_secs(3600);
    w.manual_pump = true;
}

#[given("messages are mandatory")]
fn set_mandatory(w: &mut TestWorld) {
    w.settings.mandatory = Some(true);
}

#[given("delivery is deferred to the pump")]
fn set_defer(w: &mut TestWorld) {
    w.settings.defer = true;
}

#[given(regex = r"^a batch size of (\d+) rows$")]
fn set_batch(w: &mut TestWorld, rows: u32) {
    w.settings.batch = Some(rows);
}

#[given(regex = r"^a retention of (\w+ s|forever)$")]
fn set_retention(w: &mut TestWorld, retention: Retention) {
    w.settings.retention = Some(retention);
}

#[given(regex = r"^a shutdown timeout of (\d+) ms$")]
fn set_shutdown_timeout(w: &mut TestWorld, ms: u64) {
    w.settings.shutdown_timeout = Duration::from_millis(ms);
}

#[given(regex = r"^a transaction timeout of (\d+) ms$")]
fn set_transaction_timeout(w: &mut TestWorld, ms: u64) {
    w.settings.transaction_timeout = Duration::from_millis(ms);
}

//! Metrics during normal delivery and during failures.

use std::time::Duration;

use bson::doc;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use test_support::{TestConsumer, eventually, run_isolated, state};
use toa_outbox::{BatchError, Message, Outbox, Outcome, Sink};

use crate::library::{
    fixture::{Fixture, TIMEOUT},
    load::{commit, exclusive_broker},
};

/// Returns the value of the series `key`, given as its name and labels in Prometheus text format.
fn metric_value(metrics: &PrometheusHandle, key: &str) -> Option<f64> {
    let text = metrics.render();
    let mut lines = text.lines();
    let value = lines.find_map(|line| line.strip_prefix(key)?.strip_prefix(' '));
    value.map(|value| value.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn row_outcomes_are_counted() {
    // The metrics recorder is global to the process.
    if !run_isolated() {
        return;
    }
    let metrics = PrometheusBuilder::new().install_recorder().unwrap();
    let rabbit = exclusive_broker().await;
    let mut fixture = Fixture::shared().await;
    fixture.settings.amqp = vec![rabbit.uri()];
    // A row that outlasts the writer's lease of two intervals would be counted in two batches.
    fixture.settings.interval = Duration::from_secs(2);
    let base_labels = format!("component=\"{}.pots\",sink=\"amqp\"", fixture.namespace());
    let expect_metric = async |name: &str, labels: &str, expected: f64| {
        let key = format!("toa_outbox_{name}{{{base_labels}{labels}}}");
        eventually(TIMEOUT, &key, async || {
            metric_value(&metrics, &key) == Some(expected)
        })
        .await;
    };
    let expect_positive = async |name: &str, labels: &str| {
        let key = format!("toa_outbox_{name}{{{base_labels}{labels}}}");
        eventually(TIMEOUT, &key, async || {
            metric_value(&metrics, &key) > Some(0.0)
        })
        .await;
    };
    let expect_global = async |name: &str, expected: f64| {
        let key = format!("toa_outbox_{name}");
        eventually(TIMEOUT, &key, async || {
            metric_value(&metrics, &key) == Some(expected)
        })
        .await;
    };

    // An unroutable message would not count as published.
    let _queue = TestConsumer::queue(&rabbit.uri(), &fixture.exchange("created")).await;
    let outbox = fixture.open().await;
    expect_global("connected", 1.0).await;
    commit(&outbox, 50, |_| doc! {}).await;
    fixture.drained().await;
    expect_metric("published_total", ",event=\"created\"", 50.0).await;
    expect_metric("completed_rows_total", "", 50.0).await;
    expect_metric("commit_to_confirm_seconds_count", "", 50.0).await;
    expect_metric("in_flight_rows", "", 0.0).await;
    expect_metric("owned_lanes", "", 128.0).await;
    expect_metric("malformed_rows_total", "", 0.0).await;
    let batches = metric_value(&metrics, "toa_outbox_publish_latency_seconds_count");
    assert!((1.0..=50.0).contains(&batches.unwrap()), "{batches:?}");

    fixture
        .seed(1, |row, _| drop(row.insert("event", "none")))
        .await;
    expect_positive("malformed_rows_total", "").await;

    rabbit.block().await;
    commit(&outbox, 1, |_| doc! {}).await;
    expect_global("blocked", 1.0).await;
    expect_metric("in_flight_rows", "", 1.0).await;
    rabbit.kill().await;
    expect_global("connected", 0.0).await;
    expect_global("blocked", 0.0).await;
    let interrupted = ",event=\"created\",kind=\"interrupted\"";
    expect_positive("failed_total", interrupted).await;
    rabbit.restart().await;
    expect_metric("published_total", ",event=\"created\"", 51.0).await;
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_sink_reports_backlog() {
    // The metrics recorder is global to the process.
    if !run_isolated() {
        return;
    }
    let metrics = PrometheusBuilder::new().install_recorder().unwrap();
    let fixture = Fixture::shared().await;
    state::pause(&fixture.database, "till").await;
    // An orphaned route: registered, but not served by any instance.
    state::register(&fixture.rows(), "gone/created", false).await;
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let outbox = builder
        .sink("till", ["*.created"], FailingSink)
        .open()
        .await
        .unwrap();
    commit(&outbox, 20, |_| doc! {}).await;
    let expect_metric = async |name: &str, sink: &str, expected: &dyn Fn(f64) -> bool| {
        let key = format!(
            "toa_outbox_sink_{name}{{component=\"{}.pots\",sink=\"{sink}\"}}",
            fixture.namespace()
        );
        eventually(TIMEOUT, &key, async || {
            metric_value(&metrics, &key).is_some_and(expected)
        })
        .await;
    };
    expect_metric("backlog_rows", "till", &|rows| rows == 20.0).await;
    expect_metric("backlog_age_seconds", "till", &|age| age > 0.0).await;
    for (sink, state) in [("till", "paused"), ("gone", "down")] {
        let key = format!(
            "toa_outbox_sink_state{{component=\"{}.pots\",sink=\"{sink}\",state=\"{state}\"}}",
            fixture.namespace()
        );
        eventually(TIMEOUT, &key, async || {
            metric_value(&metrics, &key) == Some(1.0)
        })
        .await;
    }
    assert!(metrics.render().contains("# HELP toa_outbox_sink_state "));
    expect_metric("orphaned", "till", &|orphaned| orphaned == 0.0).await;
    expect_metric("orphaned", "gone", &|orphaned| orphaned == 1.0).await;
    expect_metric("backlog_rows", "gone", &|rows| rows == 20.0).await;
    expect_metric("dead_deliveries", "till", &|dead| dead == 0.0).await;
    outbox.shutdown().await;
}

/// Fails every batch. The test pauses it, so it should never be called.
struct FailingSink;

impl Sink for FailingSink {
    async fn send(&self, _: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        Err(BatchError::failed("the paused sink was called"))
    }
}

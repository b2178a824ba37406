//! The library's metrics during normal delivery and during failures. The recorder is global to the
//! process, so each test runs in its own.

use std::time::Duration;

use bson::doc;
use futures::{StreamExt, stream};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use test_support::{
    EVENT, TIMEOUT, TestConsumer, eventually, exclusive_rabbit, features::health::metric, row,
    run_isolated, store_test, with,
};
use toa_outbox::Event;

use crate::common::{Library, MockSink};

/// Waits until a series, given as its name without `toa_outbox_` and its labels, is as expected.
async fn wait_for(metrics: &PrometheusHandle, series: &str, is_expected: impl Fn(f64) -> bool) {
    let prefix = format!("toa_outbox_{series} ");
    eventually(TIMEOUT, &prefix, async || {
        let value = metric(&metrics.render(), &prefix);
        let expected = value.filter(|value| is_expected(*value));
        expected.ok_or(format!("found {value:?}"))
    })
    .await;
}

#[store_test(mongodb, nightly, workers = 2)]
async fn row_outcomes_are_counted() {
    if !run_isolated() {
        return;
    }
    let metrics = PrometheusBuilder::new().install_recorder().unwrap();
    let rabbit = exclusive_rabbit().await;
    let mut library = Library::new().await.with_broker_at(&rabbit.uri()).await;
    // A row that outlasts the writer's lease of two intervals would be counted in two batches.
    library.settings.interval = Duration::from_secs(2);
    let component = library.component();
    let series =
        |name, labels| format!("{name}{{component=\"{component}\",sink=\"amqp\"{labels}}}");
    let expect = async |series: &str, value| wait_for(&metrics, series, |it| it == value).await;
    let published = series("delivered_total", ",event=\"created\"");
    let [in_flight, malformed] =
        ["in_flight_rows", "malformed_rows_total"].map(|it| series(it, ""));

    // An unroutable message would not count as published.
    let _queue = TestConsumer::queue(&rabbit.uri(), &library.exchange("created")).await;
    let outbox = library.open_mongo().await;
    let create = async |_| drop(outbox.create(doc! {}, doc! {}).await.unwrap());
    expect("connected", 1.0).await;
    stream::iter(0..50).for_each_concurrent(8, create).await;
    library.wait_published().await;
    expect(&published, 50.0).await;
    expect(&series("completed_rows_total", ""), 50.0).await;
    expect(&series("commit_to_confirm_seconds_count", ""), 50.0).await;
    expect(&in_flight, 0.0).await;
    expect(&series("owned_lanes", ""), 128.0).await;
    expect(&malformed, 0.0).await;
    let batches = "publish_latency_seconds_count";
    wait_for(&metrics, batches, |it| (1.0..=50.0).contains(&it)).await;

    let unreadable = with(row(doc! {}), doc! { "event": "none" });
    library.insert(unreadable).await;
    wait_for(&metrics, &malformed, |count| count > 0.0).await;

    rabbit.block().await;
    create(50).await;
    expect("blocked", 1.0).await;
    expect(&in_flight, 1.0).await;
    rabbit.kill().await;
    expect("connected", 0.0).await;
    expect("blocked", 0.0).await;
    let interrupted = series("failed_total", ",event=\"created\",kind=\"interrupted\"");
    wait_for(&metrics, &interrupted, |count| count > 0.0).await;
    rabbit.restart().await;
    expect(&published, 51.0).await;
    outbox.shutdown().await;
}

#[store_test(mongodb, sql, workers = 2)]
async fn paused_sink_reports_backlog() {
    if !run_isolated() {
        return;
    }
    let metrics = PrometheusBuilder::new().install_recorder().unwrap();
    let library = Library::new().await;
    library.run(&["init", &library.outbox]).await;
    library.pause("till").await;
    // An orphaned route: registered, but not served by any instance.
    library.register("gone/*").await;
    let builder = library.builder().sink("till", &["*"], MockSink::default());
    let service = builder.open().await.unwrap();
    let events = vec![Event::named(EVENT, 1); 20];
    service.commit(events).await.unwrap();

    let component = library.component();
    let series = |name, sink, labels| {
        format!("sink_{name}{{component=\"{component}\",sink=\"{sink}\"{labels}}}")
    };
    for (name, sink, labels, value) in [
        ("backlog_rows", "till", "", 20.0),
        ("state", "till", ",state=\"paused\"", 1.0),
        ("state", "gone", ",state=\"down\"", 1.0),
        ("orphaned", "till", "", 0.0),
        ("orphaned", "gone", "", 1.0),
        ("backlog_rows", "gone", "", 20.0),
        ("dead_deliveries", "till", "", 0.0),
    ] {
        wait_for(&metrics, &series(name, sink, labels), |it| it == value).await;
    }
    let age = series("backlog_age_seconds", "till", "");
    wait_for(&metrics, &age, |age| age > 0.0).await;
    assert!(metrics.render().contains("# HELP toa_outbox_sink_state "));
    service.shutdown().await;
}

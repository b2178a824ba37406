//! The state of a sink in the metrics of a relay that has just restarted.

use test_support::{
    Fixture, Reply, Sidecar, TIMEOUT, eventually, features::health::metric, store_test,
};

async fn has_state(sidecar: &Sidecar, fixture: &Fixture, sink: &str, state: &str) -> bool {
    let component = fixture.component();
    let series = format!(
        "toa_outbox_sink_state{{component=\"{component}\",sink=\"{sink}\",state=\"{state}\"}}"
    );
    let (_, metrics) = sidecar.get("/metrics").await;
    metric(&metrics, &series) == Some(1.0)
}

async fn wait_state(sidecar: &Sidecar, fixture: &Fixture, sink: &str, state: &str) {
    eventually(TIMEOUT, &format!("{sink} is {state}"), async || {
        has_state(sidecar, fixture, sink, state).await
    })
    .await;
}

/// Starts a sidecar with a backlog, and checks its metrics from the first delivery until it is
/// healthy.
async fn start_never_down(fixture: &Fixture) -> Sidecar {
    let ids = fixture.write(5).await;
    let sidecar = fixture.start();
    fixture.wait_received("hook", &ids).await;

    eventually(TIMEOUT, "the sink is healthy", async || {
        assert!(!has_state(&sidecar, fixture, "hook", "down").await);
        has_state(&sidecar, fixture, "hook", "healthy").await
    })
    .await;
    sidecar
}

#[store_test(mongodb, sql, workers = 2)]
async fn restarted_relay_is_not_down() {
    let fixture = Fixture::new().await.with_default_timers();
    let fixture = fixture.with_sink("hook", "");
    let sidecar = start_never_down(&fixture).await;

    assert!(sidecar.stop().await.success());
    let sidecar = start_never_down(&fixture).await;

    // The report of the failure outlives the process.
    fixture.hook.respond_with(|_| Reply::status(503));
    fixture.write(5).await;
    wait_state(&sidecar, &fixture, "hook", "down").await;
    sidecar.kill();
    fixture.hook.respond_with(|_| Reply::status(204));
    start_never_down(&fixture).await;
}

#[store_test(mongodb, sqlite, workers = 2)]
async fn restarted_relay_reports_sinks_that_are_down() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    fixture.register("gone/*").await;
    fixture.hook.stop().await;
    fixture.write(5).await;

    let sidecar = fixture.start();
    wait_state(&sidecar, &fixture, "hook", "down").await;
    wait_state(&sidecar, &fixture, "gone", "down").await;

    fixture.hook.restart().await;
    wait_state(&sidecar, &fixture, "hook", "healthy").await;
    assert!(has_state(&sidecar, &fixture, "gone", "down").await);
}

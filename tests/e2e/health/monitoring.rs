//! Sink states in `status`, the metrics and the console, and `promtool` checks of the metrics and
//! the example alerts.

use std::{
    fs::{self, File},
    path::Path,
    process::Stdio,
};

use bson::{DateTime, doc};
use test_support::{
    CliOutput, EVENT, Fixture, Sidecar, TIMEOUT, event, eventually, features::health::metric,
    now_millis, store_test,
};
use tokio::process::Command;

use super::wait_state;

/// Waits until the metrics, the console and `status` all report `state` for the only sink.
async fn wait_for_state(fixture: &Fixture, sidecar: &Sidecar, state: &str) {
    eventually(TIMEOUT, &format!("the metric is {state}"), async || {
        let (_, metrics) = sidecar.get("/metrics").await;
        let is_set =
            |line: &&str| line.starts_with("toa_outbox_sink_state{") && line.ends_with(" 1");
        let series: Vec<&str> = metrics.lines().filter(is_set).collect();
        let is_match = series.len() == 1 && series[0].contains(&format!("state=\"{state}\""));
        is_match.then_some(()).ok_or_else(|| series.join("\n"))
    })
    .await;
    for path in ["/", "/sinks"] {
        eventually(TIMEOUT, &format!("{path} shows {state}"), async || {
            let (_, page) = sidecar.get(path).await;
            let is_green = page.contains("No issues found.");
            page.contains(&format!(">{state}</span>")) && (state == "healthy" || !is_green)
        })
        .await;
    }
    eventually(TIMEOUT, &format!("`status` shows {state}"), async || {
        let lines = fixture.run("status --json").await.json();
        let text = fixture.run("status").await.stdout;
        lines.iter().any(|line| line["state"] == state) && text.contains(state)
    })
    .await;
}

/// Runs `promtool` in the root of the repository and asserts that it succeeds.
async fn promtool(args: &str, stdin: Stdio) {
    let root = Path::new(test_support::PROJECT);
    let mut command = Command::new(root.join(".servers/promtool"));
    command.args(args.split(' ')).current_dir(root).stdin(stdin);
    CliOutput::of(command).await.assert_code(0);
}

#[store_test(mongodb, sql)]
async fn state_is_the_same_in_status_metrics_and_console() {
    let mut fixture = Fixture::new().await;
    fixture.add_sink("hook", "rate_limit = { requests = 1, per = '1m' }");
    let tomorrow = now_millis() + 86_400_000;
    let due = doc! { "pending": tomorrow, "notBefore": DateTime::from_millis(tomorrow) };
    let scheduled = (0..10_000).map(|n| event(EVENT, n));
    fixture.insert_with(scheduled.collect(), due).await;
    let sidecar = fixture.start();
    wait_for_state(&fixture, &sidecar, "healthy").await;
    fixture.write(11_000).await;
    wait_for_state(&fixture, &sidecar, "lagging").await;
    fixture.insert_dead(vec![event(EVENT, 1)], "hook/*").await;
    wait_for_state(&fixture, &sidecar, "degraded").await;
    fixture.pause("hook").await;
    wait_for_state(&fixture, &sidecar, "paused").await;
}

#[store_test(mongodb, sql)]
async fn empty_outbox_is_served_by_discovering_sidecar() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    let sidecar = fixture.start();
    wait_state(&fixture, "hook", "healthy").await;
    assert!(sidecar.stop().await.success());
    wait_state(&fixture, "hook", "down").await;
}

/// The broker is unreachable, which the instance reports as a health issue of the sink.
#[store_test(mongodb, sql)]
async fn metrics_have_help_and_pass_promtool() {
    let fixture = Fixture::new().await.with("AMQP", "amqp://127.0.0.1:1");
    fixture.write(1).await;
    let sidecar = fixture.start();
    eventually(TIMEOUT, "the sink is served", async || {
        let (_, metrics) = sidecar.get("/metrics").await;
        metric(&metrics, "toa_outbox_sink_orphaned{") == Some(0.0)
    })
    .await;
    wait_for_state(&fixture, &sidecar, "down").await;

    let (_, metrics) = sidecar.get("/metrics").await;
    let types = metrics
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE "));
    for (name, _) in types.filter_map(|line| line.split_once(' ')) {
        assert!(metrics.contains(&format!("# HELP {name} ")), "{name}");
    }
    let version = env!("CARGO_PKG_VERSION");
    for series in [
        format!("toa_outbox_build_info{{version=\"{version}\"}} 1").as_str(),
        "process_cpu_seconds_total ",
        "process_start_time_seconds ",
        "process_open_fds ",
        "process_max_fds ",
        "process_resident_memory_bytes ",
        "process_virtual_memory_bytes ",
        "process_threads ",
    ] {
        assert!(metrics.contains(&format!("\n{series}")), "{series}");
    }
    let path = fixture.dir().join("metrics");
    fs::write(&path, metrics).unwrap();
    promtool("check metrics", File::open(path).unwrap().into()).await;
}

#[store_test(sqlite)]
async fn alert_rules_pass_promtool() {
    for args in [
        "check rules examples/deploy/alerts.yaml",
        "test rules tests/e2e/health/alerts.test.yaml",
    ] {
        promtool(args, Stdio::null()).await;
    }
}

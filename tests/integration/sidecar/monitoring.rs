//! Sink states in `status`, the metrics and the console, and `promtool` checks of the metrics and
//! the example alerts.

use std::{
    fs::{self, File},
    path::Path,
    process::Stdio,
};

use bson::{DateTime, doc};
use test_support::{Sidecar, TIMEOUT, eventually, servers, state};
use tokio::process::Command;

use crate::sidecar::{
    fixture::{Fixture, row},
    webhook::WebhookFixture,
};

fn start(mut settings: Vec<(&'static str, String)>) -> Sidecar {
    settings.push(("LISTEN", "127.0.0.1:0".into()));
    Sidecar::start(&settings)
}

/// Waits until the metrics, the console and `status` all report `state` for the only sink.
async fn wait_for_state(fixture: &WebhookFixture, sidecar: &Sidecar, state: &str) {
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
        let lines = fixture.cli_json(&["status", "--json"]).await;
        let text = String::from_utf8(fixture.cli(&["status"]).await.stdout).unwrap();
        lines.iter().any(|line| line["state"] == state) && text.contains(state)
    })
    .await;
}

/// Runs `promtool` in the root of the repository and asserts that it succeeds.
async fn promtool(args: &[&str], stdin: Stdio) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut command = Command::new(root.join(".servers/promtool"));
    let output = command.args(args).current_dir(root).stdin(stdin).output();
    let output = output.await.expect("run tests/support/install.sh promtool");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{args:?}: {stdout} {stderr}");
}

#[tokio::test]
async fn state_is_the_same_in_status_metrics_and_console() {
    let fixture = WebhookFixture::new().await;
    let base = &fixture.base;
    let tomorrow = DateTime::now().timestamp_millis() + 86_400_000;
    let scheduled = (0..10_000).map(|_| {
        let (_, mut row) = row(doc! { "material": "glass" });
        row.extend(doc! { "pending": tomorrow, "notBefore": DateTime::from_millis(tomorrow) });
        row
    });
    let scheduled: Vec<_> = scheduled.collect();
    base.rows().insert_many(scheduled).await.unwrap();
    let toml = fixture.sink("hook", "rate_limit = { requests = 1, per = \"1m\" }");
    let sidecar = start(fixture.settings(&toml));
    wait_for_state(&fixture, &sidecar, "healthy").await;
    base.write(11_000).await;
    wait_for_state(&fixture, &sidecar, "lagging").await;
    state::insert_dead(&base.rows(), vec![row(doc! {}).1], "hook/created").await;
    wait_for_state(&fixture, &sidecar, "degraded").await;
    state::pause(&base.database, "hook").await;
    wait_for_state(&fixture, &sidecar, "paused").await;
}

#[tokio::test]
async fn empty_outbox_is_served_by_discovering_sidecar() {
    let fixture = WebhookFixture::new().await;
    let settings = fixture.settings(&fixture.sink("hook", ""));
    let output = fixture.cli(&["init", fixture.base.rows().name()]).await;
    assert!(output.status.success(), "{output:?}");
    let sidecar = Sidecar::start(&settings);
    let has_state = async |state: &str| {
        let lines = fixture.cli_json(&["status", "--json"]).await;
        lines.iter().any(|line| line["state"] == state)
    };
    eventually(TIMEOUT, "the sink is healthy", async || {
        has_state("healthy").await
    })
    .await;
    assert!(sidecar.stop().await.success());
    eventually(TIMEOUT, "the sink is down", async || {
        has_state("down").await
    })
    .await;
}

/// The broker is unreachable, which the instance reports as a health issue of the sink.
#[tokio::test]
async fn metrics_have_help_and_pass_promtool() {
    let base = Fixture::with_servers(servers().await.mongo, "amqp://127.0.0.1:1").await;
    let fixture = WebhookFixture::with_base(base).await;
    fixture.base.write(1).await;
    fs::write(fixture.config_path(), "").unwrap();
    let sidecar = start(fixture.base.settings());
    eventually(TIMEOUT, "the sink is served", async || {
        let (_, metrics) = sidecar.get("/metrics").await;
        let mut lines = metrics.lines();
        lines.any(|line| line.starts_with("toa_outbox_sink_orphaned{") && line.ends_with(" 0"))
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
    let path = fixture.dir.path().join("metrics");
    fs::write(&path, metrics).unwrap();
    promtool(&["check", "metrics"], File::open(path).unwrap().into()).await;
}

#[tokio::test]
async fn alert_rules_pass_promtool() {
    for args in [
        ["check", "rules", "examples/deploy/alerts.yaml"],
        [
            "test",
            "rules",
            "tests/integration/sidecar/alerts.test.yaml",
        ],
    ] {
        promtool(&args, Stdio::null()).await;
    }
}

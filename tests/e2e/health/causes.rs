//! Issues and failure groups name the party that is at fault.

use std::time::Duration;

use bson::doc;
use rustix::process::Signal;
use serde_json::Value;
use test_support::{
    EVENT, Fixture, Reply, TIMEOUT, TestConsumer, event, eventually,
    features::{
        health::metric,
        seeded::{due, outstanding_for},
    },
    store_test, with,
};

use super::{wait_state, wait_status};

/// Waits until the failure groups of `sink` have these sizes and likely causes.
async fn wait_groups(fixture: &Fixture, sink: &str, expected: &[(u64, &str)]) {
    eventually(TIMEOUT, &format!("{sink} has {expected:?}"), async || {
        let lines = fixture.run("status --json").await.json();
        let groups = lines.iter().map(|line| &line["failure"]);
        let groups = Vec::from_iter(groups.filter(|group| group["sink"] == sink));
        let actual = groups.iter().map(|group| {
            let cause = group["likelyCause"].as_str().unwrap();
            (group["deliveries"].as_u64().unwrap(), cause)
        });
        let is_expected = actual.eq(expected.iter().copied());
        is_expected.then_some(()).ok_or(format!("{groups:#?}"))
    })
    .await;
}

fn kinds(sink: &Value) -> Vec<&str> {
    let issues = sink["issues"].as_array().unwrap().iter();
    issues.map(|it| it["kind"].as_str().unwrap()).collect()
}

/// No row finishes, since one sink fails on all of them, and the evidence outlives the relay.
#[store_test(mongodb, sql)]
async fn likely_cause_is_judged_per_sink() {
    let mut fixture = Fixture::new().await;
    fixture.add_sink("picky", "");
    fixture.add_sink("broken", "");
    fixture.hook.respond_with(|request| {
        let is_poison = request.header("toa-row").starts_with("poison");
        if is_poison || request.request_line.contains("/broken") {
            Reply::status(500)
        } else {
            Reply::status(204)
        }
    });
    let sidecar = fixture.start();
    let rows = ["poison1", "poison2"].map(|id| due(id, 0));
    fixture.insert_all(rows.into()).await;
    wait_groups(&fixture, "picky", &[(2, "destination")]).await;
    fixture.write(1).await;
    wait_groups(&fixture, "picky", &[(2, "message")]).await;
    assert!(sidecar.stop().await.success());
    wait_groups(&fixture, "picky", &[(2, "message")]).await;
    wait_groups(&fixture, "broken", &[(3, "destination")]).await;

    let only = format!("--outbox {}", fixture.component());
    for command in ["status", "check"] {
        let output = fixture.try_run(&format!("{command} {only}")).await;
        output.line(&format!("`toa-outbox replay {only} --sink picky "));
    }
}

#[store_test(mongodb, sqlite)]
async fn template_typo_is_blamed_on_the_configuration() {
    let mut fixture = Fixture::new().await;
    let typo = "headers = { x-plan = '{payload.paln}' }";
    fixture.add_sink("header", typo);
    fixture.add_sink("filter", "filter = 'payload.paln == 1'");
    fixture.add_sink("audit", &format!("order = 'audit'\n{typo}"));
    let _sidecar = fixture.start();
    wait_state(&fixture, "audit", "healthy").await;
    let rows = (0..8).map(|_| event(EVENT, doc! { "plan": 1 }));
    fixture.insert_all(rows.collect()).await;
    for sink in ["header", "filter", "audit"] {
        wait_groups(&fixture, sink, &[(8, "configuration")]).await;
    }
    // The circuit breaker keeps the typo from using up the attempts of the whole backlog.
    let sink = wait_state(&fixture, "header", "down").await;
    let remedy = sink["issues"][0]["remedy"].as_str().unwrap();
    assert!(remedy.starts_with("correct the template"), "{sink}");
}

#[store_test(mongodb)]
async fn unreadable_row_is_not_an_outage_or_lag() {
    let mut fixture = Fixture::new().await;
    fixture.add_sink("hook", "");
    fixture.add_sink("audit", "order = 'audit'");
    let sidecar = fixture.start();
    wait_state(&fixture, "audit", "healthy").await;
    let row = with(due("altered", 600), doc! { "digest": "wrong" });
    let insert = fixture.collection();
    let insert = insert.insert_one(row).bypass_document_validation(true);
    insert.await.unwrap();
    wait_groups(&fixture, "audit", &[(1, "row")]).await;
    let sink = wait_state(&fixture, "hook", "degraded").await;
    assert_eq!(kinds(&sink), ["unreadable_rows"]);
    eventually(TIMEOUT, "the metrics agree", async || {
        let (_, metrics) = sidecar.get("/metrics").await;
        metric(&metrics, "toa_outbox_issues{kind=\"unreadable_rows\"") == Some(1.0)
    })
    .await;
}

/// Both the circuit breaker and the cursor report it.
#[store_test(mongodb, sqlite)]
async fn outage_is_one_failure_group() {
    let fixture = Fixture::new().await.with_sink("log", "order = 'commit'");
    let _sidecar = fixture.start();
    wait_state(&fixture, "log", "healthy").await;
    fixture.hook.respond_with(|_| Reply::status(500));
    fixture.write(3).await;
    wait_status(&fixture, "there are two issues", |line| {
        line["sink"] == "log" && kinds(line).starts_with(&["sink_failing"; 2])
    })
    .await;
    wait_groups(&fixture, "log", &[(3, "destination")]).await;
}

#[store_test(mongodb, sqlite)]
async fn delivery_with_its_own_status_is_not_counted_for_an_outage() {
    let fixture = Fixture::new().await.with_sink("hook", "retry = 'webhook'");
    fixture.hook.respond_with(|_| Reply::status(404));
    let _sidecar = fixture.start();
    fixture.write(1).await;
    fixture.wait_listed("--state retrying", 1).await;

    fixture.hook.respond_with(|_| Reply::status(401));
    fixture.write(2).await;
    wait_groups(&fixture, "hook", &[(2, "destination"), (1, "unknown")]).await;
}

/// Waits until `status` and `check` each print one line for each of `causes`, and no other.
async fn wait_causes(fixture: &Fixture, causes: &[&str]) {
    for command in ["status", "check"] {
        eventually(TIMEOUT, &format!("{command} has {causes:?}"), async || {
            let text = fixture.try_run(command).await.stdout;
            let lines: Vec<_> = text
                .lines()
                .filter(|line| line.starts_with("error: ") || line.starts_with("warning: "))
                .collect();
            let is_match = lines.len() == causes.len()
                && lines
                    .iter()
                    .zip(causes)
                    .all(|(line, cause)| line.contains(cause));
            is_match.then_some(()).ok_or(text)
        })
        .await;
    }
}

/// The relay, each outbox and the command's own probe all notice that the broker is down.
#[store_test(mongodb, sql)]
async fn each_cause_is_printed_once_for_all_outboxes() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    let mut fixture = fixture.with("AMQP", "amqp://127.0.0.1:1");
    fixture.config += "\n[[sink]]\nname = 'amqp'\nkind = 'amqp'\n";
    fixture.write(2).await;
    fixture.sibling("cups_outbox").init().await.write(1).await;
    let sidecar = fixture.start();
    fixture.wait_distinct("hook", 3).await;

    let outage = "error: sink amqp of 2 outboxes: 3 ";
    wait_causes(&fixture, &[outage]).await;
    fixture.try_run("check").await.assert_code(1);
    let status = fixture.run("status").await.stdout;
    assert_eq!(status.matches("check host and port").count(), 1, "{status}");

    fixture.pause("hook").await;
    let pause = "`toa-outbox sinks resume hook --circuit ";
    wait_causes(&fixture, &[outage, pause]).await;

    assert!(sidecar.stop().await.success());
    wait_causes(&fixture, &["no relay is running", "127.0.0.1:1", pause]).await;
}

#[store_test(mongodb, sql)]
async fn killed_instance_does_not_keep_its_sink_down() {
    let fixture = Fixture::new().await.with_short_lease();
    let fixture = fixture.with_sink("hook", "");
    fixture.hook.stop().await;
    fixture.write(1).await;
    let sidecar = fixture.start();
    wait_status(&fixture, "the outage is reported", |line| {
        line["sink"] == "hook" && kinds(line).contains(&"sink_failing")
    })
    .await;
    sidecar.kill();
    fixture.hook.restart().await;
    let _sidecar = fixture.start();
    fixture.wait_published().await;
    // The killed instance's report is valid for 45 seconds.
    let healthy = wait_state(&fixture, "hook", "healthy");
    let healthy = tokio::time::timeout(Duration::from_secs(20), healthy).await;
    healthy.expect("the sink is healthy before the report expires");
}

#[store_test(sqlite)]
async fn failed_reload_of_broker_credentials_is_an_issue() {
    let broker = Fixture::new().await.with_broker().await;
    let fixture = Fixture::new().await;
    let path = fixture.dir().join("uri");
    std::fs::write(&path, broker.amqp()).unwrap();
    let fixture = fixture.with("AMQP_FILE", path.to_str().unwrap());
    let _queue = TestConsumer::bind(broker.amqp(), &fixture.exchange(EVENT)).await;
    fixture.write(1).await;
    let sidecar = fixture.start();
    wait_state(&fixture, "amqp", "healthy").await;
    std::fs::write(&path, "not a URI with a secret").unwrap();
    sidecar.signal(Signal::HUP);
    // The CLI could not start with that file.
    let page = sidecar.wait_page("/readyz", 200, "cannot reload").await;
    let line = sidecar.wait_for_log("cannot reload").await;
    assert!(!page.contains("a secret"), "{page}");
    assert!(!line.contains("a secret"), "{line}");
    std::fs::write(&path, broker.amqp()).unwrap();
    sidecar.signal(Signal::HUP);
    eventually(TIMEOUT, "the issue ends", async || {
        !sidecar.get("/readyz").await.1.contains("cannot reload")
    })
    .await;
}

#[store_test(mongodb, sql)]
async fn rows_of_an_unregistered_sink_are_an_issue() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    let sidecar = fixture.start();
    fixture.write(1).await;
    fixture.wait_published().await;
    let wait_metrics = async |count: f64| {
        let component = fixture.component();
        let dead =
            format!(r#"toa_outbox_sink_dead_deliveries{{component="{component}",sink="gone""#);
        eventually(TIMEOUT, "the metrics agree", async || {
            let (_, metrics) = sidecar.get("/metrics").await;
            let series = [&dead, r#"toa_outbox_issues{kind="dead_letters""#];
            series.map(|it| metric(&metrics, it)) == [Some(count); 2]
        })
        .await;
    };
    let wait_report = async |verdict: &str, issue: &str| {
        eventually(TIMEOUT, verdict, async || {
            let status = fixture.run("status").await.stdout;
            let is_match = status.starts_with(verdict) && status.contains(issue);
            is_match.then_some(()).ok_or(status)
        })
        .await;
    };
    wait_report("No issues found.", "").await;
    fixture.insert_dead(vec![event(EVENT, 1)], "gone/*").await;
    wait_metrics(1.0).await;
    wait_report("Attention is needed for sink gone of ", "has 1 dead letter").await;
    let check = fixture.run("check").await.stdout;
    assert!(check.contains("has 1 dead letter"), "{check}");
    fixture
        .run("discard --state dead --sink gone --limit 0")
        .await;
    wait_report("No issues found.", "").await;
    wait_metrics(0.0).await;
    fixture
        .insert(outstanding_for(due("old", 600), "gone/*"))
        .await;
    let verdict = format!("Attention is needed for {}.", fixture.component());
    wait_report(&verdict, "for no registered sink").await;
}

/// Anyone who can write a row chooses these names, and an operator pastes the commands.
#[store_test(mongodb, sqlite)]
async fn suggested_commands_quote_the_names_in_rows() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    fixture.insert_dead(vec![event(EVENT, 1)], "a;id/*").await;
    let row = outstanding_for(due("old", 600), "$(id)/b';id");
    fixture.insert(row).await;
    let check = fixture.try_run("check").await;
    check.line("--sink 'a;id' ");
    check.line(r"--sink '$(id)' --event 'b'\'';id' ");
}

#[store_test(sqlite)]
async fn failed_counts_are_shown_as_lower_bounds() {
    let fixture = Fixture::new().await;
    fixture.register("hook/*").await;
    fixture.insert_dead(vec![event(EVENT, 1)], "hook/*").await;
    let drop = format!("DROP INDEX {}_deliveries_dead_sink", fixture.outbox);
    fixture.execute(&drop).await;
    let status = fixture.try_run("status").await.text();
    assert_eq!(status.matches(" 0+").count(), 3, "{status}");
    assert!(status.contains("run `toa-outbox check`"), "{status}");
    assert!(!status.contains("0 or more"), "{status}");
}

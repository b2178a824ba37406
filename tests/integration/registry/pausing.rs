//! Pausing and resuming sinks while services run, and the backlog of a sink that does not deliver.

use std::time::{Duration, Instant};

use bson::{DateTime, doc};
use test_support::{
    Fixture, Reply, TIMEOUT, event, eventually, exclusive_mongo, features::registry::start_ready,
    now_millis, state, store_test,
};
use tokio::time::sleep;

use crate::common::{Behavior, Library, MockSink, Service};

/// Waits until the service observes the pause of `till`, by writing probe rows until one stays
/// outstanding after the sink `other` has it. Returns the number of probes delivered before that.
pub(super) async fn wait_paused(library: &Library, other: &str) -> usize {
    let mut probes = 0;
    eventually(TIMEOUT, "delivery to the sink stops", async || {
        probes += 1;
        library.write(1).await;
        library.wait_recorded(other).await;
        // The two sinks may record their results separately.
        sleep(Duration::from_secs(1)).await;
        library.unpublished().await == 1
    })
    .await;
    probes - 1
}

/// Pauses the sink `till`, and returns the circuit id.
async fn pause(library: &Library) -> String {
    let pause = "sinks pause till --reason stocktaking --json";
    let paused = library.run(pause).await.json();
    paused[0]["circuit"].as_str().unwrap().to_owned()
}

/// Asserts that resuming fails with this exit code, and leaves `circuit` open. Returns stderr.
async fn assert_stays_paused(library: &Library, circuit: &str, args: &str, code: i32) -> String {
    let resume = format!("sinks resume till --circuit {args}");
    let output = library.try_run(&resume).await.assert_code(code);
    let sink = library.sink_status("till").await;
    assert_eq!(sink["paused"]["circuit"], circuit);
    output.stderr
}

#[store_test(mongodb, sql, workers = 2)]
async fn resume_requires_matching_circuit() {
    let library = Library::new().await.with_cli_timers().with_broker().await;
    let mock = MockSink::default();
    let service = library.service(&[("till", &mock)]).await;
    let circuit = &*pause(&library).await;
    let output = library.run("sinks pause till").await;
    let line = output.line("already paused: stocktaking");
    assert!(line.contains(circuit), "{line}");
    let sink = library.sink_status("till").await;
    assert_eq!(sink["paused"]["circuit"], circuit);
    let before = wait_paused(&library, "amqp").await;
    library.write(19).await;
    library.wait_outstanding(20, &["till/*"]).await;
    assert_eq!(mock.delivered().len(), before);
    let sink = library.sink_status("till").await;
    assert_eq!(sink["backlog"], 20);
    let table = library.run("status").await;
    for output in [&table, &library.try_run("check").await] {
        let line = output.line("sink is paused: stocktaking");
        assert!(line.contains(circuit), "{line}");
    }
    let is_default_sink = |line: &str| line.contains("amqp ") && line.contains(" sink ");
    assert!(table.stdout.lines().any(is_default_sink), "{table:?}");
    let oldest = sink["oldest"]["row"].as_str().unwrap();
    assert!(table.line(oldest).contains("paused"), "{table:?}");

    let error = assert_stays_paused(&library, circuit, "other", 2).await;
    assert!(error.contains("toa-outbox status"), "{error}");
    assert!(!error.contains(circuit), "{error}");
    let limited = format!("{circuit} --max-rows 5");
    let error = assert_stays_paused(&library, circuit, &limited, 2).await;
    assert!(error.contains("20 rows"), "{error}");
    let resume = format!("sinks resume till --circuit {circuit}");
    let approved = format!("{resume} --canary --approval OPS-7");
    library.run(&approved).await.line("resumed");
    library.wait_published().await;
    let counts = Vec::from_iter(mock.delivered().into_values());
    assert_eq!(counts, vec![1; before + 20]);
    let approval = doc! { "approval": "OPS-7", "sink": "till" };
    assert_eq!(library.store.records(&approval).await.len(), 1);
    library.run(&resume).await.line("nothing to do");
    let unknown = library.try_run("sinks pause tell").await.assert_code(2);
    assert!(unknown.stderr.contains("till"), "{unknown:?}");
    service.shutdown().await;
}

/// Returns a service whose sink `till` has failed to deliver three rows.
async fn with_failed_rows(mock: &MockSink) -> (Library, Service) {
    let library = Library::new().await.with_cli_timers();
    let service = library.service(&[("till", mock)]).await;
    library.write(3).await;
    library.wait_for_failed(3, 0).await;
    library.wait_outstanding(3, &["till/*"]).await;
    (library, service)
}

#[store_test(mongodb, sql, workers = 2)]
async fn canary_without_relay_leaves_sink_paused() {
    let (library, service) = with_failed_rows(&MockSink::new(Behavior::Fail)).await;
    service.shutdown().await;
    let circuit = pause(&library).await;
    let args = format!("{circuit} --canary --max-time 1s");
    let error = assert_stays_paused(&library, &circuit, &args, 1).await;
    let expected = "no canary was delivered within 1s, so the sink stays paused";
    assert!(error.contains(expected), "{error}");
}

#[store_test(mongodb, sql, workers = 2)]
async fn rejected_canary_leaves_sink_paused() {
    let (library, mock) = (Library::new().await.with_cli_timers(), MockSink::default());
    let sinks = [("till", &mock), ("log", &MockSink::default())];
    let service = library.service(&sinks).await;
    let circuit = pause(&library).await;
    let before = wait_paused(&library, "log").await;
    library.write(3).await;
    library.wait_outstanding(4, &["till/*"]).await;
    mock.set(Behavior::Reject);
    let args = format!("{circuit} --canary");
    let error = assert_stays_paused(&library, &circuit, &args, 1).await;
    assert!(error.contains("no such account"), "{error}");
    assert_eq!(library.dead().await.len(), 1);
    assert_eq!(mock.delivered().len(), before);
    service.shutdown().await;
}

/// Without the replay, the next attempt would be a day away.
#[store_test(mongodb, sql, workers = 2)]
async fn replay_retries_failed_deliveries_immediately() {
    let mock = MockSink::new(Behavior::Fail);
    let (library, service) = with_failed_rows(&mock).await;
    mock.set(Behavior::Accept);
    // A row scheduled for tomorrow has not failed, so the replay must not change it.
    let tomorrow = now_millis() + 86_400_000;
    let delivery = doc! {
        "sink": "till", "label": "*", "nextAttemptAt": tomorrow,
        "replays": 0_i64, "attempts": 0_i64,
    };
    let fields = doc! { "pending": tomorrow, state::DELIVERIES: [delivery] };
    library.insert_with(vec![event("later", 1)], fields).await;
    let replay = async |args| {
        library
            .try_run(&format!("replay --state retrying --sink {args}"))
            .await
    };
    let output = replay("till --json").await.assert_code(0);
    assert_eq!(output.json()[0]["rows"], 3);
    eventually(TIMEOUT, "all three rows are delivered", async || {
        mock.delivered().len() == 3
    })
    .await;
    library.wait_for_failed(0, 0).await;
    replay("till").await.assert_code(0).line("replayed 0 rows");
    let output = replay("tilt").await.assert_code(2);
    assert!(output.stderr.contains("unknown sink"), "{output:?}");
    service.shutdown().await;
}

/// Each count is capped at 10,000.
async fn assert_counts_are_capped() {
    let library = Library::new().await;
    library.run(&["init", &library.outbox]).await;
    library.register("till/*").await;
    let rows = || Vec::from_iter((0..10_001).map(|_| event("placed", 1)));
    library.insert_dead(rows(), "till/*").await;
    let sink = library.sink_status("till").await;
    assert_eq!(sink["dead"], 10_000);
    assert_eq!(sink["deadMore"], true);
    assert_eq!(sink["retryingMore"], false);
    let retry_at = DateTime::from_millis(now_millis() + 3_600_000);
    let retrying = state::retrying_fields("till/*", retry_at);
    library.insert_with(rows(), retrying).await;
    let sink = library.sink_status("till").await;
    assert_eq!(sink["retrying"], 10_000);
    assert_eq!(sink["retryingMore"], true);
}

#[store_test(mongodb)]
async fn json_status_flags_capped_counts() {
    assert_counts_are_capped().await;
}

/// Seeding takes one statement for each delivery.
#[store_test(sql, nightly)]
async fn json_status_flags_capped_counts_on_sql() {
    assert_counts_are_capped().await;
}

/// Returns how many commands have hit the `failCommand` fail point since the server started.
async fn fail_point_hits(fixture: &Fixture) -> i64 {
    let name = "failpoint.failCommand";
    let admin = fixture.mongo().client().database("admin");
    let reply = admin.run_command(doc! { "getParameter": 1, name: 1 }).await;
    let fail_point = reply.unwrap().get_document(name).unwrap().clone();
    fail_point.get_i64("timesEntered").unwrap()
}

#[store_test(mongodb)]
async fn failed_pause_write_is_retried_with_backoff() {
    let mongo = exclusive_mongo().await;
    let fixture = Fixture::on_mongo(&mongo.uri()).await;
    fixture.write(1).await;
    let _sidecar = start_ready(&fixture, &fixture.sink("hook", "")).await;
    fixture.wait_published().await;

    let earlier = fail_point_hits(&fixture).await;
    let mut data = state::registry_writes(fixture.mongo());
    data.insert("errorCode", 8);
    let fail_point = doc! { "mode": "alwaysOn", "data": data };
    mongo.fail_command(fail_point).await;
    fixture.hook.respond_with(|_| Reply::status(410));
    fixture.write(1).await;
    let before = eventually(TIMEOUT, "the pause write is retried", async || {
        let hits = fail_point_hits(&fixture).await;
        let is_gone = !fixture.hook.requests_with_status(410).is_empty();
        (is_gone && hits >= earlier + 2).then_some(hits)
    })
    .await;
    // An upper bound on a rate, which a busy machine can only lower.
    let started = Instant::now();
    sleep(Duration::from_secs(3)).await;
    let writes = fail_point_hits(&fixture).await - before;
    let elapsed = started.elapsed();
    let per_second = writes as f64 / elapsed.as_secs_f64();
    assert!(per_second < 5.0, "{writes} registry writes in {elapsed:?}");

    mongo.clear_fail_point().await;
    let pause = eventually(TIMEOUT, "the pause is stored", async || {
        fixture.pause_state("hook").await
    })
    .await;
    assert!(pause.reason.contains("410"), "{pause:?}");
    assert_eq!(fixture.unpublished().await, 1);
}

//! Resuming a paused sink with a canary, which lifts the pause for one message.

use std::{
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bson::{DateTime, Document, doc};
use rustix::process::{Pid, Signal, kill_process};
use test_support::{
    CliOutput, EVENT, Fixture, Reply, TIMEOUT, event, eventually, exclusive_rabbit,
    features::{
        registry::{start_ready, stop},
        seeded::keyed,
    },
    now_millis, state, store_test, with,
};
use toa_outbox::{Event, admin::ActionLimits};
use tokio::time::sleep;

use crate::common::Library;

const SINK: &str = "hook";

/// The circuit id of [`Fixture::pause`].
const CIRCUIT: &str = "count";

const ORDERS: [&str; 4] = ["none", "key", "commit", "audit"];

/// Returns an outbox with numbered rows, and a sink with this `order` and these lines of TOML.
async fn with_order(order: &str, options: &str) -> Fixture {
    let fixture = Fixture::empty().await;
    fixture.run(&["init", &fixture.outbox, "--ordered"]).await;
    fixture.with_sink(SINK, &format!("order = '{order}'\n{options}"))
}

/// Returns the row with the number `seq` in the only key. On SQL, a trigger numbers it.
fn numbered(name: &str, seq: i64, payload: Document) -> Document {
    let row = keyed(event(name, payload), "account");
    with(row, doc! { "key": "account", "seq": seq, "lane": 7 })
}

fn resume_command(circuit: &str) -> String {
    format!("sinks resume {SINK} --circuit {circuit} --canary --approval OPS-7")
}

async fn resume(fixture: &Fixture, circuit: &str) -> CliOutput {
    fixture.try_run(&resume_command(circuit)).await
}

async fn assert_paused(fixture: &Fixture, circuit: &str) {
    let pause = fixture.pause_state(SINK).await.expect("a pause");
    assert_eq!(pause.circuit, circuit);
}

/// Waits until a resume has asked for its canary, or has lifted the pause.
async fn wait_requested(fixture: &Fixture) {
    let id = doc! { "sink": SINK };
    eventually(TIMEOUT, "the resume has begun", async || {
        let record = fixture.store.record(&id).await;
        let pause = record.and_then(|record| record.get_document("paused").ok().cloned());
        pause.is_none_or(|pause| pause.contains_key("canary"))
    })
    .await;
}

/// Returns the row of each message that the webhook has seen, whatever its response was.
fn sent(fixture: &Fixture) -> Vec<String> {
    let requests = fixture.hook.requests();
    let messages = requests.iter().flat_map(|request| request.messages());
    messages
        .map(|message| message["row"].as_str().unwrap().to_owned())
        .collect()
}

/// Awaits `action` while rows are written to `fixture`. Returns their ids too.
async fn while_writing<T>(fixture: &Fixture, action: impl Future<Output = T>) -> (T, Vec<String>) {
    let is_done = AtomicBool::new(false);
    let action = async {
        let output = action.await;
        is_done.store(true, Relaxed);
        output
    };
    let writer = async {
        let mut ids = Vec::new();
        while !is_done.load(Relaxed) {
            ids.extend(fixture.write(1).await);
            sleep(Duration::from_millis(20)).await;
        }
        ids
    };
    tokio::join!(action, writer)
}

#[store_test(mongodb, sql, core, workers = 2)]
async fn rejected_canary_is_the_only_request() {
    let fixture = Fixture::new().await.with_sink(SINK, "batch_size = 50");
    let other = fixture.named("tea.cups").init().await;
    fixture.pause(SINK).await;
    let mut sidecars = vec![fixture.start().ready().await];
    if !fixture.store.is_sqlite() {
        sidecars.push(fixture.start().ready().await);
    }
    let mut ids = fixture.write(250).await;
    ids.extend(other.write(250).await);

    fixture.hook.respond_with(|_| Reply::status(422));
    let (output, written) = while_writing(&fixture, resume(&fixture, CIRCUIT)).await;
    ids.extend(written);
    let error = output.assert_code(1).stderr;
    let canaries = sent(&fixture);
    assert_eq!(canaries.len(), 1, "{error}");
    for expected in [&canaries[0], "422", "dead letter", "stays paused"] {
        assert!(error.contains(expected), "{expected}: {error}");
    }
    assert_paused(&fixture, CIRCUIT).await;
    assert_eq!(fixture.dead().await.len() + other.dead().await.len(), 1);

    fixture.hook.respond_with(|_| Reply::status(204));
    let (output, written) = while_writing(&other, resume(&fixture, CIRCUIT)).await;
    ids.extend(written);
    output.assert_code(0).line("resumed");
    ids.retain(|id| *id != canaries[0]);
    fixture.wait_received(SINK, &ids).await;
    assert_eq!(sent(&fixture).len(), ids.len() + 1);
}

#[store_test(mongodb, sql, workers = 2)]
async fn canary_is_the_first_message_in_each_order() {
    for order in &ORDERS[1..] {
        let fixture = with_order(order, "batch_size = 10").await;
        fixture.pause(SINK).await;
        let _sidecar = fixture.start().ready().await;
        // Later rows became due earlier, so that a poll finds them first.
        let row = |seq| {
            let pending = now_millis() - 1000 * seq;
            with(numbered(EVENT, seq, doc! {}), doc! { "pending": pending })
        };
        let ids = fixture.insert_all((1..=20).map(row).collect()).await;

        fixture.hook.respond_with(|_| Reply::status(500));
        for attempts in 1..=2 {
            let error = resume(&fixture, CIRCUIT).await.assert_code(1).stderr;
            assert_eq!(sent(&fixture), vec![ids[0].clone(); attempts], "{order}");
            for expected in [&ids[0], "500", "stays in the backlog"] {
                assert!(error.contains(expected), "{order}, {expected}: {error}");
            }
            assert_paused(&fixture, CIRCUIT).await;
        }

        fixture.hook.respond_with(|_| Reply::status(204));
        resume(&fixture, CIRCUIT).await.assert_code(0);
        fixture.wait_published().await;
        assert_eq!(fixture.received(SINK), ids, "{order}");
    }
}

#[store_test(mongodb, sql, workers = 2)]
async fn canary_ignores_the_backoff_of_rows() {
    let fixture = Fixture::new().await.with_sink(SINK, "");
    fixture.pause(SINK).await;
    let _sidecar = fixture.start().ready().await;
    let tomorrow = DateTime::from_millis(now_millis() + 86_400_000);
    let rows = (0..5).map(|_| event(EVENT, 1)).collect();
    let backing_off = state::retrying_fields("hook/*", tomorrow);
    fixture.insert_with(rows, backing_off).await;

    resume(&fixture, CIRCUIT).await.assert_code(0);
    assert!(fixture.pause_state(SINK).await.is_none());
    assert_eq!(fixture.received(SINK).len(), 1);
    assert_eq!(fixture.unpublished().await, 4);
}

#[store_test(mongodb, sql, workers = 2)]
async fn canary_ignores_the_backoff_of_the_sink() {
    for order in ORDERS {
        let fixture = with_order(order, "after_outage = 'hold'").await;
        let _sidecar = fixture.start().ready().await;
        fixture
            .hook
            .respond_with(|_| Reply::with_header(429, "retry-after", "3600"));
        let id = fixture.insert(numbered(EVENT, 1, doc! {})).await;
        eventually(TIMEOUT, "the row is refused", async || {
            !sent(&fixture).is_empty()
        })
        .await;
        fixture.run(&["sinks", "pause", SINK]).await;
        let circuit = fixture.pause_state(SINK).await.unwrap().circuit;

        fixture.hook.respond_with(|_| Reply::status(204));
        resume(&fixture, &circuit).await.assert_code(0);
        assert_eq!(fixture.received(SINK), [id], "{order}");
    }
}

#[store_test(mongodb, sql, workers = 2)]
async fn canary_tests_a_pause_by_the_destination() {
    for order in ["none", "commit"] {
        let fixture = with_order(order, "").await;
        let _sidecar = fixture.start().ready().await;
        fixture.hook.respond_with(|_| Reply::status(410));
        let mut ids = fixture.write(1).await;
        let pause = eventually(TIMEOUT, "the sink is paused", async || {
            fixture.pause_state(SINK).await
        })
        .await;
        ids.extend(fixture.write(10).await);

        let error = resume(&fixture, &pause.circuit).await.assert_code(1).stderr;
        assert!(error.contains("410"), "{error}");
        assert_eq!(sent(&fixture).len(), 2, "{order}");
        assert_paused(&fixture, &pause.circuit).await;

        fixture.hook.respond_with(|_| Reply::status(204));
        resume(&fixture, &pause.circuit).await.assert_code(0);
        fixture.wait_received(SINK, &ids).await;
    }
}

#[store_test(mongodb, sql, workers = 2)]
async fn excluded_row_is_no_canary() {
    for order in ORDERS {
        let options = format!("events = ['*.*.{EVENT}']\nfilter = 'payload.wanted'");
        let fixture = with_order(order, &options).await;
        fixture.pause(SINK).await;
        let _sidecar = fixture.start().ready().await;
        let excluded = |first| {
            vec![
                numbered("cancelled", first, doc! { "wanted": true }),
                numbered(EVENT, first + 1, doc! { "wanted": false }),
            ]
        };
        fixture.insert_all(excluded(1)).await;
        let wanted = numbered(EVENT, 3, doc! { "wanted": true });
        let id = fixture.insert(wanted).await;

        fixture.hook.respond_with(|_| Reply::status(500));
        let error = resume(&fixture, CIRCUIT).await.assert_code(1).stderr;
        assert!(error.contains(&id), "{order}: {error}");
        assert_eq!(sent(&fixture), [id.as_str()], "{order}");

        // Without any message to send, there is nothing to wait for.
        fixture.run(&["discard", &id, "--sink", SINK]).await;
        fixture.insert_all(excluded(4)).await;
        resume(&fixture, CIRCUIT).await.assert_code(0);
        assert_eq!(sent(&fixture).len(), 1, "{order}");
    }
}

#[store_test(mongodb, sql, workers = 2)]
async fn killed_resume_leaves_sink_paused() {
    let fixture = Fixture::new().await.with_sink(SINK, "");
    fixture.pause(SINK).await;
    stop(start_ready(&fixture, &fixture.config).await).await;
    let ids = fixture.write(10).await;

    let mut command = fixture.command(&resume_command(CIRCUIT)).spawn().unwrap();
    wait_requested(&fixture).await;
    command.kill().await.unwrap();
    assert_paused(&fixture, CIRCUIT).await;

    let _sidecar = fixture.start().ready().await;
    assert_paused(&fixture, CIRCUIT).await;
    resume(&fixture, CIRCUIT).await.assert_code(0);
    fixture.wait_published().await;
    assert_eq!(sent(&fixture).len(), ids.len());
}

#[store_test(mongodb, sqlite, workers = 2)]
async fn cancelled_resume_withdraws_its_request() {
    let fixture = Fixture::new().await.with_sink(SINK, "");
    fixture.pause(SINK).await;
    stop(start_ready(&fixture, &fixture.config).await).await;
    fixture.write(10).await;

    let mut command = fixture.command(&resume_command(CIRCUIT));
    let child = command.stderr(Stdio::piped()).spawn().unwrap();
    wait_requested(&fixture).await;
    let pid = Pid::from_raw(child.id().unwrap().cast_signed()).unwrap();
    kill_process(pid, Signal::INT).unwrap();
    let output = child.wait_with_output().await.unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{error}");
    assert!(error.contains("cancelled, so the sink stays"), "{error}");
    assert_paused(&fixture, CIRCUIT).await;

    let _sidecar = fixture.start().ready().await;
    fixture.hook.respond_with(|_| Reply::status(500));
    resume(&fixture, CIRCUIT).await.assert_code(1);
    assert_eq!(sent(&fixture).len(), 1);
}

#[store_test(mongodb, sql, workers = 2)]
async fn handler_gets_one_canary() {
    let library = Library::new().await.with_cli_timers();
    library.run(&["init", &library.outbox]).await;
    library.pause(SINK).await;
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = calls.clone();
    let builder = library.builder().consume(SINK, "*", move |_| {
        let is_first = counter.fetch_add(1, Relaxed) == 0;
        async move {
            if is_first {
                return Err("the ledger is locked".into());
            }
            Ok(())
        }
    });
    let service = builder.open().await.unwrap();
    let events = vec![Event::named(EVENT, 1); 20];
    service.commit(events).await.unwrap();

    let admin = service.admin();
    let resume = || admin.resume(SINK, CIRCUIT, ActionLimits::new().canary(true));
    let error = resume().await.unwrap_err().to_string();
    assert!(error.contains("the ledger is locked"), "{error}");
    assert_eq!(calls.load(Relaxed), 1);
    assert_paused(&library, CIRCUIT).await;

    assert!(resume().await.unwrap());
    library.wait_published().await;
    assert_eq!(calls.load(Relaxed), 21);
    service.shutdown().await;
}

#[store_test(mongodb, postgres, workers = 2)]
async fn broker_canary_needs_a_queue() {
    let library = Library::new().await.with_cli_timers().with_broker().await;
    library.run(&["init", &library.outbox]).await;
    library.pause("amqp").await;
    let service = library.open().await;
    let events = vec![Event::named(EVENT, 1); 20];
    service.commit(events).await.unwrap();

    let resume = format!("sinks resume amqp --circuit {CIRCUIT} --canary");
    let error = library.try_run(&resume).await.assert_code(1).stderr;
    for expected in ["no queue is bound", "waits for a consumer"] {
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(library.unpublished().await, 19);
    assert!(library.pause_state("amqp").await.is_some());

    let consumer = library.consumer(EVENT).await;
    let (output, written) = while_writing(&library, library.try_run(&resume)).await;
    output.assert_code(0);
    consumer.wait_for(20 + written.len(), TIMEOUT).await;
    assert_eq!(consumer.duplicates().len(), 0);
    service.shutdown().await;
}

#[store_test(mongodb, nightly, workers = 2)]
async fn canary_fails_while_broker_is_down() {
    let rabbit = exclusive_rabbit().await;
    let library = Library::new().await.with_broker_at(&rabbit.uri()).await;
    library.run(&["init", &library.outbox]).await;
    library.pause("amqp").await;
    let service = library.open().await;
    rabbit.kill().await;
    let id = library.write(1).await.remove(0);

    let resume = format!("sinks resume amqp --circuit {CIRCUIT} --canary");
    let error = library.try_run(&resume).await.assert_code(1).stderr;
    for expected in [&id, "stays in the backlog", "not connected"] {
        assert!(error.contains(expected), "{error}");
    }
    assert!(library.pause_state("amqp").await.is_some());
    service.shutdown().await;
}

#[store_test(mongodb, sqlite, workers = 2)]
async fn unrenderable_canary_fails() {
    // A sink with commit order dead-letters such rows even while it is paused.
    for order in ["none", "key", "audit"] {
        let fixture = with_order(order, "filter = 'payload.missing'").await;
        fixture.pause(SINK).await;
        let _sidecar = fixture.start().ready().await;
        let rows = (1..=3).map(|seq| numbered(EVENT, seq, doc! {}));
        fixture.insert_all(rows.collect()).await;

        let error = resume(&fixture, CIRCUIT).await.assert_code(1).stderr;
        for expected in ["missing", "stays in the backlog"] {
            assert!(error.contains(expected), "{order}: {error}");
        }
        assert_paused(&fixture, CIRCUIT).await;
    }
}

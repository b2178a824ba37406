//! Replaying and discarding dead letters with the CLI.

use bson::doc;
use test_support::{CliOutput, Fixture, features::seeded::due, state, store_test, with};
use toa_outbox::{Event, SinkOptions};

use crate::common::{Behavior, Library, MockSink};

#[store_test(mongodb, sql, core, workers = 2)]
async fn concurrent_replays_send_each_dead_letter_once() {
    let library = Library::new().await.with_cli_timers();
    let mock = MockSink::new(Behavior::Reject);
    let service = library.service(&[("till", &mock)]).await;
    library.write(510).await;
    library.wait_for_failed(0, 510).await;
    assert_eq!(library.sink_status("till").await["dead"], 510);
    let ids = library.list_ids("--state dead").await;
    assert_eq!(ids.len(), 510);
    let output = library.run("list --state dead").await;
    assert_eq!(output.stdout.lines().count(), 100);

    let discarded = &ids[..10];
    let output = library.run(&format!("discard {}", discarded.join(" ")));
    output.await.line("discarded 10 rows");
    let output = library.try_run("replay --state dead --limit 0");
    let output = output.await.assert_code(2);
    for text in ["500 rows requires approval", "--approval"] {
        assert!(output.stderr.contains(text), "{output:?}");
    }
    assert_eq!(library.list("--state dead").await.len(), 500);

    mock.set(Behavior::Accept);
    let replay = || library.run("replay --state dead --limit 0 --approval OPS-17 --json");
    let (first, second) = tokio::join!(replay(), replay());
    let count = |output: CliOutput| output.json().iter().find_map(|line| line["rows"].as_u64());
    assert_eq!(count(first).unwrap() + count(second).unwrap(), 500);
    library.wait_for_failed(0, 0).await;
    let delivered = mock.delivered();
    assert_eq!((delivered.len(), mock.replays()), (500, 500));
    assert!(delivered.values().all(|&count| count == 1));
    assert!(discarded.iter().all(|id| !delivered.contains_key(id)));
    let output = library.try_run(&["discard", &ids[0]]).await.assert_code(1);
    assert!(
        output.stderr.contains("it is not a dead letter"),
        "{output:?}"
    );
    service.shutdown().await;
}

#[store_test(mongodb, sql, core, workers = 2)]
async fn replay_after_retention_targets_only_its_sink() {
    let library = Library::new().await.with_cli_timers();
    let (bad, good) = (MockSink::new(Behavior::Reject), MockSink::default());
    let service = library.service(&[("bad", &bad), ("good", &good)]).await;
    library.insert_all(vec![due("a", 0), due("b", 0)]).await;
    library.wait_published().await;
    library.expire_rows().await;
    let output = library.run("show a").await;
    assert!(
        output.line("  dead-lettered  ").contains("no such account"),
        "{output:?}"
    );
    for text in ["\"material\": \"clay\"", "bad/placed: dead"] {
        assert!(output.stdout.contains(text), "{output:?}");
    }

    let dry_run = library.run("replay a --dry-run").await;
    dry_run.line("would replay 1 row (1 delivery");
    // The canary is rejected, so the other dead letter is not replayed.
    let canary = "replay --sink bad --canary";
    let output = library.try_run(canary).await.assert_code(1);
    assert!(
        output.stderr.contains("was dead-lettered again"),
        "{output:?}"
    );
    assert_eq!(library.list("--state dead").await.len(), 2);
    bad.set(Behavior::Accept);
    library.run(canary).await.line("replayed 2 rows");
    library.wait_for_failed(0, 0).await;
    assert_eq!((bad.delivered().len(), bad.replays()), (2, 2));
    assert_eq!(good.replays(), 0);
    assert!(good.delivered().values().all(|&count| count == 1));
    service.shutdown().await;
}

/// `start_now` skips existing rows, but a replayed dead letter names the sink and must reach it.
#[store_test(mongodb, sql, core, workers = 2)]
async fn replay_reaches_reregistered_start_now_sink() {
    let library = Library::new().await.with_cli_timers();
    let mock = MockSink::new(Behavior::Reject);
    let open = async || {
        let (builder, options) = (library.builder(), SinkOptions::commit_order().start_now());
        let builder = builder.sink_with("till", &["*"], mock.clone(), options);
        builder.open().await.unwrap()
    };
    let service = open().await;
    let event = || Event::named("placed", doc! {});
    service
        .commit(vec![event(), event(), event()])
        .await
        .unwrap();
    library.wait_for_failed(0, 3).await;
    service.shutdown().await;
    library.run("sinks remove till --force").await;
    mock.set(Behavior::Accept);
    let service = open().await;
    library.run("replay --state dead").await;
    library.wait_for_failed(0, 0).await;
    library.wait_published().await;
    assert_eq!(mock.delivered().len(), 3);
    service.shutdown().await;
}

/// An operator has reset `published` by hand, so the row is outstanding on every other route.
#[store_test(mongodb, core)]
async fn dead_letter_commands_do_not_complete_a_reset_row() {
    let fixture = Fixture::new().await;
    for route in ["amqp/*", "till/*"] {
        fixture.register(route).await;
    }
    let dead = with(due("reset", 1), state::dead_fields(["till/*"]));
    let reset = with(dead, doc! { "published": false });
    fixture.insert(reset.clone()).await;

    for command in ["discard", "replay"] {
        fixture.try_run(&[command, "reset"]).await.assert_code(1);
        assert_eq!(fixture.row("reset").await, reset, "{command}");
    }
}

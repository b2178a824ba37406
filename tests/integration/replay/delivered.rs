//! `replay` of delivered and outstanding rows.

use bson::doc;
use test_support::{
    Fixture, Reply, TIMEOUT, eventually,
    features::seeded::{due, outstanding_for, published, rows_in_every_state},
    row, state, store_test,
};
use toa_outbox::{RetryPolicy, SinkOptions};

use crate::common::{Behavior, Collector, Library, MockSink};

#[store_test(mongodb, sql, core, every_store)]
async fn commands_inspect_and_replay_rows_in_every_state() {
    let (fixture, _sidecar) = rows_in_every_state().await;
    for (filter, id) in [
        ("--state backlog", "row-retrying"),
        ("--state scheduled", "row-scheduled"),
        ("--state dead --sink hook --since 1h", "row-dead"),
        ("--state delivered --sink hook", "row-delivered"),
        ("--state skipped --reason discarded", "row-skipped"),
        ("--state all --key pot-7", "row-delivered"),
        ("--state all --event paid", "row-delivered"),
    ] {
        fixture.wait_listed_ids(filter, &[id]).await;
    }
    let newest = fixture.run("list --json --state delivered --newest --limit 1");
    let newest = newest.await.json();
    assert_eq!(
        Vec::from_iter(newest.iter().map(|it| &it["id"])),
        ["row-delivered"]
    );
    for filter in [
        "--state unreadable",
        "--state dead --until 1h",
        "--state all --key x'y",
    ] {
        assert_eq!(fixture.list_ids(filter).await, [""; 0], "{filter}");
    }
    assert_eq!(fixture.list("--state all").await.len(), 5);

    for state in ["delivered", "dead", "skipped", "scheduled"] {
        let row = &fixture
            .run(&format!("show row-{state} --json"))
            .await
            .json()[0];
        assert_eq!(row["messages"][0]["delivery"]["state"], state, "{row}");
    }
    let status = &fixture.run("status --json").await.json()[0];
    assert!(status["due"] == 1 && status["scheduled"] == 1, "{status}");
    let status = fixture.run("status").await.stdout;
    assert!(status.contains("422") && status.contains("500"), "{status}");

    let replay = async |state| {
        fixture
            .run(&["replay", "--sink", "hook", "--state", state])
            .await
    };
    // Once the receiver recovers, the retrying row may become a delivered one at any time.
    replay("delivered").await;
    fixture.hook.respond_with(|_| Reply::status(204));
    for state in ["dead", "skipped", "retrying"] {
        replay(state).await;
    }
    fixture.wait_listed("--state backlog", 0).await;
    let mut received = fixture.received("hook");
    received.sort();
    let expected = "row-dead row-delivered row-delivered row-retrying row-skipped";
    assert_eq!(received.join(" "), expected);
    let check = fixture.run("check").await.stdout;
    assert!(
        fixture.store.is_mongo() || !check.contains("MongoDB"),
        "{check}"
    );
}

#[store_test(mongodb, sql, core, workers = 2)]
async fn replay_resends_a_row_that_is_outstanding_for_another_sink() {
    let library = Library::new().await.with_cli_timers();
    let (good, till) = (MockSink::default(), MockSink::new(Behavior::Fail));
    let service = library.service(&[("good", &good), ("till", &till)]).await;
    // Wait for lanes, so that `replay` finds a running relay.
    service.run_once().await.unwrap();
    let id = library.write(1).await.remove(0);
    library.wait_for_failed(1, 0).await;
    library.wait_outstanding(1, &["till/*"]).await;
    let outstanding = async || library.list("").await[0]["backlog"].clone();
    let before = outstanding().await;

    for (args, messages) in [(&*format!("{id} --json"), 2), ("--state delivered", 3)] {
        let output = library.run(&format!("replay --sink good {args}")).await;
        assert_eq!(output.stderr, "", "a relay is running");
        eventually(TIMEOUT, "the row is resent", async || {
            good.delivered()[&id] == messages
        })
        .await;
        library.wait_outstanding(1, &["till/*"]).await;
        assert_eq!(outstanding().await, before);
    }

    // A bare id retries the unfinished delivery and does not resend the delivered one.
    till.set(Behavior::Accept);
    let output = library.run(&["replay", &id]).await;
    output.line("cleared any backoff of 1 row (1 delivery");
    library.wait_published().await;
    assert_eq!((till.delivered().len(), good.delivered()[&id]), (1, 3));
    service.shutdown().await;
}

#[store_test(mongodb, sql, core)]
async fn replay_reports_unchanged_ids_and_missing_relays() {
    let fixture = Fixture::new().await;
    fixture.register("amqp/*").await;
    let partial = outstanding_for(due("partial", 1), "amqp/*");
    let rows = vec![published(due("done", 1)), due("scheduled", -3600), partial];
    fixture.insert_all(rows).await;

    for id in ["scheduled", "partial"] {
        let before = fixture.row(id).await;
        let output = fixture.try_run(&["replay", id]).await.assert_code(1);
        output.line("unchanged: already in the backlog");
        assert_eq!(fixture.row(id).await, before);
    }
    let output = fixture.try_run("replay done missing").await.assert_code(1);
    output.line("replayed 1 row");
    for warning in ["missing: no such row", "no relay is running for sink amqp"] {
        assert!(output.stderr.contains(warning), "{output:?}");
    }
    let done = fixture.row("done").await;
    assert_eq!(
        state::outstanding(&done),
        state::Outstanding::only(["amqp/*"])
    );
    assert!(state::published_at(&done).is_none(), "{done}");
}

#[store_test(mongodb, sql, core)]
async fn replayed_row_lags_only_since_the_replay() {
    let fixture = Fixture::new().await;
    fixture.insert(published(due("old", 36_000))).await;
    fixture.register("amqp/*").await;
    fixture.replay("old", "amqp/*").await;
    let lines = fixture.run("status --json").await.json();
    let sink = lines
        .iter()
        .find(|line| line["sink"] == "amqp" && line["backlog"] == 1)
        .unwrap();
    let seconds = sink["oldest"]["seconds"].as_i64().unwrap();
    assert!((0..3600).contains(&seconds), "{sink}");
}

#[store_test(mongodb, core)]
async fn audit_replay_sends_full_event() {
    let (library, sink) = (Library::new().await, Collector::default());
    let options = SinkOptions::audit().retry(RetryPolicy::backoff());
    let builder = library.builder();
    let builder = builder.sink_with("audit", &["*.created"], sink.clone(), options);
    let service = builder.open().await.unwrap();
    let id = library.insert(row(doc! { "material": "clay" })).await;
    library.wait_published().await;
    library.replay(&id, "audit/created").await;
    let [first, second] = eventually(TIMEOUT, "the row is replayed", async || {
        <[_; 2]>::try_from(sink.messages()).ok()
    })
    .await;
    assert!(!first.is_replay() && second.is_replay());
    assert_eq!(str::from_utf8(second.body()), str::from_utf8(first.body()));
    service.shutdown().await;
}

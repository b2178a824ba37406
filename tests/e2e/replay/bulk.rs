//! Replaying and discarding many rows.

use std::collections::BTreeSet;

use bson::{DateTime, Document, doc};
use test_support::{
    CliOutput, EVENT, Fixture, TIMEOUT, event, now_millis, state, store_test, with,
};
use tokio::time::timeout;

/// Inserts dead letters that each have their own time, and returns their ids.
async fn insert_dead(fixture: &Fixture, route: &str, count: i64) -> Vec<String> {
    let start = now_millis() - count;
    let rows = (0..count).map(|number| {
        let dead = state::dead_fields_at([route], DateTime::from_millis(start + number));
        with(event(EVENT, Document::new()), dead)
    });
    fixture.insert_all(rows.collect()).await
}

#[store_test(mongodb, sql, core)]
async fn commands_cover_every_match_or_say_how_to() {
    let fixture = Fixture::new().await;
    fixture.register("till/*").await;
    insert_dead(&fixture, "till/*", 154).await;

    let refused = fixture.try_run("replay --sink till").await.assert_code(2);
    for text in ["154 rows requires approval", "--approval"] {
        assert!(refused.stderr.contains(text), "{refused:?}");
    }
    // On SQL, a row's size is that of its payload, here two bytes.
    let none_fits = fixture.run("replay --sink till --max-bytes 1").await;
    assert!(none_fits.stderr.contains("stopped at"), "{none_fits:?}");
    fixture.pause("till").await;
    let canary = "replay --sink till --canary --approval OPS-17";
    fixture
        .assert_fails(canary, "cannot deliver a canary")
        .await;
    assert_eq!(fixture.dead().await.len(), 154);

    let discarded = fixture.run("discard --sink till").await;
    discarded.line("discarded 154 rows");
    let replayed = fixture
        .run("replay --state skipped --approval Jürgen")
        .await;
    replayed.line("replayed 154 rows");
    assert_eq!(fixture.count_outstanding(&["till/*"]).await, 154);
}

#[store_test(mongodb)]
async fn rows_are_changed_in_batches() {
    let fixture = Fixture::new().await;
    fixture.register("till/*").await;
    insert_dead(&fixture, "till/*", 1500).await;
    let database = fixture.mongo();
    // By default, the profiler keeps only the last megabyte.
    let profile = database.create_collection("system.profile");
    profile.capped(true).size(256 << 20).await.unwrap();
    database.run_command(doc! { "profile": 2 }).await.unwrap();

    for command in [
        "discard --sink till --limit 0",
        "replay --state skipped --limit 0 --approval OPS-17",
        "discard --state backlog --limit 0",
    ] {
        fixture.run(command).await.line("ed 1500 rows");
    }

    let filter = doc! { "ns": fixture.collection().namespace().to_string() };
    let profile = database.collection::<Document>("system.profile");
    let requests = profile.count_documents(filter).await.unwrap();
    assert!((6..100).contains(&requests), "{requests}");
}

/// Two commands compete for the dead letters, while the relay delivers those that are replayed.
#[store_test(mongodb, sql, every_store)]
async fn concurrent_replay_and_discard_count_what_each_changed() {
    let fixture = Fixture::new().await.with_broker().await;
    let consumer = fixture.consumer(EVENT).await;
    let _sidecar = fixture.start().ready().await;
    let ids = insert_dead(&fixture, "amqp/*", 2500).await;

    let count = async |command: &str| {
        let summary = fixture.run(command).await.json().pop().unwrap();
        assert_eq!(summary["remaining"], 0, "{summary}");
        summary["rows"].as_u64().unwrap() as usize
    };
    let (replayed, discarded, written) = tokio::join!(
        count("replay --sink amqp --approval OPS-17 --json"),
        count("discard --sink amqp --newest --json"),
        fixture.write(50),
    );
    assert_eq!(replayed + discarded, ids.len());

    consumer.wait_for(replayed + written.len(), TIMEOUT).await;
    fixture.wait_published().await;
    let skipped: BTreeSet<_> = fixture
        .list_ids("--state skipped")
        .await
        .into_iter()
        .collect();
    assert_eq!(skipped.len(), discarded);
    assert_eq!(consumer.distinct(), replayed + written.len());
}

#[store_test(mongodb, sqlite, nightly)]
async fn one_command_discards_more_than_100_000_rows() {
    let fixture = Fixture::new().await;
    for _ in 0..11 {
        insert_dead(&fixture, "till/*", 10_000).await;
    }

    // A debug build needs a minute of CPU time, which it shares with the other tests.
    let discard = fixture.command("discard --state dead --limit 0").output();
    let output = timeout(20 * TIMEOUT, discard).await.expect("an exit");
    let discarded = CliOutput::from(output.unwrap()).assert_code(0);
    discarded.line("discarded 110000 rows");
    assert!(fixture.list("--state dead").await.is_empty());
}

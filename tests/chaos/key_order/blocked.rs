//! Keys that are blocked by a failing row, and rows that bypass the order.

use bson::{Bson, DateTime, Document, doc};
use test_support::{
    EVENT, ReplicaSet, Reply, Store, TIMEOUT, event, eventually, id, store_test, with,
};

use crate::key_order::{
    oracle::{self, Repeats},
    outbox::{Config, DUE_INDEX, KEYED, KeyedOutbox, named, row, rows, unnumbered},
};

/// Retries a failed row only after a minute.
const SLOW_RETRY: Config<'static> = Config {
    sink: "retry = 'webhook'",
    ..KEYED
};

/// Returns the value of `counter` in each profiled operation that `is_selected` by its command.
fn examined(
    entries: &[Document],
    counter: &str,
    is_selected: impl Fn(&Document) -> bool,
) -> Vec<i64> {
    let selected = entries.iter().filter(|entry| {
        // A `getMore` belongs to the query that opened its cursor.
        let command = entry.get_document("originatingCommand");
        let command = command.or_else(|_| entry.get_document("command"));
        command.is_ok_and(&is_selected)
    });
    let count = |entry: &Document| match entry.get(counter) {
        Some(Bson::Int32(count)) => i64::from(*count),
        Some(Bson::Int64(count)) => *count,
        _ => panic!("no {counter} in {entry}"),
    };
    selected.map(count).collect()
}

fn uses(command: &Document, index: &str) -> bool {
    command.get_str("hint").is_ok_and(|hint| hint == index)
}

#[store_test(mongodb, nightly)]
async fn stuck_key_blocks_no_other_and_is_not_polled() {
    const STUCK: i64 = 20_000;

    let mongo = ReplicaSet::start(1).await;
    let outbox = KeyedOutbox::on_mongo(&mongo).await;
    let stuck: Vec<Document> = (1..=STUCK).map(|seq| row("stuck", seq)).collect();
    outbox.respond(&stuck[0], 500);
    outbox.commit(&stuck).await;
    let _sidecar = outbox.relay(SLOW_RETRY).await;
    outbox.wait_attempts(&stuck[0], 1).await;

    // Enough keys to share the stuck key's lane.
    let others = (0..300).flat_map(|key| rows::<2>(&format!("other-{key}")));
    let others: Vec<Document> = others.collect();
    outbox.commit(&others).await;
    let published = doc! { "published": true };
    outbox
        .wait_count(published, "state > 1", others.len() as u64)
        .await;
    let status = outbox.wait_for_status("key \"stuck\" in ").await;
    assert!(status.contains(&id(&stuck[0])), "{status}");
    outbox.wait_routed().await;

    // A period that includes a retry of the failing row is not idle, so another one is profiled.
    let entries = eventually(TIMEOUT * 2, "polls examine no documents", async || {
        // Two recovery periods.
        let entries = outbox.profile(24).await;
        for index in [DUE_INDEX, "toa_outbox_deliveries"] {
            let is_poll = |command: &Document| command.contains_key("find") && uses(command, index);
            let documents = examined(&entries, "docsExamined", is_poll);
            if documents.is_empty() || documents.iter().any(|&count| count > 0) {
                return Err(format!("polls on {index} examined {documents:?}"));
            }
        }
        Ok(entries)
    })
    .await;
    for counter in ["docsExamined", "keysExamined"] {
        let scans = examined(&entries, counter, |command| {
            uses(command, "toa_outbox_keys")
        });
        let total: i64 = scans.iter().sum();
        assert!(!scans.is_empty(), "no recovery scan was profiled");
        assert!(total < STUCK / 10, "{counter} of recovery scans: {scans:?}");
    }

    let mut commits = outbox.commits().await;
    commits.retain(|commit| commit.key != "stuck");
    let violations = oracle::check(&commits, &outbox.accepted(), Repeats::Latest);
    assert_eq!(violations, []);
}

#[store_test(mongodb, nightly)]
async fn unreadable_head_is_reported_in_bounded_text() {
    let outbox = KeyedOutbox::new().await;
    let long = "x".repeat(100_000);
    // As the oldest row, it also appears in the table of sinks.
    let fields = doc! { "_id": { "invalid": &long }, "pending": 1_i64 };
    let head = with(row("a", 1), fields);
    let collection = outbox.collection();
    let insert = collection.insert_many([head, row("a", 2)]);
    insert.bypass_document_validation(true).await.unwrap();
    let _sidecar = outbox.relay(KEYED).await;

    let status = outbox.wait_for_status("key \"a\" in ").await;
    assert!(status.len() < long.len(), "{} bytes", status.len());
}

#[store_test(mongodb, sql, nightly)]
async fn readiness_does_not_reveal_blocked_keys() {
    let outbox = KeyedOutbox::new().await;
    let failing = rows::<1>("anna@example.com");
    outbox.respond(&failing[0], 500);
    outbox.commit(&failing).await;
    let settings = "listen = '127.0.0.1:0'";
    let sidecar = outbox
        .relay(Config {
            settings,
            ..SLOW_RETRY
        })
        .await;

    let body = eventually(TIMEOUT, "/readyz reports a blocked key", async || {
        let (_, body) = sidecar.get("/readyz").await;
        body.contains("blocked").then_some(body)
    })
    .await;
    assert!(!body.contains("anna"), "{body}");
}

#[store_test(mongodb, sql, nightly)]
async fn dead_letter_unblocks_key_and_its_replay_bypasses_order() {
    let outbox = KeyedOutbox::new().await;
    let backlog = rows::<4>("a");
    let [rejected, second, failing, last] = &backlog;
    outbox.respond(rejected, 400);
    outbox.respond(failing, 500);
    outbox.commit(&backlog).await;
    let _sidecar = outbox.relay(KEYED).await;
    outbox.wait_accepted(second).await;
    outbox.wait_attempts(failing, 1).await;

    // The replay is sent although the key is blocked.
    outbox.respond(rejected, 500);
    let attempts = outbox.attempts(rejected);
    outbox
        .run(&["replay", &id(rejected), "--sink", "hook"])
        .await;
    outbox.wait_attempts(rejected, attempts + 1).await;
    assert_eq!(outbox.attempts(last), 0);

    // The key continues although the replay keeps failing.
    outbox.respond(failing, 204);
    outbox.wait_accepted(last).await;
    outbox.respond(rejected, 204);
    outbox.wait_published().await;
    let mut accepted = outbox.accepted();
    accepted.dedup();
    assert_eq!(accepted, [second, failing, last, rejected].map(id));
}

#[store_test(mongodb, sql, nightly)]
async fn discarding_the_failing_row_unblocks_key() {
    let outbox = KeyedOutbox::new().await;
    let backlog = rows::<3>("a");
    let [failing, second, third] = &backlog;
    outbox.respond(failing, 500);
    outbox.commit(&backlog).await;
    let _sidecar = outbox.relay(SLOW_RETRY).await;
    // Once the other rows are parked, only the recovery scan can find them.
    outbox.wait_routed().await;

    outbox
        .run(&["discard", &id(failing), "--sink", "hook"])
        .await;
    outbox.wait_accepted(third).await;
    let mut accepted = outbox.accepted();
    accepted.dedup();
    assert_eq!(accepted, [second, third].map(id));
}

#[store_test(mongodb, sql, nightly)]
async fn only_keyed_rows_without_sequence_number_degrade_the_sink() {
    const DEGRADED: &str = "no sequence number";

    let outbox = KeyedOutbox::new().await;
    let _sidecar = outbox.relay(KEYED).await;
    let past = DateTime::from_millis(DateTime::now().timestamp_millis() - 1000);
    let scheduled = with(named("a"), doc! { "notBefore": past });
    outbox.commit(&[scheduled, event(EVENT, doc! {})]).await;
    outbox.wait_published().await;

    // A later issue shows that `status` has caught up with those rows.
    let failing = rows::<2>("b");
    outbox.respond(&failing[0], 500);
    outbox.commit(&failing).await;
    let status = outbox.wait_for_status("key \"b\" in ").await;
    assert!(!status.contains(DEGRADED), "{status}");
    outbox.respond(&failing[0], 204);
    outbox.wait_published().await;

    let row = named("a");
    if let Store::Sql(database) = &outbox.store {
        // The trigger numbers every keyed row that is not scheduled.
        let later = doc! { "notBefore": DateTime::now().saturating_add_duration(TIMEOUT * 10) };
        outbox.insert(with(row.clone(), later)).await;
        let unschedule = format!("UPDATE {} SET not_before = NULL", outbox.outbox);
        database
            .execute(&format!("{unschedule} WHERE state = 0"))
            .await;
    } else {
        outbox.insert(row.clone()).await;
    }
    outbox.wait_accepted(&row).await;
    outbox.wait_for_status(DEGRADED).await;
}

#[store_test(mongodb, sql, nightly)]
async fn scheduled_row_bypasses_a_blocked_key_only_once_due() {
    let scheduled = |delay_ms: i64| {
        let due = DateTime::now().timestamp_millis() + delay_ms;
        let schedule = doc! { "pending": due, "notBefore": DateTime::from_millis(due) };
        with(unnumbered("a"), schedule)
    };
    let outbox = KeyedOutbox::new().await;
    let blocked = rows::<2>("a");
    outbox.respond(&blocked[0], 500);
    outbox.commit(&blocked).await;
    let _sidecar = outbox.relay(SLOW_RETRY).await;
    outbox.wait_attempts(&blocked[0], 1).await;

    let (later, soon) = (scheduled(3_600_000), scheduled(2000));
    outbox.commit(&[later, soon.clone()]).await;

    outbox.wait_accepted(&soon).await;
    assert!(DateTime::now() >= *soon.get_datetime("notBefore").unwrap());
    assert!(outbox.accepted().iter().all(|row| *row == id(&soon)));
}

#[store_test(mongodb, sql, nightly)]
async fn large_row_behind_a_slow_one_delays_no_other_key() {
    let outbox = KeyedOutbox::new().await;
    let [slow, mut large] = rows("slow");
    let event = large.get_document_mut("event").unwrap();
    let field = if outbox.store.is_mongo() {
        "input"
    } else {
        "payload"
    };
    event.insert(field, "x".repeat(9 << 20));
    let slow_id = id(&slow);
    outbox.hook.respond_with(move |request| {
        if request.header("toa-row") == slow_id {
            Reply::Hang
        } else {
            Reply::status(204)
        }
    });
    outbox.commit(&[slow.clone(), large]).await;
    let sink = "timeout = '10m'";
    let _sidecar = outbox.relay(Config { sink, ..KEYED }).await;
    outbox.wait_attempts(&slow, 1).await;

    let other = rows::<1>("other");
    outbox.commit(&other).await;
    outbox.wait_accepted(&other[0]).await;
}

#[store_test(mongodb, nightly)]
async fn rows_with_an_array_key_delay_no_valid_key() {
    let outbox = KeyedOutbox::new().await;
    let invalid = (1..=100).map(|seq| with(row("a", seq), doc! { "key": ["a"] }));
    let valid = [row("a", 101), row("b", 1)];
    let collection = outbox.collection();
    let insert = collection.insert_many(invalid.chain(valid.clone()));
    insert.bypass_document_validation(true).await.unwrap();
    let _sidecar = outbox.relay(KEYED).await;
    for row in &valid {
        outbox.wait_accepted(row).await;
    }
}

//! Keys that are blocked by a failing row, and rows that bypass the order.

use bson::{Bson, DateTime, Document, doc};
use test_support::{ReplicaSet, Reply, TIMEOUT, eventually, id, state::DELIVERIES};

use crate::key_order::{
    fixture::{Config, DUE_INDEX, Fixture, KEYED, row, rows, with},
    oracle::{self, Repeats},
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

#[tokio::test]
async fn stuck_key_blocks_no_other_and_is_not_polled() {
    const STUCK: i64 = 20_000;

    let mongo = ReplicaSet::start(1).await;
    let fixture = Fixture::new(&mongo).await;
    let stuck: Vec<Document> = (1..=STUCK).map(|seq| row("stuck", seq)).collect();
    fixture.respond(&stuck[0], 500);
    fixture.insert(&stuck).await;
    let _sidecar = fixture.start(SLOW_RETRY).await;
    fixture.wait_attempts(&stuck[0], 1).await;

    // Enough keys to share the stuck key's lane.
    let others = (0..300).flat_map(|key| rows::<2>(&format!("other-{key}")));
    let others: Vec<Document> = others.collect();
    fixture.insert(&others).await;
    let published = doc! { "published": true };
    fixture.wait_count(published, others.len() as u64).await;
    let status = fixture.wait_for_status("key \"stuck\" in ").await;
    assert!(status.contains(&id(&stuck[0])), "{status}");
    let unrouted = doc! { "published": false, DELIVERIES: null };
    fixture.wait_count(unrouted, 0).await;

    // A period that includes a retry of the failing row is not idle, so another one is profiled.
    let entries = eventually(TIMEOUT * 2, "polls examine no documents", async || {
        // Two recovery periods.
        let entries = fixture.profile(24).await;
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

    let mut commits = fixture.commits().await;
    commits.retain(|commit| commit.key != "stuck");
    let violations = oracle::check(&commits, &fixture.accepted(), Repeats::Latest);
    assert_eq!(violations, []);
}

#[tokio::test]
async fn readiness_does_not_reveal_blocked_keys() {
    let fixture = Fixture::shared().await;
    let failing = rows::<1>("anna@example.com");
    fixture.respond(&failing[0], 500);
    fixture.insert(&failing).await;
    let settings = "listen = '127.0.0.1:0'";
    let sidecar = fixture
        .start(Config {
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

#[tokio::test]
async fn dead_letter_unblocks_key_and_its_replay_bypasses_order() {
    let fixture = Fixture::shared().await;
    let backlog = rows::<4>("a");
    let [rejected, second, failing, last] = &backlog;
    fixture.respond(rejected, 400);
    fixture.respond(failing, 500);
    fixture.insert(&backlog).await;
    let _sidecar = fixture.start(KEYED).await;
    fixture.wait_accepted(second).await;
    fixture.wait_attempts(failing, 1).await;

    // The replay is sent although the key is blocked.
    fixture.respond(rejected, 500);
    let attempts = fixture.attempts(rejected);
    let replay = ["replay", &id(rejected), "--sink", "hook"];
    println!("{}", fixture.cli(&replay).await);
    fixture.wait_attempts(rejected, attempts + 1).await;
    assert_eq!(fixture.attempts(last), 0);

    // The key continues although the replay keeps failing.
    fixture.respond(failing, 204);
    fixture.wait_accepted(last).await;
    fixture.respond(rejected, 204);
    fixture.wait_published().await;
    let mut accepted = fixture.accepted();
    accepted.dedup();
    assert_eq!(accepted, [second, failing, last, rejected].map(id));
}

#[tokio::test]
async fn discarding_the_failing_row_unblocks_key() {
    let fixture = Fixture::shared().await;
    let backlog = rows::<3>("a");
    let [failing, second, third] = &backlog;
    fixture.respond(failing, 500);
    fixture.insert(&backlog).await;
    let _sidecar = fixture.start(SLOW_RETRY).await;
    // Once the other rows are parked, only the recovery scan can find them.
    fixture.wait_count(doc! { DELIVERIES: null }, 0).await;

    let discard = ["discard", &id(failing), "--sink", "hook"];
    println!("{}", fixture.cli(&discard).await);
    fixture.wait_accepted(third).await;
    let mut accepted = fixture.accepted();
    accepted.dedup();
    assert_eq!(accepted, [second, third].map(id));
}

#[tokio::test]
async fn only_keyed_rows_without_sequence_number_degrade_the_sink() {
    const DEGRADED: &str = "no sequence number";

    let named = |key: Bson| {
        let event = doc! { "name": "placed", "payload": {}, "key": key };
        with(test_support::row(doc! {}), doc! { "event": event })
    };
    let fixture = Fixture::shared().await;
    let _sidecar = fixture.start(KEYED).await;
    let past = DateTime::from_millis(DateTime::now().timestamp_millis() - 1000);
    let scheduled = with(named("a".into()), doc! { "notBefore": past });
    fixture.insert(&[scheduled, named(Bson::Null)]).await;
    fixture.wait_published().await;

    // A later issue shows that `status` has caught up with those rows.
    let failing = rows::<2>("b");
    fixture.respond(&failing[0], 500);
    fixture.insert(&failing).await;
    let status = fixture.wait_for_status("key \"b\" in ").await;
    assert!(!status.contains(DEGRADED), "{status}");
    fixture.respond(&failing[0], 204);
    fixture.wait_published().await;

    let unnumbered = [named("a".into())];
    fixture.insert(&unnumbered).await;
    fixture.wait_accepted(&unnumbered[0]).await;
    fixture.wait_for_status(DEGRADED).await;
}

#[tokio::test]
async fn scheduled_row_bypasses_a_blocked_key_only_once_due() {
    let scheduled = |delay_ms: i64| {
        let due = DateTime::now().timestamp_millis() + delay_ms;
        let schedule = doc! { "pending": due, "notBefore": DateTime::from_millis(due) };
        with(test_support::row(doc! { "_id": "a" }), schedule)
    };
    let fixture = Fixture::shared().await;
    let blocked = rows::<2>("a");
    fixture.respond(&blocked[0], 500);
    fixture.insert(&blocked).await;
    let _sidecar = fixture.start(SLOW_RETRY).await;
    fixture.wait_attempts(&blocked[0], 1).await;

    let (later, soon) = (scheduled(3_600_000), scheduled(2000));
    fixture.insert(&[later, soon.clone()]).await;

    fixture.wait_accepted(&soon).await;
    assert!(DateTime::now() >= *soon.get_datetime("notBefore").unwrap());
    assert!(fixture.accepted().iter().all(|row| *row == id(&soon)));
}

#[tokio::test]
async fn large_row_behind_a_slow_one_delays_no_other_key() {
    let fixture = Fixture::shared().await;
    let [slow, mut large] = rows("slow");
    let event = large.get_document_mut("event").unwrap();
    event.insert("input", "x".repeat(9 << 20));
    let slow_id = id(&slow);
    fixture.webhook.respond_with(move |request| {
        if request.header("toa-row") == slow_id {
            Reply::Hang
        } else {
            Reply::status(204)
        }
    });
    fixture.insert(&[slow.clone(), large]).await;
    let sink = "timeout = '10m'";
    let _sidecar = fixture.start(Config { sink, ..KEYED }).await;
    fixture.wait_attempts(&slow, 1).await;

    let other = rows::<1>("other");
    fixture.insert(&other).await;
    fixture.wait_accepted(&other[0]).await;
}

#[tokio::test]
async fn rows_with_an_array_key_delay_no_valid_key() {
    let fixture = Fixture::shared().await;
    let invalid = (1..=100).map(|seq| with(row("a", seq), doc! { "key": ["a"] }));
    let valid = [row("a", 101), row("b", 1)];
    fixture
        .insert(&Vec::from_iter(invalid.chain(valid.clone())))
        .await;
    let _sidecar = fixture.start(KEYED).await;
    for row in &valid {
        fixture.wait_accepted(row).await;
    }
}

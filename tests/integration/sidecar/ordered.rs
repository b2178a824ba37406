//! Sinks with `order = "commit"` or `order = "audit"`.

use std::{fs, time::Duration};

use bson::{Document, doc};
use futures::future::join_all;
use mongodb::Collection;
use serde_json::Value;
use test_support::{
    CommitLog, ReplicaSet, Reply, Sidecar, TIMEOUT, eventually, rewinds, servers, state,
};
use tokio::time::{Instant, sleep};

use crate::sidecar::{
    fixture::{Fixture, row},
    integrity::with_digest,
    webhook::WebhookFixture,
};

/// Logged when an instance starts delivering to an ordered sink.
const OWNER_LOG: &str = "acquired the cursor of an ordered sink";

/// Runs 16 concurrent writers that hold each transaction open for a random time.
async fn write_concurrently(fixture: &Fixture, per_writer: usize) {
    let writers = (0..16).map(|writer| async move {
        let rows: Collection<Document> = fixture.database.collection(fixture.rows().name());
        for _ in 0..per_writer {
            let mut session = fixture.database.client().start_session().await.unwrap();
            session.start_transaction().await.unwrap();
            let (_, row) = row(doc! { "writer": writer });
            rows.insert_one(row).session(&mut session).await.unwrap();
            // The delay makes transactions commit in a different order than they started.
            let delay = Duration::from_millis(rand::random_range(0..100));
            tokio::time::sleep(delay).await;
            session.commit_transaction().await.unwrap();
        }
    });
    join_all(writers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commit_order_survives_owner_crash() {
    let mut fixture = WebhookFixture::new().await;
    // An expired lease would abort a request and cause a second rewind.
    fixture.base.heartbeat = Duration::from_secs(2);
    let toml = fixture.sink("warehouse", "order = \"commit\"");
    let commits = CommitLog::start(&fixture.base.rows()).await;
    fixture.base.write(1).await;
    let mut sidecars = vec![fixture.start(&toml), fixture.start(&toml)];
    for sidecar in &sidecars {
        fixture.base.wait_for_lanes(sidecar).await;
    }
    fixture.wait_for("warehouse", 1).await;
    let kill_owner = async {
        fixture.wait_for("warehouse", 200).await;
        // Log lines start with a timestamp, so the greatest one is the latest.
        let last_claim = |index: &usize| sidecars[*index].logs(OWNER_LOG).pop();
        let owner = (0..2).max_by_key(last_claim).unwrap();
        sidecars.remove(owner).kill();
        fixture.row_ids("warehouse").len()
    };
    let ((), before) = tokio::join!(write_concurrently(&fixture.base, 40), kill_owner);
    assert!(
        before < 641,
        "the owner should be killed mid-run, but {before} rows had arrived"
    );
    fixture.wait_for("warehouse", 641).await;
    let order = commits.collect(641, TIMEOUT).await;
    fixture.base.wait_published().await;
    assert!(
        !order.is_sorted(),
        "commit order should differ from id order"
    );
    let jumps = rewinds(&fixture.row_ids("warehouse"), &order);
    println!("killed the owner after {before} rows, rewinds: {jumps:?}");
    // Only the batch in flight at the crash may be repeated.
    assert!(jumps.len() <= 1, "{jumps:?}");
    assert!(jumps.iter().all(|&count| count <= 128), "{jumps:?}");
    assert_eq!(fixture.failed_count().await, 0);
    for sidecar in sidecars {
        assert!(sidecar.stop().await.success());
    }
}

#[tokio::test]
async fn ordered_sink_starts_at_beginning_or_now() {
    let mut fixture = WebhookFixture::new().await;
    // The test asserts zero duplicates, so the lease must not expire on a busy machine.
    fixture.base.heartbeat = Duration::from_secs(2);
    let before = fixture.seed_published(300).await;
    let toml = fixture.sink("warehouse", "order = \"commit\"")
        + &fixture.sink("search", "order = \"commit\"\nstart = \"now\"");
    let sidecar = fixture.start(&toml);
    fixture.wait_for("warehouse", 300).await;
    eventually(TIMEOUT, "both sinks have started", async || {
        let lines = sidecar.logs(OWNER_LOG);
        let has_started = |sink: &&str| lines.iter().any(|line| line.contains(*sink));
        ["warehouse", "search"].iter().all(has_started)
    })
    .await;
    let mut after = Vec::new();
    for _ in 0..5 {
        after.push(fixture.base.commit_change().await);
    }
    fixture.wait_for("warehouse", 305).await;
    fixture.wait_for("search", 5).await;
    fixture.base.wait_published().await;
    assert_eq!(
        fixture.row_ids("search"),
        after,
        "earlier rows should be skipped"
    );
    let mut expected = before;
    expected.sort();
    expected.extend(after);
    assert_eq!(
        fixture.row_ids("warehouse"),
        expected,
        "each row should arrive once, in order"
    );
    assert!(sidecar.stop().await.success());
}

/// Rows written while the sink starts are seen by both the backfill and the change stream.
#[tokio::test]
async fn ordered_sink_has_no_duplicates_on_new_outbox() {
    let mut fixture = WebhookFixture::new().await;
    fixture.base.heartbeat = Duration::from_secs(2);
    let sidecar = fixture.start(&fixture.sink("warehouse", "order = \"commit\""));
    sidecar.wait_for_log("no outboxes found").await;
    let (mut ids, start) = (Vec::new(), Instant::now());
    while start.elapsed() < Duration::from_secs(10) {
        ids.extend(fixture.base.write(1).await);
        sleep(Duration::from_millis(10)).await;
    }
    fixture.wait_for("warehouse", ids.len()).await;
    fixture.base.wait_published().await;
    assert_eq!(
        fixture.row_ids("warehouse"),
        ids,
        "each row should arrive once, in order"
    );
    assert!(sidecar.stop().await.success());
}

/// The backfill first marks the retained rows as outstanding, which can take minutes on a large
/// outbox. Here an open transaction stalls that step.
#[tokio::test]
async fn backfill_does_not_block_other_sinks() {
    let fixture = WebhookFixture::new().await;
    fixture.seed_published(1).await;
    let rows: Collection<Document> = fixture.base.database.collection(fixture.base.rows().name());
    let mut session = fixture
        .base
        .database
        .client()
        .start_session()
        .await
        .unwrap();
    session.start_transaction().await.unwrap();
    let update = rows.update_one(doc! {}, doc! { "$currentDate": { "publishedAt": true } });
    update.session(&mut session).await.unwrap();
    let toml = fixture.sink("warehouse", "order = \"commit\"") + &fixture.sink("search", "");
    let sidecar = fixture.start(&toml);
    fixture.base.write(1).await;
    fixture.wait_for("search", 1).await;
    assert!(fixture.row_ids("warehouse").is_empty());
    session.commit_transaction().await.unwrap();
    fixture.wait_for("warehouse", 2).await;
    fixture.base.wait_published().await;
    assert!(sidecar.stop().await.success());
}

/// The broker confirms at once, so rows are completed before the sidecar has reloaded the registry
/// and seen the new sink.
#[tokio::test]
async fn rows_written_during_startup_stay_in_order() {
    let mut fixture = WebhookFixture::new().await;
    // Makes registry refreshes as infrequent as possible.
    fixture.base.interval = Duration::from_secs(4);
    // The test asserts zero duplicates, so the lease must not expire on a busy machine.
    fixture.base.heartbeat = Duration::from_secs(2);
    let consumer = fixture.base.consumer().await;
    // The seeding sidecar leaves the group, so the next one acquires its lanes immediately.
    fixture.seed_published(1).await;
    let sidecar = fixture.start_with_broker(&fixture.sink("warehouse", "order = \"commit\""));
    sidecar.wait_for_log(OWNER_LOG).await;
    fixture.wait_for("warehouse", 1).await;
    // Set up the 503 before inserting the row, so that the first attempt fails.
    let (rejected_id, rejected) = row(doc! { "material": "glass" });
    fixture.hook.respond_with(move |request| {
        if request.text().contains(&rejected_id) {
            Reply::status(503)
        } else {
            Reply::status(204)
        }
    });
    fixture.base.rows().insert_one(rejected).await.unwrap();
    let order = [fixture.base.write(50).await, fixture.base.write(50).await].concat();
    consumer.wait_for(102, TIMEOUT).await;
    eventually(TIMEOUT, "the first row is retried", async || {
        fixture.hook.requests_with_status(503).len() > 2
    })
    .await;
    assert_eq!(
        fixture.row_ids("warehouse").len(),
        1,
        "no row should overtake the failing one"
    );
    fixture.hook.respond_with(|_| Reply::status(204));
    fixture.wait_for("warehouse", 102).await;
    fixture.base.wait_published().await;
    assert_eq!(fixture.row_ids("warehouse")[2..], order);
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn audit_sink_gets_full_events_and_never_skips() {
    let fixture = WebhookFixture::new().await.with_long_lease();
    let mut ids = fixture.seed_published(20).await;
    ids.sort();
    let log = fixture.dir.path().join("audit.jsonl");
    let toml = fixture.sink("audit", "order = \"audit\"")
        + &format!(
            "[[sink]]\nname = \"log\"\nkind = \"file\"\norder = \"audit\"\nevents = [\"*\"]\npath = {log:?}\n"
        );
    let bad_id = ids[7].clone();
    fixture.hook.respond_with(move |request| {
        if request.text().contains(&bad_id) {
            Reply::status(400)
        } else {
            Reply::status(204)
        }
    });
    let sidecar = fixture.start(&toml);
    sidecar
        .wait_for_log("ordered delivery is blocked on a row")
        .await;
    eventually(TIMEOUT, "the rejected row is retried", async || {
        fixture.hook.requests_with_status(400).len() > 2
    })
    .await;
    let delivered = fixture.row_ids("audit");
    assert!(
        ids[..7].starts_with(&delivered),
        "no row should overtake the rejected one: {delivered:?}"
    );
    fixture.hook.respond_with(|_| Reply::status(204));
    ids.push(fixture.base.commit_change().await);
    fixture.wait_for("audit", 21).await;
    fixture.base.wait_published().await;
    assert_eq!(fixture.row_ids("audit"), ids);
    assert_eq!(fixture.failed_count().await, 0);
    let text = fs::read_to_string(&log).unwrap();
    let lines: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let rows: Vec<&str> = lines
        .iter()
        .map(|line| line["row"].as_str().unwrap())
        .collect();
    assert_eq!(rows, ids);
    let delivered = fixture.messages("audit");
    let events = delivered.iter().map(|message| &message["data"]);
    for event in events.chain(lines.iter().map(|line| &line["body"])) {
        assert!(event["origin"].is_null() && event["input"].is_null());
        assert!(event["state"]["material"].is_string(), "{event}");
        assert_eq!(event.as_object().unwrap().len(), 4, "{event}");
    }
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn discard_unblocks_audit_sink_and_is_audited() {
    let fixture = WebhookFixture::new().await.with_long_lease();
    fixture.base.write(1).await;
    let sidecar = fixture.start(&fixture.sink("audit", "order = \"audit\""));
    fixture.wait_for("audit", 1).await;
    let rows = [0; 3].map(|_| row(doc! { "material": "iron" }));
    let [blocking, queued, last] = rows.clone().map(|(id, _)| id);
    let rejected = blocking.clone();
    fixture.hook.respond_with(move |request| {
        let is_rejected = request.text().contains(&rejected);
        Reply::status(if is_rejected { 413 } else { 204 })
    });
    for (_, row) in rows {
        fixture.base.rows().insert_one(row).await.unwrap();
    }
    sidecar
        .wait_for_log("ordered delivery is blocked on a row")
        .await;

    let unnamed = fixture.cli(&["discard", &blocking]).await;
    assert_eq!(unnamed.status.code(), Some(1), "the sink must be named");
    for id in [&queued, &blocking] {
        let discard = ["discard", id, "--sink", "audit", "--json"];
        fixture.cli_json(&discard).await;
    }
    fixture.wait_for("audit", 2).await;
    fixture.base.wait_published_on_majority().await;
    assert_eq!(fixture.row_ids("audit")[1..], [last]);
    let actions: Collection<Document> = fixture.base.database.collection("outbox_actions");
    for id in [&queued, &blocking] {
        let shown = fixture.cli_json(&["show", id, "--json"]).await;
        assert_eq!(shown[0]["messages"][0]["delivery"]["state"], "skipped");
        let entry = doc! { "action": "discard", "subject": { "$regex": id }, "result.affected": 1 };
        assert_eq!(actions.count_documents(entry).await.unwrap(), 1);
    }
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn new_collection_gets_its_own_cursor() {
    let fixture = WebhookFixture::new().await;
    fixture.base.write(1).await;
    let sidecar = fixture.start(&fixture.sink("warehouse", "order = \"commit\""));
    fixture.wait_for("warehouse", 1).await;
    let other = Fixture {
        database: fixture.base.database.clone(),
        mongodb: fixture.base.mongodb.clone(),
        ..Fixture::shared().await
    };
    let mut ids = other.write(20).await;
    fixture.wait_for("warehouse", 21).await;
    ids.sort();
    for _ in 0..5 {
        ids.push(other.commit_change().await);
    }
    fixture.wait_for("warehouse", 26).await;
    other.wait_published().await;
    let is_other = |row: &String| ids.contains(row);
    let mut other_ids: Vec<String> = fixture
        .row_ids("warehouse")
        .into_iter()
        .filter(|row| is_other(row))
        .collect();
    // Rows committed during the backfill may be delivered twice.
    other_ids.dedup();
    assert_eq!(other_ids[other_ids.len() - 5..], ids[20..]);
    for outbox in [&fixture.base, &other] {
        assert!(state::cursor(&outbox.rows(), "warehouse").await.is_some());
    }
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn changing_registered_order_is_rejected() {
    let fixture = WebhookFixture::new().await;
    fixture.base.write(1).await;
    let unordered = fixture.sink("warehouse", "");
    let ordered = fixture.sink("warehouse", "order = \"commit\"");
    for (old_config, new_config) in [(&unordered, &ordered), (&ordered, &unordered)] {
        let sidecar = fixture.start(old_config);
        fixture.base.wait_published().await;
        assert!(sidecar.stop().await.success());
        let before = state::registry(&fixture.base.database).await;
        let mut sidecar = fixture.start(new_config);
        assert_eq!(sidecar.wait().await.code(), Some(2));
        let lines = sidecar.logs("`sink warehouse, order` (");
        let [line] = lines.as_slice() else {
            panic!("{:?}", sidecar.logs(""));
        };
        for expected in ["toml line ", "discovered outboxes", "rename the sink"] {
            assert!(line.contains(expected), "{line}");
        }
        let after = state::registry(&fixture.base.database).await;
        assert_eq!(after, before, "the registry should be unchanged");
        fixture.remove_sink(&["warehouse"]).await;
        assert!(!state::is_registered(&fixture.base.database, "warehouse").await);
        fixture.base.write(1).await;
    }
}

/// With `--force`, an instance may still record deliveries for the sink, so `sinks remove` keeps
/// the registration. Such an instance may still treat the sink as ordered.
#[tokio::test]
async fn removed_sink_can_return_with_another_order() {
    let fixture = WebhookFixture::new().await;
    let config = |order: &str| fixture.sink("warehouse", order);
    let (unordered, ordered) = (config(""), config("order = \"commit\""));
    let remove = ["sinks", "remove", "warehouse", "--force", "--yes", "--json"];
    for (count, toml) in [(2, &unordered), (4, &ordered), (6, &unordered)] {
        fixture.base.write(1).await;
        let (_, mut other) = row(doc! { "material": "iron" });
        other.extend(state::ordered_fields("warehouse/created"));
        fixture.base.rows().insert_one(other).await.unwrap();
        let sidecar = fixture.start(toml);
        fixture.wait_for("warehouse", count).await;
        fixture.base.wait_published().await;
        let cursor = state::cursor(&fixture.base.rows(), "warehouse").await;
        assert_eq!(cursor.is_some(), *toml == ordered);
        assert!(sidecar.stop().await.success());
        fixture.cli_json(&remove).await;
        assert!(state::has_sink(&fixture.base.database, "warehouse").await);
    }
}

#[tokio::test]
async fn ordered_sink_supports_operator_commands() {
    let fixture = WebhookFixture::new().await;
    fixture.base.write(1).await;
    let mut settings = fixture.settings(&fixture.sink("warehouse", "order = \"commit\""));
    settings.push(("LISTEN", "127.0.0.1:0".into()));
    let sidecar = Sidecar::start(&settings);
    fixture.wait_for("warehouse", 1).await;
    fixture.base.wait_published().await;
    let paused = fixture
        .cli_json(&["sinks", "pause", "warehouse", "--json"])
        .await;
    let circuit = paused[0]["circuit"].as_str().unwrap();
    eventually(
        TIMEOUT,
        "the sidecar reports the sink as paused",
        async || {
            let (_, metrics) = sidecar.get("/metrics").await;
            metrics.lines().any(|line| {
                line.starts_with("toa_outbox_sink_state{") && line.ends_with("state=\"paused\"} 1")
            })
        },
    )
    .await;
    // While paused, the cursor still advances past rows that do not match the sink.
    let (_, mut changed) = row(doc! { "material": "iron" });
    let event = changed.get_document_mut("event").unwrap();
    event.insert("origin", doc! { "material": "clay" });
    fixture.base.rows().insert_one(&changed).await.unwrap();
    eventually(TIMEOUT, "the cursor passes the row", async || {
        let cursor = state::cursor(&fixture.base.rows(), "warehouse").await;
        cursor.unwrap().row.as_ref() == changed.get("_id")
    })
    .await;
    let ids = fixture.base.write(3).await;
    eventually(
        TIMEOUT,
        "`status` reports a served sink with three outstanding rows",
        async || {
            let status = fixture.cli_json(&["status", "--json"]).await;
            let is_warehouse = |sink: &&Value| sink["sink"] == "warehouse";
            let sink = status.iter().find(is_warehouse).unwrap();
            assert_eq!(sink["order"], "commit");
            sink["isServed"] == true && sink["outstanding"] == 3
        },
    )
    .await;
    let output = fixture.cli_json(&["show", &ids[0], "--json"]).await;
    assert_eq!(
        output[0]["messages"][0]["delivery"]["state"], "outstanding",
        "{output:?}"
    );
    let status = fixture.cli_json(&["status", "--json"]).await;
    assert!(
        status
            .iter()
            .any(|line| line["sink"] == "warehouse" && line["order"] == "commit")
    );
    let output = fixture.cli(&["check"]).await;
    let output = String::from_utf8(output.stdout).unwrap();
    assert!(output.contains("paused: by an operator"), "{output}");
    fixture
        .cli_json(&[
            "sinks",
            "resume",
            "warehouse",
            "--circuit",
            circuit,
            "--json",
        ])
        .await;
    fixture.wait_for("warehouse", 4).await;
    fixture.base.wait_published_on_majority().await;
    let output = fixture.cli_json(&["show", &ids[0], "--json"]).await;
    assert_eq!(
        output[0]["messages"][0]["delivery"]["state"], "delivered",
        "{output:?}"
    );
    let (_, metrics) = sidecar.get("/metrics").await;
    assert!(
        metrics.contains("toa_outbox_cursor_lag_seconds{"),
        "{metrics}"
    );
    assert!(sidecar.stop().await.success());
    fixture.remove_sink(&["warehouse"]).await;
    assert!(!state::is_registered(&fixture.base.database, "warehouse").await);
    let cursor = state::cursor(&fixture.base.rows(), "warehouse").await;
    assert!(
        cursor.is_none(),
        "removing the sink should delete its cursor"
    );
}

/// Each collection has its own change stream, and each waiting stream holds a connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn ordered_sink_streams_hundred_collections() {
    // On the shared server, each of the 101 change streams would scan every other test's writes.
    let mongo = ReplicaSet::start(1).await;
    let mut fixture = WebhookFixture::with_base(
        Fixture::with_servers(&mongo, &servers().await.rabbit.uri()).await,
    )
    .await;
    // No poll happens during the test, so only the change streams can deliver.
    fixture.base.interval = Duration::from_secs(3600);
    // Startup saturates two cores, and a shorter lease would expire during it. The test also counts
    // timeouts, and a heartbeat times out after three quarters of this interval.
    fixture.base.heartbeat = Duration::from_secs(5);
    let names = (0..100).map(|n| format!("{}_{n}_outbox", fixture.base.collection));
    let names: Vec<String> = names.collect();
    let consumer = fixture.base.consumer().await;
    for name in &names {
        let rows: Collection<Document> = fixture.base.database.collection(name);
        rows.insert_one(row(doc! { "n": 1 }).1).await.unwrap();
    }
    fixture.base.write(1).await;
    fixture.settings(&fixture.sink("warehouse", "order = \"commit\""));
    let mut settings = fixture.base.settings();
    settings.push(("CONFIG", fixture.config_path().display().to_string()));
    let sidecar = Sidecar::start(&settings);
    fixture.base.commit_change().await;
    sidecar.wait_for_log("attached outboxes").await;
    fixture.base.wait_for_lanes(&sidecar).await;
    // Once the backlog has arrived, every collection's change stream is open.
    fixture.wait_for("warehouse", 102).await;
    let timeouts = || sidecar.logs("timed out after").len();
    let before = timeouts();
    for written in 3..23 {
        fixture.base.commit_change().await;
        consumer.wait_for(written, TIMEOUT).await;
        fixture.wait_for("warehouse", 100 + written).await;
        fixture.base.wait_published().await;
    }
    assert_eq!(
        timeouts(),
        before,
        "requests timed out waiting for a connection"
    );
    assert!(sidecar.stop().await.success());
}

/// Inserts a row with a malformed event. Returns its id and the valid version of the row.
async fn insert_unreadable(fixture: &Fixture) -> (String, Document) {
    let (id, valid) = row(doc! { "material": "iron" });
    let mut broken = valid.clone();
    broken
        .get_document_mut("event")
        .unwrap()
        .insert("state", "a text");
    fixture.rows().insert_one(broken).await.unwrap();
    (id, valid)
}

/// The audit sink allows no gaps and waits for the repair. The commit-ordered sink continues.
#[tokio::test]
async fn repaired_row_reaches_ordered_sinks() {
    let fixture = WebhookFixture::new().await;
    let toml = fixture.sink("warehouse", "order = \"commit\"")
        + &fixture.sink("audit", "order = \"audit\"");
    fixture.base.write(1).await;
    let sidecar = fixture.start(&toml);
    fixture.wait_for("warehouse", 1).await;
    fixture.wait_for("audit", 1).await;
    let (id, valid) = insert_unreadable(&fixture.base).await;
    fixture.base.write(3).await;
    fixture.wait_for("warehouse", 4).await;
    let event = valid.get_document("event").unwrap();
    let rows = fixture.base.rows();
    let update = rows.update_one(
        doc! { "_id": valid.get("_id") },
        doc! { "$set": { "event": event } },
    );
    assert_eq!(update.await.unwrap().modified_count, 1);
    for sink in ["warehouse", "audit"] {
        fixture.wait_for(sink, 5).await;
        assert!(fixture.row_ids(sink).contains(&id));
    }
    fixture.base.wait_published().await;
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn disabling_integrity_releases_rows_to_ordered_sinks() {
    let fixture = WebhookFixture::new().await;
    let sinks = fixture.sink("warehouse", "order = \"commit\"")
        + &fixture.sink("audit", "order = \"audit\"");
    let config = |extra| fixture.component("\"created\"", extra) + &sinks;
    // Register the sinks first, so that the rows are outstanding for them.
    let strict = fixture.start(&config("integrity = true"));
    fixture.base.wait_for_lanes(&strict).await;
    fixture.base.write(5).await;
    let valid = with_digest(row(doc! { "material": "iron" }).1);
    fixture.base.rows().insert_one(valid).await.unwrap();
    fixture.wait_for("warehouse", 1).await;
    assert!(strict.stop().await.success());
    let lenient = fixture.start(&config(""));
    fixture.wait_for("warehouse", 6).await;
    fixture.wait_for("audit", 6).await;
    fixture.base.wait_published().await;
    assert!(lenient.stop().await.success());
}

/// The row is written before the sink starts but is due afterwards. It must not block the sink.
#[tokio::test]
async fn start_now_is_not_blocked_by_earlier_scheduled_row() {
    let fixture = WebhookFixture::new().await;
    let (_, mut scheduled) = row(doc! { "material": "iron" });
    let now = bson::DateTime::now().timestamp_millis();
    scheduled.extend(doc! { "_id": "tells no time", "pending": now + 5_000 });
    fixture.base.rows().insert_one(scheduled).await.unwrap();
    let sidecar = fixture.start(&fixture.sink("search", "order = \"commit\"\nstart = \"now\""));
    fixture.base.wait_for_lanes(&sidecar).await;
    let id = fixture.base.commit_change().await;
    fixture.base.wait_published().await;
    assert!(fixture.row_ids("search").contains(&id));
    assert!(sidecar.stop().await.success());
}

/// Starts a sink that retries forever, and writes three rows. The second fails to render.
async fn start_blocked(fixture: &WebhookFixture) -> (Sidecar, Document) {
    let label = "[[component.label]]\nname = \"hot\"\npayload = \"{'t': state.temperature}\"";
    let sink = fixture.sink_for(
        "warehouse",
        "\"*.hot\"",
        "order = \"commit\"\nretry = \"forever\"",
    );
    let mut settings = fixture.settings(&(fixture.component("", label) + &sink));
    settings.push(("LISTEN", "127.0.0.1:0".into()));
    let sidecar = Sidecar::start(&settings);
    fixture.base.wait_for_lanes(&sidecar).await;
    let rows = [
        doc! { "temperature": 20 },
        doc! { "temp": 20 },
        doc! { "temperature": 20 },
    ];
    let rows = rows.map(|state| row(state).1);
    // Insert one at a time to fix the commit order.
    for row in &rows {
        fixture.base.rows().insert_one(row).await.unwrap();
    }
    fixture.wait_for("warehouse", 1).await;
    let [_, bad_row, _] = rows;
    (sidecar, bad_row)
}

#[tokio::test]
async fn blocking_row_is_reported_once() {
    let mut fixture = WebhookFixture::new().await;
    // The test counts log lines, and an expired lease would add several.
    fixture.base.heartbeat = Duration::from_secs(3);
    let (sidecar, bad_row) = start_blocked(&fixture).await;
    let id = match bad_row.get("_id") {
        Some(bson::Bson::Binary(id)) => uuid::Uuid::from_slice(&id.bytes).unwrap().to_string(),
        other => panic!("{other:?}"),
    };
    sidecar.wait_for_log(&id).await;
    let issue_since = async || {
        let status = fixture.cli_json(&["status", "--json"]).await;
        let sink = status.iter().find(|line| line["issues"].is_array())?;
        let issue = &sink["issues"][0];
        let is_named = issue["cause"].to_string().contains(&id);
        is_named.then(|| issue["since"].as_str().expect("a time").to_owned())
    };
    // The sidecar logs the row first and saves the failure to the registry afterwards.
    let blocked_since = eventually(TIMEOUT, "`status` names the row", async || {
        issue_since().await
    })
    .await;
    let before = sidecar.logs("").len();
    // A sink that restarted every second would log on each restart.
    tokio::time::sleep(Duration::from_secs(6)).await;
    let new_lines = sidecar.logs("").split_off(before);
    assert!(new_lines.len() <= 2, "{new_lines:#?}");
    assert_eq!(issue_since().await, Some(blocked_since));
    let update = doc! { "$set": { "event.state.temperature": 20 } };
    let filter = doc! { "_id": bad_row.get("_id") };
    fixture
        .base
        .rows()
        .update_one(filter, update)
        .await
        .unwrap();
    fixture.wait_for("warehouse", 3).await;
    fixture.base.wait_published().await;
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn lag_grows_while_ordered_sink_is_blocked() {
    let fixture = WebhookFixture::new().await;
    let (sidecar, _) = start_blocked(&fixture).await;
    eventually(TIMEOUT, "the cursor lag reaches 2 s", async || {
        let (_, metrics) = sidecar.get("/metrics").await;
        let parse_lag = |line: &str| line.rsplit(' ').next()?.parse::<f64>().ok();
        let mut lags = metrics
            .lines()
            .filter(|line| line.starts_with("toa_outbox_cursor_lag_seconds{"));
        lags.any(|line| parse_lag(line).is_some_and(|lag| lag >= 2.0))
    })
    .await;
    assert!(sidecar.stop().await.success());
}

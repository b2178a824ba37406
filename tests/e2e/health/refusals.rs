//! Every write that the database refuses is an issue, which ends once the write succeeds.

use bson::{Bson, DateTime, Document, doc};
use serde_json::Value;
use test_support::{
    EVENT, Fixture, OUTBOX, Reply, Sidecar, TIMEOUT, engine, event, eventually,
    features::{
        health::execute,
        writes::{Writes, validate},
    },
    sql::Engine,
    store_test, with,
};

/// The kinds of issue whose cause is the database.
const KINDS: [&str; 3] = ["database", "recording_failing", "poll_failing"];

/// Adds `hook`, whose response depends on the row's id, and `log`, which is in commit order.
async fn discovering(options: &str) -> Fixture {
    let fixture = Fixture::new().await.with_default_timers();
    let reply = |request: &test_support::Request| match request.header("toa-row") {
        _ if request.request_line.contains("/log") => Reply::status(204),
        "rejected" => Reply::body(422, r#"{"disposition":"rejected"}"#),
        "failing" => Reply::status(500),
        "gone" => Reply::status(410),
        _ => Reply::status(204),
    };
    fixture.hook.respond_with(reply);
    let fixture = fixture.with_sink("hook", options);
    fixture.with_sink("log", "order = 'commit'\nbatch_size = 100")
}

async fn declared(options: &str) -> Fixture {
    let mut fixture = discovering(options).await;
    fixture.declare("");
    fixture
}

/// Inserts a row. `seq` is its position among those with the key `key`.
async fn insert(fixture: &Fixture, id: &str, payload: i32, seq: Option<i64>) {
    let row = with(event(EVENT, payload), doc! { "_id": id, "lane": 3 });
    let Some(seq) = seq else {
        return drop(fixture.insert(row).await);
    };
    if fixture.store.is_mongo() {
        let row = with(row, doc! { "key": "key", "seq": seq });
        fixture.insert(row).await;
    } else {
        let sql = format!(
            "INSERT INTO {OUTBOX} (event_id, name, payload, msg_key, seq) \
             VALUES ('{id}', '{EVENT}', '{payload}', 'key', {seq})"
        );
        fixture.execute(&sql).await;
    }
}

/// Edits the registration of `hook`, even while the relay's edits are refused.
async fn edit_registration(fixture: &Fixture, edit: impl FnOnce(&mut Document)) {
    let id = fixture.registration_id("hook");
    let mut record = fixture.store.record(&id).await.unwrap();
    edit(&mut record);
    if fixture.store.is_mongo() {
        let registry = fixture.mongo().collection("outbox_sinks");
        let replace = registry.replace_one(doc! { "_id": id }, record);
        replace.bypass_document_validation(true).await.unwrap();
    } else {
        let body = Bson::from(record).into_canonical_extjson();
        let name = Bson::from(id).into_relaxed_extjson();
        let sql = format!(
            "UPDATE outbox_meta SET body = '{body}', expires_at = coalesce(expires_at, 0) + 1 \
             WHERE name = '{name}'"
        );
        fixture.execute(&sql).await;
    }
}

/// Returns the issues that `status` attributes to the database.
async fn issues(fixture: &Fixture) -> Vec<Value> {
    let lines = fixture.try_run("status --json").await.json();
    let issues = lines.iter().filter_map(|line| line["issues"].as_array());
    let mut issues = Vec::from_iter(issues.flatten().cloned());
    issues.retain(|issue| KINDS.iter().any(|kind| issue["kind"] == *kind));
    issues
}

async fn wait_issue(fixture: &Fixture, kind: &str, cause: &str) {
    let is_expected = |issue: &Value| {
        let text = issue["cause"].to_string();
        let refusals = ["refused", "validation", "constraint"];
        issue["kind"] == kind
            && text.contains(cause)
            && refusals.iter().any(|refusal| text.contains(refusal))
            && issue["remedy"].to_string().contains("database")
    };
    eventually(TIMEOUT, &format!("{kind}: {cause}"), async || {
        let issues = issues(fixture).await;
        let is_reported = issues.iter().any(is_expected);
        is_reported.then_some(()).ok_or(format!("{issues:#?}"))
    })
    .await;
}

async fn wait_cleared(fixture: &Fixture, sidecar: &Sidecar) {
    eventually(TIMEOUT, "no issue names the database", async || {
        let (issues, (status, page)) = (issues(fixture).await, sidecar.get("/readyz").await);
        let is_clear = issues.is_empty() && status == 200 && !page.contains("maintenance");
        is_clear.then_some(()).ok_or(format!("{issues:#?} {page}"))
    })
    .await;
}

/// A fixture and its running sidecar.
type Relay<'a> = (&'a Fixture, &'a Sidecar);

/// Refuses `writes` while `trigger` makes the relay attempt one, and then allows them again.
async fn assert_reported(
    (fixture, sidecar): Relay<'_>,
    writes: Writes,
    trigger: impl Future,
    kind: &str,
    cause: &str,
) {
    eprintln!("refusing {writes:?}");
    writes.refuse(fixture).await;
    trigger.await;
    wait_issue(fixture, kind, cause).await;
    writes.allow(fixture).await;
    wait_cleared(fixture, sidecar).await;
}

async fn assert_results_are_reported(relay @ (fixture, _): Relay<'_>) {
    let has = |field: &str| doc! { field: { "$exists": true } };
    let delivered = Writes::rows(doc! { "published": true }, "NEW.state = 3");
    let filtered = Writes::results(has("skipped"), "filtered");
    let failing = Writes::results(has("deliveries.error"), "error");
    let parked = doc! { "deliveries.nextAttemptAt": i64::MAX };
    let parked = Writes::results(parked, &i64::MAX.to_string());
    for (writes, id, payload, seq) in [
        (delivered, "delivered", 1, None),
        (filtered, "filtered", 0, None),
        (Writes::results(has("dead"), "dead"), "rejected", 1, None),
        (failing, "failing", 1, Some(1)),
        (parked, "parked", 1, Some(2)),
    ] {
        let insert = insert(fixture, id, payload, seq);
        assert_reported(relay, writes, insert, "recording_failing", OUTBOX).await;
    }
    fixture.run("discard failing --sink hook").await;

    let query = with(has("notBefore"), has("deliveries"));
    let routing = Writes::rows(query, "NEW.not_before IS NOT NULL");
    let due = doc! { "notBefore": DateTime::from_millis(1), "pending": 1_i64 };
    let insert = fixture.insert(with(event(EVENT, 1), due));
    assert_reported(relay, routing, insert, "poll_failing", OUTBOX).await;
}

async fn assert_maintenance_is_reported(relay @ (fixture, _): Relay<'_>) {
    // MongoDB deletes expired rows and maintains its indexes itself.
    if !fixture.store.is_mongo() {
        let writes = Writes::sql_only(OUTBOX, &["DELETE"]);
        let expire = fixture.execute("UPDATE orders_outbox SET done_at = 1 WHERE state = 3");
        assert_reported(relay, writes, expire, "database", "deleting expired rows").await;

        let writes = Writes::sql_only("orders_outbox_deliveries", &["INSERT"]);
        let lose = fixture.execute("DELETE FROM orders_outbox_deliveries");
        assert_reported(relay, writes, lose, "database", OUTBOX).await;
    }
    let backdate = fixture.edit_rows(&|row| {
        for dead in row.get_array_mut("dead").into_iter().flatten() {
            let dead = dead.as_document_mut().unwrap();
            dead.insert("at", DateTime::from_millis(0));
        }
    });
    let pruning = Writes::results(doc! { "skipped.reason": "expired" }, "expired");
    assert_reported(relay, pruning, backdate, "database", OUTBOX).await;
}

async fn assert_metadata_is_reported(relay @ (fixture, _): Relay<'_>) {
    let (cursor, write) = (Writes::registry("cursor"), fixture.write(1));
    assert_reported(relay, cursor, write, "recording_failing", "cursor").await;
    let (stats, write) = (Writes::metadata("outbox_stats", "stats"), fixture.write(1));
    assert_reported(relay, stats, write, "database", "statistics").await;

    let mut registration = Writes::registry("collection");
    // Lets `edit_registration` pass.
    registration.sql.1 = &["UPDATE"];
    registration.sql.2 += " AND coalesce(NEW.expires_at, 0) = coalesce(OLD.expires_at, 0)";
    let remove = edit_registration(fixture, |record| {
        let removed = doc! { "route": "hook/old", "at": DateTime::from_millis(0) };
        record.insert("removed", vec![removed]);
    });
    assert_reported(relay, registration, remove, "database", "").await;

    let mut pause = Writes::registry("sink");
    let query = &mut pause.mongo.1;
    query.insert("_id.collection", doc! { "$exists": false });
    let insert = insert(fixture, "gone", 1, None);
    assert_reported(relay, pause, insert, "database", "paus").await;
}

#[store_test(mongodb, sql, every_store)]
async fn each_refused_write_is_an_issue() {
    let options =
        "order = 'key'\nretry = 'webhook'\ndead_letter_ttl = '90d'\nfilter = 'payload != 0'";
    let fixture = declared(options).await.with_timers(300, 1000);

    // Until it has registered, a relay has nowhere to report, so it does not start.
    let registration = Writes::registry("collection");
    registration.refuse(&fixture).await;
    let log = fixture.try_run("run").await.assert_code(1).stderr;
    assert!(
        log.contains("refused") || log.contains("validation"),
        "{log}"
    );
    registration.allow(&fixture).await;

    let leases = Writes::metadata("outbox_members", "members");
    leases.refuse(&fixture).await;
    let sidecar = fixture.start();
    wait_issue(&fixture, "database", "lease").await;
    // A report cannot tell of its own refusal, so only the instance does. The lease changes it.
    leases.allow(&fixture).await;
    let reports = Writes::registry("health");
    reports.refuse(&fixture).await;
    eventually(TIMEOUT, "/readyz names the health report", async || {
        let (_, page) = sidecar.get("/readyz").await;
        let is_named = page.contains("maintenance: warning: recording sink health");
        is_named.then_some(()).ok_or(page)
    })
    .await;
    reports.allow(&fixture).await;
    wait_cleared(&fixture, &sidecar).await;

    assert_results_are_reported((&fixture, &sidecar)).await;
    assert_maintenance_is_reported((&fixture, &sidecar)).await;
    assert_metadata_is_reported((&fixture, &sidecar)).await;
}

#[store_test(mongodb, sql)]
async fn refused_consumers_are_an_issue() {
    let fixture = declared("").await.with_broker().await;
    let _consumer = fixture.consumer(EVENT).await;
    let sidecar = fixture.start();
    wait_cleared(&fixture, &sidecar).await;
    let (relay, writes) = ((&fixture, &sidecar), Writes::registry("consumers"));
    assert_reported(relay, writes, fixture.write(1), "database", "consumers").await;
}

/// Only MongoDB has watermarks, and only for the sinks that discover their outboxes.
#[store_test(mongodb)]
async fn refused_watermark_is_an_issue() {
    let fixture = discovering("").await;
    let sidecar = fixture.start();
    wait_cleared(&fixture, &sidecar).await;
    assert!(sidecar.stop().await.success());

    // A relay advances the watermark right after its start, and then once a minute.
    let watermark = Writes::registry("watermark");
    watermark.refuse(&fixture).await;
    let sidecar = fixture.start();
    wait_issue(&fixture, "database", "watermark").await;
    watermark.allow(&fixture).await;
    wait_cleared(&fixture, &sidecar).await;
}

#[store_test(postgres, sqlite, every_store)]
async fn results_that_a_trigger_ignores_are_retried() {
    let fixture = declared("").await;
    let trigger = format!("CREATE TRIGGER refuse_{OUTBOX}_UPDATE BEFORE UPDATE ON {OUTBOX}");
    let sql = match engine() {
        Engine::Postgres => format!(
            "CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'; \
             {trigger} FOR EACH ROW EXECUTE FUNCTION skip()"
        ),
        _ => format!("{trigger} BEGIN SELECT RAISE(IGNORE); END"),
    };
    execute(&fixture, &sql).await;
    fixture.write(1).await;
    let sidecar = fixture.start();
    wait_issue(&fixture, "recording_failing", "ignores").await;
    Writes::updates().allow(&fixture).await;
    fixture.wait_listed("--state backlog", 0).await;
    wait_cleared(&fixture, &sidecar).await;
    assert_eq!(fixture.hook.requests().len(), 2, "one for each sink");
}

/// Rejects the result of each row, as opposed to failing the statement. SQLite cannot add a
/// constraint.
#[store_test(mongodb, postgres, mysql, mariadb, every_store)]
async fn results_that_a_constraint_rejects_are_retried() {
    let fixture = declared("batch_size = 100").await;
    let is_mongo = fixture.store.is_mongo();
    let rows = if is_mongo { 1200 } else { 20 };
    fixture.write(rows).await;
    if is_mongo {
        let fields = event(EVENT, 1).into_iter();
        let fields = Document::from_iter(fields.map(|(name, _)| (name, doc! {}.into())));
        let schema = doc! { "properties": fields, "additionalProperties": false };
        validate(&fixture, OUTBOX, doc! { "$jsonSchema": schema }).await;
    } else {
        let sql = format!("ALTER TABLE {OUTBOX} ADD CONSTRAINT is_new CHECK (state = 0)");
        fixture.execute(&sql).await;
    }
    let sidecar = fixture.start();
    wait_issue(&fixture, "recording_failing", "rejects row").await;
    let status = fixture.try_run("status").await;
    assert!(status.stdout.contains(" down "), "{status:?}");
    assert!(!status.stdout.contains(" destination "), "{status:?}");
    assert_eq!(sidecar.get("/readyz").await.0, 503);

    if is_mongo {
        validate(&fixture, OUTBOX, doc! {}).await;
    } else {
        let sql = format!("ALTER TABLE {OUTBOX} DROP CONSTRAINT is_new");
        fixture.execute(&sql).await;
    }
    fixture.wait_listed("--state backlog", 0).await;
    wait_cleared(&fixture, &sidecar).await;
    let requests = fixture.hook.requests();
    let messages: usize = requests.iter().map(|it| it.messages().len()).sum();
    assert_eq!(messages, 2 * rows, "each sink gets each row once");
    assert!(sidecar.logs("rejects row").len() < 10);
}

//! Rows that cannot be delivered are listed with the reason, and can be discarded or deleted.

use bson::{RawDocumentBuf, doc};
use serde_json::Value;
use test_support::{
    Fixture, OUTBOX, Reply, Sidecar, features::seeded::named_row, sql::Engine, state::DELIVERIES,
    store_test,
};

/// Adds an unordered sink, `hook`, and one in commit order, `log`. Both reject ids with `rejected`
/// and retry those with `failing`.
async fn with_webhooks() -> Fixture {
    let mut fixture = Fixture::new().await.with_default_timers();
    fixture
        .hook
        .respond_with(|request| match request.header("toa-row") {
            id if id.contains("rejected") => Reply::status(422),
            id if id.contains("failing") => Reply::status(500),
            _ => Reply::status(204),
        });
    fixture.declare("");
    fixture.add_sink("hook", "");
    fixture.with_sink("log", "order = 'commit'")
}

/// Checks that `count` rows are reported everywhere with `reason`, and that other rows are
/// delivered. Returns the reported rows.
async fn assert_reported(
    fixture: &Fixture,
    sidecar: &Sidecar,
    count: usize,
    reason: &str,
) -> Vec<Value> {
    fixture
        .insert_all(["good0", "good1"].map(named_row).into())
        .await;
    fixture.wait_listed("--state delivered", 2).await;
    let rows = fixture.wait_listed("--state unreadable", count).await;
    let (_, page) = sidecar.get("/rows?state=unreadable").await;
    let listed = page.split("<tr>").filter(|row| row.contains(reason));
    assert_eq!(listed.count(), count, "{page}");
    for command in ["check", "status"] {
        let output = fixture.try_run(command).await;
        assert!(output.stdout.contains(reason), "{output:?}");
    }
    for row in &rows {
        let id = row["id"].as_str().unwrap();
        assert!(row["problem"].as_str().unwrap().contains(reason), "{row}");
        if row["published"] == false {
            let listed = fixture.list("--state backlog").await;
            assert!(
                listed.iter().any(|it| it["problem"] == row["problem"]),
                "{id}: {listed:?}"
            );
        }
    }
    rows
}

/// Discards `rows` one by one, and checks that nothing unfinished remains.
async fn discard_each(fixture: &Fixture, rows: &[Value], reason: &str) {
    for row in rows {
        let id = row["id"].as_str().unwrap();
        fixture.try_run(&format!("show {id}")).await.line(reason);
        fixture.run(&format!("discard {id}")).await;
    }
    fixture
        .wait_listed("--state skipped --reason discarded", rows.len())
        .await;
    fixture.wait_listed("--state unreadable", 0).await;
    fixture.wait_listed("--state backlog", 0).await;
}

/// Runs the mongosh command that ends the problem of `row`, and returns how many rows it deleted.
async fn run_printed_command(fixture: &Fixture, row: &Value) -> u64 {
    let problem = row["problem"].as_str().unwrap();
    let collection = format!("db.getCollection({OUTBOX:?}).");
    let (_, call) = problem.split_once(&collection).expect(problem);
    let (method, filter) = call.strip_suffix(')').unwrap().split_once('(').unwrap();
    let filter: Value = serde_json::from_str(filter).unwrap();
    let filter = bson::serialize_to_document(&filter).unwrap();

    let rows = fixture.collection();
    let result = match method {
        "deleteOne" => rows.delete_one(filter).await,
        "deleteMany" => rows.delete_many(filter).await,
        _ => panic!("unexpected command: {problem}"),
    };
    result.unwrap().deleted_count
}

#[store_test(mongodb)]
async fn invalid_utf8_in_a_document() {
    let fixture = with_webhooks().await;
    // Each `~~~` becomes invalid. The row with that `_id` has the highest one.
    let documents = |prefix: &str| {
        let fields = [
            doc! { "_id": format!("~~~{prefix}") },
            doc! { "event": { "name": "placed", "payload": { "text": "~~~" } } },
            doc! { "event": { "name": "placed", "payload": { "~~~": 1 } } },
            doc! { "event": { "name": "placed", "payload": 1, "key": "~~~" } },
            doc! { "headers": { "tenant": "~~~" } },
            doc! { "key": "~~~", "seq": 1 },
        ];
        Vec::from_iter(fields.into_iter().enumerate().map(|(index, fields)| {
            let mut row = named_row(&format!("{prefix}{index}"));
            row.extend(fields);
            let mut bytes = row.to_vec().unwrap();
            let at = bytes.windows(3).position(|it| it == b"~~~").unwrap();
            bytes[at] = 0xff;
            RawDocumentBuf::from_bytes(bytes).unwrap()
        }))
    };
    let insert = async |prefix| {
        let mut array = bson::RawArrayBuf::new();
        documents(prefix)
            .into_iter()
            .for_each(|row| array.push(row));
        let command = bson::rawdoc! { "insert": OUTBOX, "documents": array };
        let reply = fixture.mongo().run_raw_command(command).await.unwrap();
        assert_eq!(reply.get_i32("n").unwrap(), 6);
    };
    insert("backlog").await;
    let sidecar = fixture.start();
    sidecar.wait_for_log("not UTF-8").await;
    insert("streamed").await;
    let rows = assert_reported(&fixture, &sidecar, 12, "not UTF-8").await;

    let (invalid_ids, others): (Vec<_>, Vec<_>) = rows
        .into_iter()
        .partition(|row| row["problem"].as_str().unwrap().contains("deleteMany"));
    assert_eq!(run_printed_command(&fixture, &invalid_ids[0]).await, 2);
    discard_each(&fixture, &others, "not UTF-8").await;
}

#[store_test(mongodb)]
async fn row_without_room_for_its_result() {
    let fixture = with_webhooks().await;
    // The padding is not sent, because a debug build would take seconds to encode it.
    let row = |padding: usize| {
        let mut row = named_row("rejected");
        let event = row.get_document_mut("event").unwrap();
        event.insert("padding", "x".repeat(padding));
        row
    };
    let padding = (16 << 20) - 20 - row(0).to_vec().unwrap().len();
    fixture.insert(row(padding)).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log("toa-outbox discard rejected").await;
    let partial = fixture
        .try_run("discard rejected --sink hook")
        .await
        .assert_code(1);
    partial.line("omitting --sink");

    let command = r#"deleteOne({"_id": "rejected"})"#;
    let rows = assert_reported(&fixture, &sidecar, 1, "no room").await;
    for args in ["check", "status", "discard rejected"] {
        let output = fixture.try_run(args).await;
        assert!(output.stdout.contains(command), "{output:#?}");
    }

    assert_eq!(run_printed_command(&fixture, &rows[0]).await, 1);
    fixture.insert(named_row("later")).await;
    fixture.wait_listed("--state delivered", 3).await;
    fixture.wait_listed("--state backlog", 0).await;
}

/// MariaDB's `utf8mb4` admits encoded surrogates. MySQL and a UTF-8 database in PostgreSQL do not.
#[store_test(sqlite, mariadb, every_store)]
async fn invalid_utf8_in_a_column() {
    let fixture = with_webhooks().await;
    // MariaDB refuses such a name.
    let (invalid, name, digest) = match Engine::current() {
        Some(Engine::Sqlite) => ("CAST(x'eda080' AS text)", None, Some("NULL")),
        _ => ("CONVERT(x'eda080' USING utf8mb4)", Some("'placed'"), None),
    };
    let [name, digest] = [name, digest].map(|value| value.unwrap_or(invalid));
    let insert = format!(
        "INSERT INTO {OUTBOX} (event_id, name, payload, msg_key, digest) VALUES \
         ({invalid}, 'placed', '1', NULL, NULL), ('text', {name}, '1', NULL, {digest}), \
         ('key', 'placed', '1', {invalid}, NULL)"
    );
    fixture.sql().execute(&insert).await;
    let sidecar = fixture.start();
    let rows = assert_reported(&fixture, &sidecar, 3, "not UTF-8").await;
    discard_each(&fixture, &rows, "not UTF-8").await;
}

#[store_test(sql, every_store)]
async fn corrupt_delivery_state() {
    let fixture = with_webhooks().await;
    let insert = format!(
        r#"INSERT INTO {OUTBOX} (event_id, name, payload, state, delivery) VALUES
           ('partial', 'placed', '1', 1, '{{"{DELIVERIES}": 5}}'),
           ('dead', 'placed', '1', 2, 'garbage')"#,
    );
    fixture.sql().execute(&insert).await;
    fixture.wait_listed("--state unreadable", 2).await;
    fixture
        .run("discard --state unreadable")
        .await
        .line("discarded 2 rows");
    fixture
        .wait_listed("--state skipped --reason discarded", 2)
        .await;
    fixture.wait_listed("--state unreadable", 0).await;
}

#[store_test(mongodb, sql)]
async fn outstanding_delivery_is_discarded_for_one_sink() {
    let fixture = with_webhooks().await;
    let sidecar = fixture.start();
    sidecar.wait_for_log("sink is active").await;
    fixture.insert(named_row("failing")).await;
    fixture.wait_listed("--state retrying --sink hook", 1).await;
    assert!(sidecar.stop().await.success());
    fixture.write(2).await;

    fixture.try_run("discard failing").await.assert_code(1);
    fixture.run("discard failing --sink hook").await;
    fixture
        .run("discard --state backlog --sink hook")
        .await
        .line("discarded 2 rows");
    fixture.wait_listed("--state skipped --sink hook", 3).await;
    fixture.wait_listed("--state backlog --sink log", 3).await;
}

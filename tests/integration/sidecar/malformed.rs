//! Rows that cannot be delivered are listed with the reason, and every delivery can be discarded.

use bson::{RawDocumentBuf, doc};
use test_support::{
    Reply, Sidecar, WebhookServer,
    sql::{Engine, TestDatabase},
    store_test,
};

use crate::sidecar::any_store::{AnyStore, OUTBOX, Rows, named_row};

/// Adds an unordered sink, `hook`, and one in commit order, `log`. Both reject ids with `rejected`
/// and retry those with `failing`.
async fn with_webhooks(engine: Option<Engine>) -> (AnyStore, WebhookServer) {
    let (mut store, hook) = (AnyStore::new(engine).await, WebhookServer::start().await);
    hook.respond_with(|request| match request.header("toa-row") {
        id if id.contains("rejected") => Reply::status(422),
        id if id.contains("failing") => Reply::status(500),
        _ => Reply::status(204),
    });
    for (name, order) in [("hook", "none"), ("log", "commit")] {
        let url = hook.url("/");
        store.config += &format!(
            "[[sink]]\nname = '{name}'\nkind = 'http'\nurl = '{url}'\norder = '{order}'\n"
        );
    }
    (store, hook)
}

/// Checks that `count` rows are reported everywhere with `reason`, then discards them one by one.
async fn assert_reported_and_discard(
    store: &AnyStore,
    sidecar: &Sidecar,
    count: usize,
    reason: &str,
) {
    store.write("good", 2).await;
    store.wait_listed("--state delivered", 2).await;
    let rows = store.wait_listed("--state unreadable", count).await;
    let (_, page) = sidecar.get("/rows?state=unreadable").await;
    assert_eq!(page.matches(reason).count(), count, "{page}");
    for command in ["check", "status"] {
        let output = store.run(command).await;
        assert!(output.stdout.contains(reason), "{output:?}");
    }
    for row in &rows {
        let id = row["id"].as_str().unwrap();
        assert!(row["problem"].as_str().unwrap().contains(reason), "{row}");
        if row["published"] == false {
            let listed = store.list("--state outstanding").await;
            assert!(
                listed.iter().any(|it| it["problem"] == row["problem"]),
                "{id}: {listed:?}"
            );
        }
        store.run(&format!("show {id}")).await.line(reason);
        store.run(&format!("discard {id}")).await.assert_code(0);
    }
    store
        .wait_listed("--state skipped --reason discarded", count)
        .await;
    store.wait_listed("--state unreadable", 0).await;
    store.wait_listed("--state outstanding", 0).await;
}

#[tokio::test]
async fn invalid_utf8_in_a_document() {
    let (store, _hook) = with_webhooks(None).await;
    let Rows::Mongo(rows) = &store.rows else {
        unreachable!()
    };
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
        let database = rows.client().database(&rows.namespace().db);
        let command = bson::rawdoc! { "insert": OUTBOX, "documents": array };
        assert_eq!(
            database
                .run_raw_command(command)
                .await
                .unwrap()
                .get_i32("n")
                .unwrap(),
            6
        );
    };
    insert("backlog").await;
    let sidecar = store.start();
    sidecar.wait_for_log("not UTF-8").await;
    insert("streamed").await;
    assert_reported_and_discard(&store, &sidecar, 12, "not UTF-8").await;
}

#[tokio::test]
async fn row_without_room_for_its_result() {
    let (store, _hook) = with_webhooks(None).await;
    let Rows::Mongo(rows) = &store.rows else {
        unreachable!()
    };
    // The padding is not sent, because a debug build would take seconds to encode it.
    let row = |padding: usize| {
        let mut row = named_row("rejected");
        let event = row.get_document_mut("event").unwrap();
        event.insert("padding", "x".repeat(padding));
        row
    };
    let padding = (16 << 20) - 20 - row(0).to_vec().unwrap().len();
    rows.insert_one(row(padding)).await.unwrap();
    let sidecar = store.start();
    sidecar.wait_for_log("toa-outbox discard rejected").await;
    let partial = store
        .run("discard rejected --sink hook")
        .await
        .assert_code(1);
    partial.line("omitting --sink");
    assert_reported_and_discard(&store, &sidecar, 1, "no room").await;

    store.run("replay rejected").await.assert_code(1);
}

fn sql(store: &AnyStore) -> &TestDatabase {
    let Rows::Sql(database) = &store.rows else {
        unreachable!()
    };
    database
}

/// MariaDB's `utf8mb4` admits encoded surrogates. MySQL and a UTF-8 database in PostgreSQL do not.
#[store_test(sqlite, mariadb)]
#[tokio::test]
async fn invalid_utf8_in_a_column() {
    let (store, _hook) = with_webhooks(Engine::current()).await;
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
    sql(&store).execute(&insert).await;
    assert_reported_and_discard(&store, &store.start(), 3, "not UTF-8").await;
}

#[store_test(sql)]
#[tokio::test]
async fn corrupt_delivery_state() {
    let (store, _hook) = with_webhooks(Engine::current()).await;
    let insert = format!(
        r#"INSERT INTO {OUTBOX} (event_id, name, payload, state, delivery) VALUES
           ('partial', 'placed', '1', 1, '{{"{}": 5}}'), ('dead', 'placed', '1', 2, 'garbage')"#,
        test_support::state::DELIVERIES,
    );
    sql(&store).execute(&insert).await;
    store.wait_listed("--state unreadable", 2).await;
    store
        .run("discard --state unreadable")
        .await
        .line("discarded 2 rows");
    store
        .wait_listed("--state skipped --reason discarded", 2)
        .await;
    store.wait_listed("--state unreadable", 0).await;
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn outstanding_delivery_is_discarded_for_one_sink() {
    let (store, _hook) = with_webhooks(Engine::current()).await;
    let sidecar = store.start();
    sidecar.wait_for_log("sink is active").await;
    store.write("failing", 1).await;
    store.wait_listed("--state retrying --sink hook", 1).await;
    assert!(sidecar.stop().await.success());
    store.write("new", 2).await;

    store.run("discard failing0").await.assert_code(1);
    store
        .run("discard failing0 --sink hook")
        .await
        .assert_code(0);
    store
        .run("discard --state outstanding --sink hook")
        .await
        .line("discarded 2 rows");
    store.wait_listed("--state skipped --sink hook", 3).await;
    store.wait_listed("--state outstanding --sink log", 3).await;
}

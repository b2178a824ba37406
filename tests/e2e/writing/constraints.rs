//! An outbox refuses the rows that no relay could deliver, and accepts the others.

use bson::{Binary, Bson, Document, doc, spec::BinarySubtype};
use test_support::{Fixture, OUTBOX, Store, row, sql::Engine, store_test, with};

/// Inserts a MongoDB row with these `fields`, and returns the error, if any.
async fn insert_document(fixture: &Fixture, fields: Document) -> Option<String> {
    let result = fixture
        .collection()
        .insert_one(with(row(doc! {}), fields))
        .await;
    result.err().map(|error| error.to_string())
}

/// Inserts an event with this `name`, and returns the error, if any.
async fn insert_named(fixture: &Fixture, id: &str, name: &str) -> Option<String> {
    let Store::Sql(database) = &fixture.store else {
        let fields = doc! { "_id": id, "event": { "name": name, "payload": 1 } };
        return insert_document(fixture, fields).await;
    };
    let insert = format!("INSERT INTO {OUTBOX} (event_id, name, payload) VALUES (?, ?, '1')");
    let query = sqlx::query(database.engine.sql(&insert));
    let query = query.bind(id.to_owned()).bind(name.to_owned());
    let result = query.execute(&database.pool).await;
    result.err().map(|error| error.to_string())
}

#[store_test(mongodb, sql, core, every_store)]
async fn only_deliverable_names_are_accepted() {
    let fixture = Fixture::new().await.with_sink("all", "");
    let spaces = ('\0'..='\u{ffff}').filter(|c| c.is_whitespace());
    let mut invalid = Vec::from_iter(spaces.map(|space| format!("placed{space}")));
    invalid.extend(["Order Placed", "", "a*", "a/b", &"é".repeat(129)].map(String::from));
    let expected = match Engine::current() {
        None => "failed validation",
        Some(Engine::MySql | Engine::MariaDb) => "_chk_name_",
        Some(_) => "name must have 1 to 128 characters, without whitespace, * or /",
    };
    for name in invalid {
        let error = insert_named(&fixture, "invalid", &name).await;
        let is_expected = error.as_ref().is_some_and(|it| it.contains(expected));
        assert!(is_expected, "{name:?}: {error:?}");
    }

    let mut ids = Vec::new();
    for name in [
        "a",
        "Order.Placed-v2:[à]",
        "a\u{200b}\u{180e}",
        &"😀".repeat(128),
    ] {
        let id = format!("valid-{}", ids.len());
        assert_eq!(insert_named(&fixture, &id, name).await, None, "{name:?}");
        ids.push(id);
    }
    let _sidecar = fixture.start();
    fixture.wait_received("all", &ids).await;
    assert!(!fixture.received("all").contains(&"invalid".into()));
}

#[store_test(sql, every_store)]
async fn inconsistent_rows_are_refused() {
    let fixture = Fixture::new().await;
    for (columns, values) in [
        ("payload_bytes", "{bytes}"),
        (
            "payload, payload_bytes, content_type",
            "'1', {bytes}, 'a/b'",
        ),
        ("payload_bytes, content_type", "{bytes}, 'protobuf'"),
        ("payload_bytes, content_type", "{bytes}, 'a/é'"),
        ("content_type", "'a/b'"),
        ("payload, headers", "'1', '[]'"),
        ("payload, headers", "'1', '\"a\"'"),
        ("payload, event_id", "'1', ''"),
        ("payload, msg_key", "'1', ''"),
        ("payload, lane", "'1', 128"),
        ("payload, state", "'1', 3"),
        ("payload, state, delivery", "'1', 4, '{}'"),
    ] {
        let bytes = match fixture.sql().engine {
            Engine::Postgres => "'\\x00'",
            _ => "x'00'",
        };
        let values = values.replace("{bytes}", bytes);
        let insert = format!("INSERT INTO {OUTBOX} (name, {columns}) VALUES ('placed', {values})");
        let query = sqlx::query(sqlx::AssertSqlSafe(insert));
        let error = query.execute(&fixture.sql().pool).await.expect_err(&values);
        assert!(!error.to_string().contains("syntax"), "{error}");
    }
}

#[store_test(mongodb, core)]
async fn inconsistent_documents_are_refused() {
    let fixture = Fixture::new().await;
    let bytes = |subtype, length| Binary {
        subtype,
        bytes: vec![7; length],
    };
    let binary = |content_type: Bson| {
        let payload = bytes(BinarySubtype::Generic, 1);
        doc! { "event": { "name": "placed", "payload": payload, "contentType": content_type } }
    };
    for (fields, is_valid) in [
        (binary("a/b".into()), true),
        (binary(Bson::Null), true),
        (binary("protobuf".into()), false),
        (binary(7.into()), false),
        (doc! { "_id": bytes(BinarySubtype::Uuid, 16) }, true),
        (doc! { "_id": bson::oid::ObjectId::new() }, true),
        (doc! { "_id": bytes(BinarySubtype::UuidOld, 16) }, false),
        (doc! { "_id": bytes(BinarySubtype::Generic, 8) }, false),
        (doc! { "_id": 7 }, false),
        (doc! { "pending": f64::NAN }, false),
        (doc! { "pending": f64::INFINITY }, false),
    ] {
        let error = insert_document(&fixture, fields.clone()).await;
        assert_eq!(error.is_none(), is_valid, "{fields}: {error:?}");
    }
}

#[store_test(postgres, every_store)]
async fn missing_trigger_is_reported_and_restored() {
    let fixture = Fixture::new().await.with_sink("all", "");
    let drop = format!("DROP TRIGGER toa_outbox_check ON {OUTBOX}");
    fixture.sql().execute(&drop).await;
    let report = fixture.try_run(&["check"]).await.stdout;
    assert!(report.contains("toa_outbox_check"), "{report}");
    fixture.run(&["init", OUTBOX]).await;
    assert!(insert_named(&fixture, "invalid", "").await.is_some());
}

#[store_test(sqlite)]
async fn usage_counts_binary_payloads() {
    let fixture = Fixture::new().await;
    let usage = format!("SELECT bytes FROM {OUTBOX}_usage");
    for id in ["finished", "deleted"] {
        let insert = format!(
            "INSERT INTO {OUTBOX} (event_id, name, content_type, payload_bytes) \
             VALUES ('{id}', 'placed', 'a/b', zeroblob(1000))"
        );
        fixture.sql().execute(&insert).await;
    }
    assert_eq!(fixture.sql().count(&usage).await, 2000);
    let delete = format!("DELETE FROM {OUTBOX} WHERE event_id = 'deleted'");
    fixture.sql().execute(&delete).await;
    assert_eq!(fixture.sql().count(&usage).await, 1000);
    let finish = format!("UPDATE {OUTBOX} SET state = 3, delivery = '{{}}', done_at = 1");
    fixture.sql().execute(&finish).await;
    assert_eq!(fixture.sql().count(&usage).await, 0);
}

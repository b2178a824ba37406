//! Every row is accepted and delivered, whatever its values and the types of its columns.

use serde_json::{Value, json};
use test_support::{Fixture, engine, sql::Engine, store_test};

use super::{COLUMNS, INIT, binary, deliver, init_with, serial_id, setup};

const TEXT: &str = "text/plain; charset=utf-8";

/// Inserts the values of [`COLUMNS`].
async fn insert(fixture: &Fixture, row: [Option<&str>; 5]) {
    let query = sqlx::query(engine().sql("INSERT INTO legacy VALUES (?, ?, ?, ?, ?)"));
    let query = row
        .iter()
        .fold(query, |it, value| it.bind(value.map(str::to_owned)));
    query.execute(&fixture.sql().pool).await.unwrap();
}

async fn insert_payload(fixture: &Fixture, payload: Option<&str>) {
    insert(fixture, [None, None, None, None, payload]).await;
}

/// The first half is written before the trigger exists, because the copy has its own statement.
#[store_test(sql, every_store)]
async fn ids_keys_and_names_are_normalized_and_kept_in_headers() {
    let (mut fixture, _) = setup(COLUMNS).await;
    let (long_key, long_name) = ("ü".repeat(128), "é".repeat(129));
    let backslashes = "\\".repeat(16);
    // The key and the name, and the name of the event.
    let rows = [
        (Some("7"), Some("OrderPlaced"), "OrderPlaced"),
        (Some(""), Some("Order placed/v2*"), "Order_placed_v2_"),
        (
            Some(" "),
            Some("a\tb\u{85}c\u{a0}d\u{3000}😀"),
            "a_b_c_d_😀",
        ),
        (Some(&long_key), Some(&long_name), &long_name[..256]),
        (Some(r#"{"a":"\'"}"#), Some(""), "event"),
        (Some(&backslashes), Some("a"), "a"),
        (None, None, "event"),
    ];
    for _ in 0..2 {
        for (key, name, _) in rows {
            insert(
                &fixture,
                [Some("reused"), Some("order"), key, name, Some("1")],
            )
            .await;
        }
        fixture
            .run("init --from legacy --unsent true --order-by=id")
            .await;
    }
    let messages = deliver(&mut fixture).await;
    assert_eq!(messages.len(), 2 * rows.len());
    for (key, name, label) in rows {
        let headers =
            json!({ "id": "reused", "aggregatetype": "order", "aggregateid": key, "type": name });
        let found = Vec::from_iter(messages.iter().filter(|it| it["headers"] == headers));
        assert_eq!(found.len(), 2, "{headers}: {messages:#?}");
        assert_eq!(found[0]["entity"], found[1]["entity"]);
        assert_eq!([&found[0]["label"], &found[1]["label"]], [label; 2]);
        let entity = found[0]["entity"].as_str();
        match key {
            Some(key) if key.len() > 255 => assert!(entity.is_some_and(|it| it.len() <= 255)),
            _ => assert_eq!(entity, key.filter(|key| !key.is_empty())),
        }
    }
}

#[store_test(sql, every_store)]
async fn text_is_json_if_it_can_be() {
    let (mut fixture, _) = setup(COLUMNS).await;
    fixture.run(INIT).await;
    let wide = json!(vec![json!({}); 200]).to_string();
    let deep = "[".repeat(110) + &"]".repeat(110);
    let too_deep = "[".repeat(30_000) + &"]".repeat(30_000);
    let valid = [r#"{"a": "é\u0000"}"#, "7", &wide, &deep];
    let invalid = [
        "",
        "<é/>",
        "1.",
        "1e999",
        r#""\ud83d""#,
        r#"{"\u0000":1}"#,
        &too_deep,
    ];
    insert_payload(&fixture, None).await;
    for payload in valid.iter().chain(&invalid) {
        insert_payload(&fixture, Some(payload)).await;
    }
    let mut messages = deliver(&mut fixture).await.into_iter();
    for payload in ["null"].iter().chain(&valid) {
        let expected: Value = serde_json::from_str(payload).unwrap();
        assert_eq!(messages.next().unwrap()["body"], expected);
    }
    for payload in invalid {
        assert_eq!(binary(&messages.next().unwrap()), (TEXT, payload.into()));
    }
}

#[store_test(sql, every_store)]
async fn options_choose_the_form_of_the_payload() {
    let (mut fixture, _) = setup(COLUMNS).await;
    let (payload, schema) = (r#"{"a": "é\n"}"#, json!({ "type": "string" }));
    for options in [
        &["--content-type", "application/json"][..],
        &["--quote"],
        &["--quote", "--envelope", &schema.to_string()],
    ] {
        fixture.run(&init_with(options)).await;
        insert_payload(&fixture, Some(payload)).await;
        insert_payload(&fixture, None).await;
    }
    let messages = deliver(&mut fixture).await;
    assert_eq!(binary(&messages[0]), ("application/json", payload.into()));
    let bodies = Vec::from_iter(messages[1..].iter().map(|it| &it["body"]));
    let wrap = |payload| json!({ "schema": schema, "payload": payload });
    let expected = json!([null, payload, null, wrap(Some(payload)), wrap(None)]);
    assert_eq!(json!(bodies), expected);
}

#[store_test(sql, every_store)]
async fn columns_of_any_name_and_type_are_mapped() {
    const UUID: &str = "ff0102030405060708090a0b0c0d0efe";
    let (blob, json, literal): (_, _, fn(&str) -> String) = match engine() {
        Engine::Postgres => ("bytea", "jsonb", |hex| format!(r"'\x{hex}'")),
        Engine::Sqlite => ("blob", "text", |hex| format!("x'{hex}'")),
        _ => ("blob", "json", |hex| format!("x'{hex}'")),
    };
    let (mut fixture, _) = setup(COLUMNS).await;
    let quote = |sql: String| match engine() {
        Engine::MySql | Engine::MariaDb => sql.replace('@', "`"),
        _ => sql.replace('@', "\""),
    };
    let create = format!(
        "CREATE TABLE @OutboxMessage@ ({}, @Key@ {blob}, @order@ integer, doc {json}, bin {blob})",
        serial_id()
    );
    fixture.execute(&quote(create)).await;
    let (key, bytes) = (literal(UUID), literal("00ff"));
    let insert = format!(
        r#"INSERT INTO @OutboxMessage@ (@Key@, @order@, doc, bin) VALUES ({key}, 5, '{{"a":1}}', {bytes})"#
    );
    for payload in ["payload=doc", "payload=bin"] {
        let init = "init --from OutboxMessage --header order --header raw=bin,meta=doc \
                    --column aggregatetype=none,type=none --column aggregateid=Key --column";
        let args = Vec::from_iter(init.split_whitespace().chain([payload]));
        fixture.run(&args).await;
        fixture.execute(&quote(insert.clone())).await;
    }
    let mut messages = deliver(&mut fixture).await;
    assert_eq!(messages[0]["body"], json!({ "a": 1 }));
    assert_eq!(
        binary(&messages[1]),
        ("application/octet-stream", vec![0, 255])
    );
    let key = "ff010203-0405-0607-0809-0a0b0c0d0efe";
    assert_eq!(messages[0]["entity"], key);
    let headers = messages[0]["headers"].as_object_mut().unwrap();
    let meta = headers.remove("meta").unwrap();
    assert_eq!(meta.as_str().unwrap().replace(' ', ""), r#"{"a":1}"#);
    let key = "/wECAwQFBgcICQoLDA0O/g==";
    let expected = json!({ "id": "1", "aggregateid": key, "order": "5", "raw": "AP8=" });
    assert_eq!(json!(headers), expected);
}

/// One row is written before the trigger exists, because the copy has its own statement.
#[store_test(sql, every_store)]
async fn generated_columns_are_copied() {
    for kind in ["VIRTUAL", "STORED"] {
        let fields = ["id", "aggregatetype", "aggregateid", "type", "payload"];
        let columns = fields.iter().zip(1..).map(|(field, start)| {
            format!("{field} text GENERATED ALWAYS AS (substr(digits, {start})) {kind}")
        });
        let columns = format!("digits text, {}", Vec::from_iter(columns).join(", "));
        let (mut fixture, _) = setup(&columns).await;
        let insert = "INSERT INTO legacy (digits) VALUES ('123456')";
        fixture.execute(insert).await;
        let init = init_with(&["--unsent", "true", "--order-by=id"]);
        fixture.run(&init).await;
        fixture.execute(insert).await;

        let messages = deliver(&mut fixture).await;
        assert_eq!(messages.len(), 2);
        let headers = json!({ "id": "123456", "aggregatetype": "23456", "aggregateid": "3456", "type": "456" });
        for message in messages {
            let actual = ["headers", "entity", "label", "body"].map(|field| &message[field]);
            assert_eq!(json!(actual), json!([headers, "3456", "456", 56]), "{kind}");
        }
    }
}

#[store_test(mysql, mariadb, every_store)]
async fn other_character_sets_are_converted() {
    let columns = COLUMNS.replace("text", "text CHARACTER SET latin1");
    let (mut fixture, _) = setup(&columns).await;
    fixture.run(INIT).await;
    insert(&fixture, ["é", "é", "é", "é", r#""é""#].map(Some)).await;
    let message = &deliver(&mut fixture).await[0];
    for value in [&message["label"], &message["entity"], &message["body"]] {
        assert_eq!(value, "é");
    }
}

//! The read-only commands: `list`, `show` and `status`.

use std::process::Stdio;

use bson::{Bson, doc, oid::ObjectId};
use test_support::state;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};

use crate::commands::fixture::{Fixture, altered, outstanding_for, published, row, run, with};

#[tokio::test]
async fn list_sorts_oldest_first_across_components() {
    let fixture = Fixture::new().await;
    fixture
        .insert([
            row("b", 1200),
            row("d", 300),
            row("soon", -3600),
            published(row("done", 5400)),
        ])
        .await;
    let cups = fixture
        .database
        .collection(&format!("{}_cups_outbox", fixture.namespace));
    cups.insert_many([row("a", 1800), with(row("c", 600), "lane", 100)])
        .await
        .unwrap();

    let list_ids = async |args: &[&str]| {
        let args = [&["list", "--json"], args].concat();
        let rows = fixture.run(&args).await.assert_code(0).json();
        let id = |row: &serde_json::Value| row["id"].as_str().unwrap().to_owned();
        rows.iter().map(id).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(list_ids(&[]).await, "a b c d soon");
    assert_eq!(list_ids(&["--limit", "2"]).await, "a b");
    assert_eq!(list_ids(&["--older-than", "7m"]).await, "a b c");
    assert_eq!(list_ids(&["--lane", "100"]).await, "c");
    assert_eq!(
        list_ids(&["--component", &fixture.component()]).await,
        "b d soon"
    );
    assert_eq!(list_ids(&["--state", "delivered"]).await, "done");
    assert_eq!(
        list_ids(&["--state", "all", "--limit", "0"]).await,
        "a b c d done soon"
    );
    assert_eq!(
        list_ids(&["--where", r#"{"_id": {"$gt": "b"}}"#]).await,
        "c d soon"
    );
    assert_eq!(
        list_ids(&["--where", r#"{"event.state.material": "glass"}"#]).await,
        ""
    );

    let plain = fixture.run(&["list", "--limit", "1"]).await.assert_code(0);
    let columns: Vec<&str> = plain.line("a").split('\t').collect();
    assert_eq!(
        columns[..3],
        ["a", &format!("{}.cups", fixture.namespace), "3"]
    );
    assert!(
        columns[3].starts_with("due for 3") && columns[4..] == ["-", "-", "all"],
        "{columns:?}"
    );
}

/// `status` counts these rows, so an operator must be able to find them.
#[tokio::test]
async fn list_includes_rows_with_broken_delivery_lists() {
    let fixture = Fixture::new().await;
    let empty = with(row("empty", 2), "deliveries", Bson::Array(Vec::new()));
    let unparsable = with(row("unparsable", 1), "dead", vec![doc! { "sink": "amqp" }]);
    fixture
        .insert([empty, with(unparsable, "published", true)])
        .await;

    for (state, expected) in [
        ("outstanding", &["empty"][..]),
        ("dead", &["unparsable"][..]),
        ("all", &["empty", "unparsable"][..]),
    ] {
        let output = fixture.run(&["list", "--json", "--state", state]).await;
        let rows = output.assert_code(0).json();
        let mut ids = Vec::from_iter(rows.iter().map(|row| row["id"].as_str().unwrap()));
        ids.sort_unstable();
        assert_eq!(ids, expected, "{state}");
    }
}

#[tokio::test]
async fn list_filters_by_label() {
    let fixture = Fixture::new().await;
    fixture
        .insert([
            row("all", 3),
            outstanding_for(row("created", 2), ["amqp/created"]),
            outstanding_for(row("deleted", 1), ["amqp/deleted"]),
        ])
        .await;
    let output = fixture
        .run(&["list", "--event", "created"])
        .await
        .assert_code(0);
    assert_eq!(output.stdout.lines().count(), 2, "{output:?}");
    assert!(output.line("created").ends_with("amqp/created"));
}

/// A row without `deliveries` is outstanding for every sink registered on its collection.
#[tokio::test]
async fn list_filters_by_sink() {
    let fixture = Fixture::new().await;
    let amqp_row = outstanding_for(row("others", 3), ["amqp/created"]);
    fixture.insert([row("new", 4), amqp_row]).await;
    state::register(&fixture.rows(), "till/created", false).await;
    let cups = fixture
        .database
        .collection(&format!("{}_cups_outbox", fixture.namespace));
    let sink_row = outstanding_for(row("partial", 2), ["till/created"]);
    cups.insert_many([row("cup", 5), sink_row]).await.unwrap();

    let output = fixture
        .run(&["list", "--sink", "till"])
        .await
        .assert_code(0);
    let ids = output.stdout.lines().map(|line| line.split('\t').next());
    let ids: Vec<&str> = ids.flatten().collect();
    assert_eq!(ids, ["new", "partial"], "{output:?}");
    let typo = fixture
        .run(&["list", "--sink", "tell"])
        .await
        .assert_code(2);
    assert_eq!(typo.stdout, "", "{typo:?}");
    let expected = "unknown sink; expected one of till";
    assert!(typo.stderr.contains(expected), "{typo:?}");
}

#[tokio::test]
async fn list_shows_why_rows_are_unreadable() {
    let fixture = Fixture::new().await;
    let unreadable = [
        with(row("lane", 1), "lane", 128),
        with(row("fraction", 1), "lane", 1.5),
        with(row("pending", 1), "pending", "now"),
        with(row("nan", 1), "pending", f64::NAN),
        with(row("missing", 1), "published", Bson::Null),
        with(row("undated", 1), "published", true),
        with(row("event", 1), "event", 1),
        with(row("deliveries-item", 1), state::DELIVERIES, vec![1]),
        with(
            row("deliveries-string", 1),
            state::DELIVERIES,
            "amqp/created",
        ),
        row(7, 1),
        row(
            bson::Binary {
                subtype: bson::spec::BinarySubtype::Generic,
                bytes: vec![1; 16],
            },
            1,
        ),
    ];
    let count = unreadable.len();
    fixture.insert(unreadable).await;
    fixture
        .insert([
            row("fine", 1),
            row(bson::Uuid::new(), 1),
            row(ObjectId::new(), 1),
            published(row("done", 1)),
        ])
        .await;
    let entries = fixture
        .run(&["list", "--state", "unreadable", "--json"])
        .await
        .assert_code(0)
        .json();
    assert_eq!(entries.len(), count, "{entries:#?}");
    for row in entries {
        assert!(row["problem"].is_string(), "{row}");
    }
}

#[tokio::test]
async fn altered_rows_are_listed_but_not_replayed() {
    let fixture = Fixture::new().await;
    fixture
        .insert([row("fine", 1), altered(), with(altered(), "_id", "stray")])
        .await;
    let update = doc! { "$set": { "lane": 128 } };
    fixture
        .rows()
        .update_one(doc! { "_id": "stray" }, update)
        .await
        .unwrap();
    for limit in ["0", "2"] {
        let output = fixture
            .run(&["list", "--state", "unreadable", "--json", "--limit", limit])
            .await;
        let entries = output.assert_code(0).json();
        let mut ids: Vec<_> = entries
            .iter()
            .map(|row| row["id"].as_str().unwrap())
            .collect();
        ids.sort_unstable();
        assert_eq!(ids, ["altered", "stray"], "each row should be listed once");
    }
    let output = fixture.run(&["show", "altered"]).await.assert_code(0);
    assert!(output.line("unreadable: ").contains("digest"), "{output:?}");
    assert!(!output.stdout.contains("amqp/created"), "{output:?}");
    state::register(&fixture.rows(), "amqp/created", false).await;
    let replay = fixture.run(&["replay", "altered"]).await.assert_code(1);
    assert!(format!("{replay:?}").contains("digest"), "{replay:?}");
}

#[tokio::test]
async fn integrity_reports_rows_without_digest() {
    let fixture = Fixture::new().await;
    fixture.insert([row("bare", 1)]).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let toml = format!(
        "[[component]]\nnamespace = {:?}\nname = \"pots\"\nintegrity = true\n",
        fixture.namespace
    );
    std::fs::write(file.path(), toml).unwrap();
    let config = file.path().to_str().unwrap();
    let output = fixture
        .run(&[
            "list",
            "--state",
            "unreadable",
            "--json",
            "--config",
            config,
        ])
        .await;
    let entries = output.assert_code(0).json();
    assert_eq!(entries.len(), 1, "{entries:?}");
    assert!(
        entries[0]["problem"]
            .as_str()
            .unwrap()
            .contains("integrity = true"),
        "{entries:?}"
    );
    let check = fixture
        .run(&["check", "--config", config])
        .await
        .assert_code(1);
    assert!(
        check.line("rows are malformed").contains("row bare: "),
        "{check:?}"
    );
    let lenient = fixture
        .run(&["list", "--state", "unreadable", "--json"])
        .await
        .assert_code(0);
    assert!(lenient.json().is_empty());
}

#[tokio::test]
async fn list_succeeds_when_stdout_is_closed() {
    let fixture = Fixture::new().await;
    fixture
        .insert((0..5000).map(|number| row(format!("row-{number}"), 1)))
        .await;
    let mut command = fixture.command(&["list", "--limit", "0"]);
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    lines.next_line().await.unwrap().expect("a row");
    drop(lines);
    let status = child.wait().await.unwrap();
    let mut stderr = String::new();
    child
        .stderr
        .take()
        .unwrap()
        .read_to_string(&mut stderr)
        .await
        .unwrap();
    assert!(status.success() && stderr.is_empty(), "{status}: {stderr}");
}

#[tokio::test]
async fn show_accepts_any_id_format() {
    let fixture = Fixture::new().await;
    let (uuid, object_id) = (bson::Uuid::new(), ObjectId::new());
    let simple = uuid.to_string().replace('-', "");
    fixture
        .insert([
            row(uuid, 1),
            row(object_id, 1),
            row("any thing", 1),
            row(7, 1),
        ])
        .await;
    for id in [&uuid.to_string(), &simple, &object_id.to_hex(), "any thing"] {
        let entry = &fixture
            .run(&["show", id, "--json"])
            .await
            .assert_code(0)
            .json()[0];
        let message = &entry["messages"][0];
        assert_eq!(
            message["destination"],
            fixture.exchange("created"),
            "{entry}"
        );
        assert_eq!(message["body"], serde_json::json!({ "material": "clay" }));
        assert_eq!(message["properties"]["delivery_mode"], 2);
        assert_eq!(message["properties"]["app_id"], fixture.component());
        assert!(entry["messages"][1]["skipped"].is_string(), "{entry}");
    }
    let output = fixture.run(&["show", &simple]).await.assert_code(0);
    output.line(&format!("\"message_id\": \"{uuid}\""));
    let malformed = fixture.run(&["show", "7"]).await.assert_code(0);
    malformed.line("unreadable: row 7: _id is not a UUID");
    let missing = fixture.run(&["show", "8"]).await.assert_code(1);
    assert!(missing.stderr.contains("no row 8"), "{missing:?}");
}

#[tokio::test]
async fn status_reports_backlog_and_owners() {
    let fixture = Fixture::new().await;
    fixture
        .run(&["init", &fixture.outbox()])
        .await
        .assert_code(0);
    let scheduled = |row: bson::Document| {
        let due = bson::DateTime::from_millis(row.get_i64("pending").unwrap());
        with(row, "notBefore", due)
    };
    fixture
        .insert([
            row("a", 100),
            with(row("b", 1), "lane", 64),
            // The first is reserved for its writer. Only `notBefore` tells the second from it.
            row("reserved", -50),
            scheduled(row("soon", -50)),
            scheduled(row("later", -3600)),
            published(row("done", 1)),
        ])
        .await;
    fixture
        .insert_group(&[("one", &["amqp/created"]), ("two", &["amqp/created"])])
        .await;
    let lines = fixture
        .run(&["status", "--json"])
        .await
        .assert_code(0)
        .json();
    let status = &lines[0];
    assert_eq!(status["component"], fixture.component());
    assert_eq!(
        (&status["unpublished"], &status["due"], &status["published"]),
        (&3.into(), &2.into(), &1.into())
    );
    assert_eq!(status["scheduled"], 2);
    for command in [&["list", "later"], &["show", "later"]] {
        let output = fixture.run(command).await.assert_code(0);
        assert!(output.stdout.contains("scheduled"), "{output:?}");
    }
    assert!(
        (100..130).contains(&status["oldestSeconds"].as_i64().unwrap()),
        "{status}"
    );
    let owners = status["owners"].as_array().unwrap();
    assert_eq!(
        owners[0],
        serde_json::json!({ "sink": "amqp", "instance": "one", "alive": false, "lanes": 64, "unpublished": 1 })
    );
    assert_eq!(owners[1]["unpublished"], 2);
    assert_eq!(lines[1]["state"], "up");

    let table = fixture.run(&["status"]).await.assert_code(0);
    table.line("0 of 2 alive");
    assert!(table.line("broker amqp://127.0.0.1").ends_with("up"));
    assert!(
        table.stdout.is_ascii(),
        "piped output should have no box-drawing characters: {table:?}"
    );
}

#[tokio::test]
async fn status_works_without_broker_or_index() {
    let mut fixture = Fixture::new().await;
    fixture.insert([row("a", 100)]).await;
    let mut command = fixture.command(&["status"]);
    command.env_remove("TOA_OUTBOX_AMQP");
    run(command).await.assert_code(0).line("not checked");
    fixture.amqp = "amqp://me:hunter2@127.0.0.1:1".into();
    let output = fixture.run(&["status"]).await.assert_code(0);
    assert!(
        output
            .line("broker amqp://127.0.0.1:1")
            .contains("unreachable")
            && !output.stdout.contains("hunter2")
    );
    let status = &fixture
        .run(&["status", "--json"])
        .await
        .assert_code(0)
        .json()[0];
    assert_eq!(status["unpublished"], 1);
    fixture.database.drop().await.unwrap();
    let count = fixture
        .database
        .collection::<bson::Document>("x")
        .count_documents(doc! {})
        .await;
    assert_eq!(count.unwrap(), 0);
}

#[tokio::test]
async fn inspection_needs_no_webhook_credentials() {
    let mut fixture = Fixture::new().await;
    fixture.amqp = String::new();
    fixture.insert([row("a", 100)]).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let sink = "name = 'hook'\nkind = 'http'\nurl = 'http://a'\nsecret_file = '/no/such'";
    std::fs::write(file.path(), format!("[[sink]]\n{sink}")).unwrap();
    let path = file.path().to_str().unwrap();
    for command in ["status", "list"] {
        let output = fixture.run(&[command, "--config", path]).await;
        let output = output.assert_code(0);
        assert!(!output.stdout.contains("--amqp"), "{output:?}");
    }
    for command in ["run", "check", "config"] {
        let output = fixture.run(&[command, "--config", path]).await;
        let output = output.assert_code(2);
        assert!(output.stderr.contains("sink[0].secret_file"), "{output:?}");
    }
}

#[tokio::test]
async fn published_row_is_shown_as_delivered() {
    let fixture = Fixture::new().await;
    fixture.insert([published(row("done", 1))]).await;
    let entry = &fixture
        .run(&["show", "done", "--json"])
        .await
        .assert_code(0)
        .json()[0];
    assert_eq!(
        entry["messages"][0]["delivery"]["state"], "delivered",
        "{entry}"
    );
    assert_eq!(entry["outbox"], fixture.outbox());
    let output = fixture.run(&["show", "done"]).await.assert_code(0);
    assert!(output.line(" created ").contains("delivered"), "{output:?}");
}

#[tokio::test]
async fn decimal_fields_are_parsed_as_numbers() {
    let fixture = Fixture::new().await;
    let decimal = |number: &str| number.parse::<bson::Decimal128>().unwrap();
    let due = bson::DateTime::now().timestamp_millis() - 60_000;
    let decimal_row = with(row("x", 0), "pending", decimal(&due.to_string()));
    fixture
        .insert([with(decimal_row, "lane", decimal("3"))])
        .await;
    let entry = &fixture.run(&["list", "--json"]).await.assert_code(0).json()[0];
    assert_eq!(entry["lane"], 3, "{entry}");
    assert!(entry["pending"].is_string(), "{entry}");
    let status = &fixture
        .run(&["status", "--json"])
        .await
        .assert_code(0)
        .json()[0];
    assert!(
        status["oldestSeconds"]
            .as_i64()
            .is_some_and(|age| age >= 60),
        "{status}"
    );
}

#[tokio::test]
async fn reads_use_primary_despite_read_preference() {
    let mut fixture = Fixture::new().await;
    fixture.insert([row("x", 1)]).await;
    fixture.mongodb = format!("{}&readPreference=secondary", fixture.mongodb);
    fixture.run(&["show", "x"]).await.assert_code(0);
    fixture.run(&["list"]).await.assert_code(0).line("due for");
}

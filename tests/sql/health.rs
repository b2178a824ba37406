//! The health report is truthful, and `check` fails whenever `run` cannot start.

use std::net::TcpListener;

use serde_json::Value;
use test_support::{TIMEOUT, eventually, sql::Engine, store_test};

use crate::fixture::{Fixture, component, engine, insert_into, wait_page};

const LISTEN: (&str, &str) = ("LISTEN", "127.0.0.1:0");

/// Waits until `status` shows `state` for `sink` in `outbox`, and returns that line.
async fn wait_state(fixture: &Fixture, sink: &str, outbox: Option<&str>, state: &str) -> Value {
    let description = format!("{sink} of {outbox:?} is {state}");
    eventually(TIMEOUT, &description, async || {
        let lines = fixture.run(&["status", "--json"]).await.json();
        let is_sink = |line: &&Value| line["sink"] == sink && line["outbox"].as_str() == outbox;
        let line = lines.iter().find(is_sink).filter(|it| it["state"] == state);
        line.cloned().ok_or(format!("{lines:#?}"))
    })
    .await
}

#[store_test(sqlite)]
#[tokio::test]
async fn entity_labels_are_not_shown() {
    let mut fixture = Fixture::new().await;
    fixture.config.clear();
    fixture.add_sink("all", "");
    fixture.run(&["init", "--name", "shop.orders"]).await;
    fixture.add_sink("some", "events = ['shop.orders.pl*']");
    fixture.insert("first").await;
    let sidecar = fixture.start_with(&[LISTEN]);
    fixture.wait_drained().await;
    for (sink, events) in [("all", "*"), ("some", "pl*")] {
        let line = wait_state(&fixture, sink, Some("outbox"), "healthy").await;
        assert_eq!(line["events"], serde_json::json!([events]), "{line}");
    }
    wait_page(&sidecar, "/metrics", 200, "event=\"placed\"").await;
    let (_, metrics) = sidecar.get("/metrics").await;
    assert!(!metrics.contains("event=\"created\""), "{metrics}");
}

#[store_test(sql)]
#[tokio::test]
async fn unmatched_pattern_is_an_issue_on_every_surface() {
    let mut fixture = Fixture::new().await;
    fixture.config.clear();
    fixture.add_sink("partner", "events = ['shop.orders.*']");
    fixture.insert("first").await;
    let cause = "pattern \"shop.orders.*\" matches no event of any outbox";
    fixture.run(&["status"]).await.line(cause);

    let sidecar = fixture.start_with(&[LISTEN]);
    wait_page(&sidecar, "/", 200, "matches no event of any outbox").await;
    let series = "toa_outbox_issues{kind=\"unmatched\",severity=\"warning\"} 1";
    wait_page(&sidecar, "/metrics", 200, series).await;
    assert!(
        fixture
            .run(&["check"])
            .await
            .line(cause)
            .starts_with("warning")
    );

    // The registry knows the pattern too.
    fixture.config.clear();
    let sink = wait_state(&fixture, "partner", None, "idle").await;
    assert_eq!(sink["issues"][0]["kind"], "unmatched", "{sink}");
    eventually(TIMEOUT, "the outbox has no sink", async || {
        let status = fixture.run(&["status"]).await.stdout;
        status.contains("warning: outbox: no sink gets its events")
    })
    .await;
}

/// Returns the README's first code block in `language` after `heading`.
fn readme_block(heading: &str, language: &str) -> &'static str {
    let (_, section) = include_str!("../../README.md").split_once(heading).unwrap();
    let (_, block) = section.split_once(&format!("```{language}\n")).unwrap();
    block.split_once("```").unwrap().0
}

#[store_test(sql)]
#[tokio::test]
async fn readme_sql_and_webhook_examples_combine() {
    const SQL: &str = "### With a SQL database";
    let mut fixture = Fixture::empty().await;
    fixture.config = readme_block("### A webhook", "toml")
        .replace(
            "https://partner.example/hooks",
            &fixture.hook.url("/partner"),
        )
        .replace("${PARTNER_TOKEN}", "token");
    let (init, _) = readme_block(SQL, "sh").split_once('#').unwrap();
    let init = init.replace("--store postgres://localhost/shop", "");
    let args = Vec::from_iter(init.split_whitespace().skip(1));
    fixture.run(&args).await;
    let _sidecar = fixture.start();
    fixture.database.execute(readme_block(SQL, "sql")).await;
    fixture.wait_drained().await;
    assert_eq!(fixture.distinct("partner"), 1);
    wait_state(&fixture, "partner", Some("outbox"), "healthy").await;
}

#[store_test(sql)]
#[tokio::test]
async fn sink_that_nothing_serves_is_shown() {
    let fixture = Fixture::new().await;
    let sink = wait_state(&fixture, "hook", None, "down").await;
    assert_eq!(sink["issues"][0]["kind"], "unregistered", "{sink}");
}

#[store_test(sql)]
#[tokio::test]
async fn failing_updates_are_not_cleared_by_polls_or_another_outbox() {
    let fixture = Fixture::new().await;
    let database = &fixture.database;
    fixture.run(&["init", "cups_outbox"]).await;
    let trigger = "CREATE TRIGGER refuse BEFORE UPDATE ON outbox FOR EACH ROW";
    let (create, drop) = match engine() {
        Engine::Postgres => (
            format!(
                "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql \
                 AS 'BEGIN RAISE ''frozen''; END'; {trigger} EXECUTE FUNCTION refuse()"
            ),
            "DROP TRIGGER refuse ON outbox",
        ),
        Engine::Sqlite => (
            format!("{trigger} BEGIN SELECT RAISE(ABORT, 'frozen'); END"),
            "DROP TRIGGER refuse",
        ),
        _ => (
            format!("{trigger} SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'frozen'"),
            "DROP TRIGGER refuse",
        ),
    };
    fixture.insert("pot").await;
    database.execute(&insert_into("cups_outbox", "cup")).await;
    database.execute(&create).await;
    let sidecar = fixture.start_with(&[LISTEN]);
    fixture.wait_received("hook", "pot").await;

    wait_state(&fixture, "hook", Some("cups_outbox"), "healthy").await;
    let sink = wait_state(&fixture, "hook", Some("outbox"), "down").await;
    let issue = &sink["issues"][0];
    assert_eq!(issue["kind"], "recording_failing", "{sink}");
    assert!(issue["cause"].to_string().contains("frozen"), "{sink}");
    wait_page(&sidecar, "/readyz", 503, "frozen").await;

    database.execute(drop).await;
    wait_state(&fixture, "hook", Some("outbox"), "healthy").await;
    wait_page(&sidecar, "/readyz", 200, "lanes: ok: 128").await;
}

#[store_test(sql)]
#[tokio::test]
async fn check_fails_on_conflicting_order() {
    let mut fixture = Fixture::new().await;
    let sidecar = fixture.start();
    sidecar.wait_for_log("sink is active").await;
    assert!(sidecar.stop().await.success());
    fixture.config += "order = 'commit'\n";
    for command in ["run", "check"] {
        fixture.assert_fails(&[command], "it is registered").await;
    }
}

#[store_test(sql)]
#[tokio::test]
async fn check_fails_on_missing_declared_table() {
    let mut fixture = Fixture::new().await;
    fixture.config = format!("auto_migrate = false\n{}", component("events")) + &fixture.config;
    for command in ["run", "check"] {
        fixture.assert_fails(&[command], "belongs to it").await;
    }
}

#[store_test(sqlite)]
#[tokio::test]
async fn check_fails_on_too_many_routes() {
    let mut fixture = Fixture::new().await;
    fixture.config += &component("outbox");
    for index in 0..130 {
        fixture.add_sink(&format!("sink{index}"), "");
    }
    fixture.add_sink("ordered", "order = 'commit'");
    for command in ["run", "check"] {
        fixture.assert_fails(&[command], "at most 128").await;
    }
}

#[store_test(postgres)]
#[tokio::test]
async fn check_fails_on_read_only_database() {
    let fixture = Fixture::new().await;
    let name = &fixture.database.name;
    let alter = format!("ALTER DATABASE {name} SET default_transaction_read_only = on");
    fixture.database.execute(&alter).await;
    for command in ["run", "check"] {
        fixture.assert_fails(&[command], "read-only").await;
    }
}

#[store_test(sqlite)]
#[tokio::test]
async fn check_fails_on_taken_port_unless_a_relay_has_it() {
    let fixture = Fixture::new().await;
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = other.local_addr().unwrap().to_string();
    for command in ["run", "check"] {
        let args = [command, "--listen", &address];
        fixture.assert_fails(&args, "failed to listen").await;
    }
    let address = format!("127.0.0.1:{}", test_support::ports::allocate(1));
    let sidecar = fixture.start_with(&[("LISTEN", &address)]);
    wait_page(&sidecar, "/livez", 200, "").await;
    fixture.run(&["check", "--listen", &address]).await;
}

#[store_test(postgres)]
#[tokio::test]
async fn unusable_replica_identity_fails_check() {
    let fixture = Fixture::new().await;
    fixture.run(&["init", "--ordered"]).await;
    let set_identity = async |table: &str, identity: &str| {
        let sql = format!("ALTER TABLE {table} REPLICA IDENTITY {identity}");
        fixture.database.execute(&sql).await;
    };
    fixture
        .database
        .execute("CREATE PUBLICATION everything FOR ALL TABLES")
        .await;
    fixture.run(&["check"]).await;
    for table in ["outbox", "outbox_deliveries", "outbox_keys", "outbox_meta"] {
        set_identity(table, "NOTHING").await;
        let remedy = format!("ALTER TABLE \"{table}\" REPLICA IDENTITY DEFAULT");
        fixture.assert_fails(&["check"], &remedy).await;
        set_identity(table, "DEFAULT").await;
    }

    // The generated columns are then part of the identity, but not published.
    set_identity("outbox", "FULL").await;
    fixture
        .assert_fails(&["check"], "REPLICA IDENTITY DEFAULT")
        .await;
    fixture.insert("pot").await;
    let _sidecar = fixture.start();
    eventually(TIMEOUT, "the database is the likely cause", async || {
        let status = fixture.run(&["status"]).await.stdout;
        let is_blamed = |line: &str| line.contains("  database  ");
        let is_shown = status.lines().any(is_blamed) && status.contains("REPLICA IDENTITY DEFAULT");
        is_shown.then_some(()).ok_or(status)
    })
    .await;
    set_identity("outbox", "DEFAULT").await;
    fixture.wait_drained().await;
    wait_state(&fixture, "hook", Some("outbox"), "healthy").await;
}

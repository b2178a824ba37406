//! `check` detects each kind of problem and suggests a fix.

use std::{io::Write, time::Duration};

use bson::doc;
use lapin::{Connection, ConnectionProperties, ExchangeKind};
use mongodb::Client;
use rustix::time::ClockId;
use tempfile::NamedTempFile;
use test_support::{CliOutput, ClockOffset, Mongo, eventually, state, unique};
use toa_outbox::{Component, Label, Outbox, Settings};

use crate::commands::fixture::{Fixture, altered, outstanding_for, published, row, run, with};

const TIMEOUT: Duration = Duration::from_secs(30);

async fn declare_topic(uri: &str, name: &str) {
    let connection = Connection::connect(uri, ConnectionProperties::default())
        .await
        .unwrap();
    let channel = connection.create_channel().await.unwrap();
    let (options, arguments) = (Default::default(), Default::default());
    let declare = channel.exchange_declare(name.into(), ExchangeKind::Topic, options, arguments);
    declare.await.unwrap();
    connection.close(200, "bye".into()).await.unwrap();
}

/// Creates an initialized outbox with one row.
async fn initialized() -> Fixture {
    let fixture = Fixture::new().await;
    fixture
        .run(&["init", &fixture.outbox()])
        .await
        .assert_code(0);
    fixture.insert([row("x", 1)]).await;
    fixture
}

#[track_caller]
fn assert_finding(output: &CliOutput, level: &str, text: &str, hint: &str) {
    let line = output.line(text);
    assert!(line.starts_with(&format!("{level}: ")), "{line}");
    assert!(line.contains(hint), "{line}");
    assert!(!output.stdout.contains("hunter2"), "{output:?}");
}

/// Gives the first member of an inserted group a heartbeat that outlasts the test.
async fn keep_first_member_alive(fixture: &Fixture) {
    let update = doc! { "$set": { "members.0.heartbeatAt": bson::DateTime::MAX } };
    let filter = doc! { "_id": "amqp" };
    fixture.members().update_one(filter, update).await.unwrap();
}

#[tokio::test]
async fn warns_about_pending_in_microseconds() {
    let fixture = initialized().await;
    let micros = bson::DateTime::now().timestamp_millis() * 1000;
    let mut scheduled = row("scheduled", -3600);
    let due = bson::DateTime::from_millis(scheduled.get_i64("pending").unwrap());
    scheduled.insert("notBefore", due);
    let postdated = with(row("postdated", 0), "pending", micros);
    fixture.insert([scheduled, postdated]).await;
    let output = fixture.run(&["check"]).await.assert_code(0);
    assert_finding(
        &output,
        "warning",
        "row postdated is not scheduled",
        "milliseconds",
    );
}

#[tokio::test]
async fn healthy_setup_passes() {
    let fixture = initialized().await;
    let output = fixture.run(&["check"]).await.assert_code(0);
    assert!(!output.stdout.contains("error:"), "{output:?}");
    assert_finding(&output, "ok", "a replica set", "");
    assert_finding(&output, "ok", "indexes, validator and rows are valid", "");
    assert_finding(
        &output,
        "ok",
        "0 exist and are compatible, 3 will be declared on first publish",
        "",
    );
    assert_finding(&output, "warning", "no relay is running", "toa-outbox run");
    let findings = fixture
        .run(&["check", "--json"])
        .await
        .assert_code(0)
        .json();
    assert!(
        findings
            .iter()
            .all(|finding| finding["severity"] != "error"),
        "{findings:?}"
    );
    // The earlier runs must not have declared any exchange.
    let output = fixture.run(&["check"]).await.assert_code(0);
    assert_finding(&output, "ok", "0 exist and are compatible", "");
}

#[tokio::test]
async fn reports_missing_and_mismatched_indexes() {
    let fixture = Fixture::new().await;
    fixture.insert([row("x", 1)]).await;
    let output = fixture.run(&["check"]).await.assert_code(1);
    assert_finding(
        &output,
        "error",
        "index toa_outbox_due is missing",
        "toa-outbox init",
    );
    assert_finding(
        &output,
        "warning",
        "retention of published rows is forever",
        "toa-outbox init",
    );
    assert_finding(
        &output,
        "warning",
        "validator is missing",
        "toa-outbox init",
    );
    let index = mongodb::IndexModel::builder()
        .keys(state::due_index())
        .build();
    fixture.rows().create_index(index).await.unwrap();
    let output = fixture.run(&["check"]).await.assert_code(1);
    assert_finding(
        &output,
        "error",
        "index toa_outbox_due is missing",
        "toa-outbox init",
    );
    fixture.run(&["init"]).await.assert_code(0);
    let names = fixture.rows().list_index_names().await.unwrap();
    for name in ["lane_1_pending_1", "toa_outbox_due"] {
        assert!(names.contains(&name.to_owned()), "{names:?}");
    }
}

#[tokio::test]
async fn reports_unreadable_rows_and_unknown_routes() {
    let fixture = Fixture::new().await;
    fixture
        .insert([
            row("fine", 1),
            with(row("stray", 1), "lane", 128),
            with(row("late", 1), "pending", "now"),
            outstanding_for(row("partial", 1), ["amqp/created", "amqp/boiled"]),
        ])
        .await;
    let output = fixture.run(&["check"]).await.assert_code(1);
    assert_finding(
        &output,
        "error",
        "2 rows are malformed",
        "list --state unreadable",
    );
    assert!(
        output
            .line("rows are malformed")
            .contains("row stray: lane"),
        "{output:?}"
    );
    assert_finding(
        &output,
        "error",
        "1 rows are outstanding for unknown route amqp/boiled",
        "serves this route",
    );
}

/// The row must be found both before and after `init` creates the TTL index.
#[tokio::test]
async fn reports_published_rows_that_never_expire() {
    let fixture = Fixture::new().await;
    let undated = with(published(row("text", 1)), "publishedAt", "2026-01-01");
    fixture.insert([published(row("fine", 1)), undated]).await;
    for run_init in [false, true] {
        if run_init {
            fixture.run(&["init"]).await.assert_code(0);
        }
        let output = fixture.run(&["check"]).await.assert_code(1);
        assert_finding(
            &output,
            "error",
            "1 rows are malformed",
            "list --state unreadable",
        );
        let line = output.line("rows are malformed");
        assert!(
            line.contains("row text: published is true but it has neither a publishedAt date"),
            "{line}"
        );
    }
}

#[tokio::test]
async fn reports_altered_rows() {
    let fixture = Fixture::new().await;
    fixture.insert([row("fine", 1), altered()]).await;
    let output = fixture.run(&["check"]).await.assert_code(1);
    assert_finding(
        &output,
        "error",
        "1 rows were modified after they were written",
        "list --state unreadable",
    );
    assert!(
        output.line("were modified").contains("row altered: "),
        "{output:?}"
    );
}

#[tokio::test]
async fn reports_wrong_exchange_type() {
    let fixture = initialized().await;
    declare_topic(&fixture.amqp, &fixture.exchange("created")).await;
    let output = fixture.run(&["check"]).await.assert_code(1);
    assert_finding(
        &output,
        "error",
        &fixture.exchange("created"),
        "durable fanout",
    );
    assert_finding(
        &output,
        "ok",
        "0 exist and are compatible, 2 will be declared",
        "",
    );
}

#[tokio::test]
async fn reports_broker_connection_errors() {
    let mut fixture = initialized().await;
    let host = fixture
        .amqp
        .split_once('@')
        .unwrap()
        .1
        .split_once('/')
        .unwrap()
        .0
        .to_owned();
    for (uri, hint) in [
        (
            "amqp://me:hunter2@127.0.0.1:1".to_owned(),
            "check host and port",
        ),
        (
            format!("amqp://me:hunter2@{host}"),
            "check user and password",
        ),
        (
            format!("amqp://guest:guest@{host}/nowhere"),
            "check the virtual host",
        ),
    ] {
        fixture.amqp = uri;
        let output = fixture.run(&["check"]).await.assert_code(1);
        assert_finding(&output, "error", "amqp://127.0.0.1", hint);
    }
    fixture.amqp = String::new();
    let output = fixture.run(&["check"]).await.assert_code(1);
    assert_finding(
        &output,
        "error",
        "no broker is configured",
        "TOA_OUTBOX_AMQP",
    );
}

/// Covers `check` with the config file, before and after a relay starts, and without the file.
#[tokio::test]
async fn broker_is_optional_when_sinks_exist() {
    let mut fixture = initialized().await;
    fixture.amqp = String::new();
    let mut file = NamedTempFile::new().unwrap();
    let toml = "[[sink]]\nname = \"out\"\nkind = \"stdout\"\nevents = [\"*\", \"cup.*\"]\n";
    file.write_all(toml.as_bytes()).unwrap();
    let path = file.path().to_str().unwrap().to_owned();
    let path = path.as_str();

    let before = fixture
        .run(&["check", "--config", path])
        .await
        .assert_code(0);
    assert_finding(&before, "ok", "broker: not configured", "");
    assert_finding(&before, "warning", "matches no event", "use the form");

    state::create_groups(&fixture.database, ["out"]).await;
    let _relay = fixture.spawn_relay(&["--config", path]);
    let check_alive = async || {
        let output = fixture.run(&["check"]).await;
        let is_alive = output.stdout.contains("1 of 1 instances are alive");
        // The instance may join its group before it has attached the outbox.
        let is_idle = output.stdout.contains("none is able to deliver");
        (is_alive && !is_idle).then_some(output)
    };
    let output = eventually(TIMEOUT, "an instance is alive", check_alive).await;
    assert_finding(&output.assert_code(0), "ok", "broker: not configured", "");
    let output = fixture
        .run(&["check", "--config", path])
        .await
        .assert_code(0);
    assert!(!output.stdout.contains("no instance serves"), "{output:?}");

    // Add a sink that the running instance does not serve.
    let extra_sink = toml.replace("\"out\"", "\"more\"");
    file.write_all(extra_sink.as_bytes()).unwrap();
    let output = fixture
        .run(&["check", "--config", path])
        .await
        .assert_code(0);
    assert_finding(
        &output,
        "warning",
        "no instance serves more/created, more/updated, more/deleted, more/*;",
        "start",
    );
}

#[tokio::test]
async fn reports_unreachable_mongodb() {
    let mut fixture = Fixture::new().await;
    fixture.mongodb = "mongodb://me:hunter2@127.0.0.1:1/?serverSelectionTimeoutMS=500".into();
    let output = fixture.run(&["check"]).await.assert_code(1);
    assert_finding(
        &output,
        "error",
        "detecting the server topology",
        "check the connection string",
    );
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn reports_standalone_server() {
    let mongo = Mongo::standalone().await;
    let fixture = Fixture::with_servers(&mongo.uri(), "").await;
    let output = fixture.run(&["check"]).await.assert_code(1);
    assert_finding(&output, "error", "standalone", "--replSet");
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn reports_missing_privileges() {
    let mongo = Mongo::standalone_with(&["--auth"]).await;
    let (user, password) = ("root", "hunter2");
    let root = doc! { "createUser": user, "pwd": password, "roles": ["root"] };
    mongo.admin_command(root).await.unwrap();
    let uri = |user: &str| {
        let uri = mongo
            .uri()
            .replace("mongodb://", &format!("mongodb://{user}:{password}@"));
        format!("{uri}&authSource=admin")
    };
    let fixture = Fixture::with_servers(&uri(user), "").await;
    fixture
        .run(&["init", &fixture.outbox()])
        .await
        .assert_code(0);
    let output = fixture.run(&["check"]).await;
    assert_finding(&output, "ok", "no required privilege is missing", "");

    let admin = Client::with_uri_str(uri(user))
        .await
        .unwrap()
        .database("admin");
    let privilege = |collection: &str, actions: &[&str]| {
        let resource = doc! { "db": &fixture.namespace, "collection": collection };
        doc! { "resource": resource, "actions": actions.to_vec() }
    };
    let privileges = vec![
        privilege("", &["find", "listCollections"]),
        privilege(&fixture.outbox(), &["find"]),
        privilege("outbox_members", &["find", "update"]),
    ];
    let role = doc! { "createRole": "limited", "privileges": privileges, "roles": [] };
    admin.run_command(role).await.unwrap();
    let create_user = doc! { "createUser": "limited", "pwd": password, "roles": ["limited"] };
    admin.run_command(create_user).await.unwrap();
    let fixture = Fixture {
        mongodb: uri("limited"),
        ..fixture
    };
    let output = fixture.run(&["check"]).await.assert_code(1);
    for expected in [
        format!("find, changeStream) on {}", fixture.namespace),
        format!("find, update on {}.{}", fixture.namespace, fixture.outbox()),
        format!(
            "find, insert, update on {}.outbox_members",
            fixture.namespace
        ),
    ] {
        assert_finding(&output, "error", &expected, "grantPrivilegesToRole");
    }

    let mut command = fixture.command(&["check"]);
    command.env("TOA_OUTBOX_DEFER", "1");
    let output = run(command).await.assert_code(1);
    assert!(!output.stdout.contains("changeStream"), "{output:?}");
    let database = admin.client().database(&fixture.namespace);
    state::embed(&database, &fixture.outbox()).await;
    let output = fixture.run(&["check"]).await.assert_code(1);
    assert!(!output.stdout.contains("changeStream"), "{output:?}");

    let fixture = Fixture {
        mongodb: mongo.uri(),
        ..fixture
    };
    let output = fixture.run(&["check"]).await.assert_code(1);
    assert_finding(
        &output,
        "error",
        "privileges: checking privileges",
        "connection string has credentials",
    );
    assert!(!output.stdout.contains("ok: privileges"), "{output:?}");
    assert!(!output.stdout.contains("no outbox"), "{output:?}");

    let fixture = Fixture {
        mongodb: uri("unknown"),
        ..fixture
    };
    let output = fixture.run(&["check"]).await.assert_code(1);
    assert_finding(&output, "error", "mongodb:", "user and password");
}

#[tokio::test]
async fn reports_dead_instances() {
    let fixture = initialized().await;
    fixture.insert_group(&[("gone", &["amqp/created"])]).await;
    let output = fixture.run(&["check"]).await.assert_code(1);
    assert_finding(
        &output,
        "error",
        "none of the 1 instances is alive",
        "start a relay",
    );
}

#[tokio::test]
async fn reports_live_instance() {
    let fixture = Fixture::new().await;
    let settings = Settings {
        amqp: vec![fixture.amqp.clone()],
        heartbeat: Duration::from_millis(300),
        ..Settings::default()
    };
    let component = Component::new(&fixture.namespace, "pots").labels(Label::defaults());
    let service = Outbox::open(&fixture.database, component, settings)
        .await
        .unwrap();
    eventually(TIMEOUT, "the service has joined the group", async || {
        let output = fixture.run(&["check"]).await;
        output.stdout.contains("ok: group") && output.stdout.contains("1 of 1 instances are alive")
    })
    .await;
    service.shutdown().await;
}

#[tokio::test]
async fn warns_about_unresponsive_instance() {
    let fixture = initialized().await;
    let routes: &[&str] = &["amqp/created"];
    fixture
        .insert_group(&[("alive", routes), ("gone", routes)])
        .await;
    keep_first_member_alive(&fixture).await;
    let output = fixture.run(&["check"]).await.assert_code(0);
    assert_finding(
        &output,
        "warning",
        "gone has stopped sending heartbeats, so its lanes are not polled",
        "within three heartbeats",
    );
    assert_finding(&output, "ok", "1 of 2 instances are alive", "");
}

#[tokio::test]
async fn warns_about_clock_skew() {
    let fixture = initialized().await;
    let mut command = fixture.command(&["check"]);
    let clock = ClockOffset::new(ClockId::Realtime);
    clock.set_secs(60);
    command.envs(clock.env());
    let output = run(command).await.assert_code(0);
    assert_finding(&output, "warning", "s behind the local clock", "NTP");
}

#[tokio::test]
async fn warns_about_empty_database() {
    let fixture = Fixture::new().await;
    let output = fixture.run(&["check"]).await.assert_code(0);
    assert_finding(&output, "warning", "no outbox exists", "toa-outbox init");
    let output = fixture
        .run(&["check", "--component", &unique("x")])
        .await
        .assert_code(2);
    assert!(output.stderr.contains("--component"), "{output:?}");
}

#[tokio::test]
async fn warns_about_unmatched_events_variable() {
    let fixture = initialized().await;
    let mut command = fixture.command(&["check"]);
    command.env("TOA_EVENTS_TEA_POTZ", "created");
    let output = run(command).await.assert_code(0);
    assert_finding(&output, "warning", "TOA_EVENTS_TEA_POTZ", "rename it to");
}

/// Orphaned routes are listed per component.
#[tokio::test]
async fn warns_about_orphaned_routes() {
    let fixture = initialized().await;
    let cups = format!("{}_cups_outbox", fixture.namespace);
    fixture.run(&["init", &cups]).await.assert_code(0);
    fixture
        .insert_group(&[("alive", &["amqp/created", "amqp/updated"])])
        .await;
    keep_first_member_alive(&fixture).await;
    let output = fixture.run(&["check"]).await.assert_code(0);
    assert_finding(
        &output,
        "warning",
        &format!("{}: no instance serves amqp/deleted", fixture.outbox()),
        "start a relay",
    );
    assert_finding(
        &output,
        "warning",
        &format!("{cups}: no instance serves amqp/created, amqp/updated, amqp/deleted, amqp/*;"),
        "start a relay",
    );
}

//! `check` detects each kind of problem and suggests a fix.

use std::time::Duration;

use bson::{Binary, Bson, DateTime, Document, doc, spec::BinarySubtype};
use rustix::time::ClockId;
use test_support::{
    BrokerAdmin, CliOutput, ClockOffset, EVENT, Fixture, Mongo, TIMEOUT, event, eventually,
    features::seeded::change, now_millis, shared_rabbit, state, store_test, unique, with,
};

use super::assert_finding;
use crate::common::Library;

/// Returns a fixture with the sink `hook` and one row.
async fn initialized() -> Fixture {
    let fixture = Fixture::new().await.with_sink("hook", "");
    fixture.write(1).await;
    fixture
}

/// Returns a fixture with the default sink. On MongoDB, its outbox also has an entity event.
async fn with_broker() -> Fixture {
    let fixture = initialized().await.unconfigured().with_broker().await;
    if fixture.store.is_mongo() {
        fixture.insert(change("pot", 0)).await;
    }
    fixture
}

async fn check(fixture: &Fixture, code: i32) -> CliOutput {
    fixture.try_run("check").await.assert_code(code)
}

fn row(id: &str, fields: Document) -> Document {
    with(with(event(EVENT, 1), doc! { "_id": id }), fields)
}

/// Inserts the group of `hook`. Each member serves `routes`, and only `alive` sends heartbeats.
async fn insert_group(fixture: &Fixture, members: &[&str], routes: &[&str]) {
    let epoch = doc! { "number": 1_i64, "nonce": "x" };
    let routes = Vec::from_iter(routes.iter().map(|it| format!("{}/{it}", fixture.outbox)));
    let members = members.iter().map(|&id| {
        let tomorrow = now_millis() + 86_400_000;
        let heartbeat_at = DateTime::from_millis(if id == "alive" { tomorrow } else { 0 });
        doc! {
            "id": id, "heartbeat": 7_i64, "lease": 6000_i64, "heartbeatAt": heartbeat_at,
            "ackedEpoch": &epoch, "routes": &routes,
        }
    });
    let members = Vec::from_iter(members);
    let group = doc! { "_id": "hook", "protocol": 1, "epoch": &epoch, "members": members };
    fixture.store.insert_groups(vec![group]).await;
}

#[store_test(mongodb, sql, every_store)]
async fn healthy_setup_passes() {
    let fixture = with_broker().await;
    let output = check(&fixture, 0).await;
    assert!(!output.stdout.contains("error:"), "{output:?}");
    assert_finding(&output, "warning", "no relay is running", "toa-outbox run");
    let findings = fixture.run("check --json").await.json();
    let has_error = findings.iter().any(|it| it["severity"] == "error");
    assert!(!has_error, "{findings:?}");
    if !fixture.store.is_mongo() {
        // Without entity labels, the names of the exchanges are unknown.
        return assert_finding(&output, "ok", "columns, indexes and rows are valid", "");
    }
    assert_finding(&output, "ok", "a replica set", "");
    assert_finding(&output, "ok", "indexes, validator and rows are valid", "");
    // No run may declare an exchange.
    for output in [output, check(&fixture, 0).await] {
        let text = "0 exist, 3 will be declared on first publish";
        assert_finding(&output, "ok", text, "");
    }
}

/// A SQL store computes `pending` itself.
#[store_test(mongodb)]
async fn warns_about_pending_in_microseconds() {
    let fixture = initialized().await;
    let due = now_millis() + 3_600_000;
    let scheduled = doc! { "pending": due, "notBefore": DateTime::from_millis(due) };
    let postdated = doc! { "pending": now_millis() * 1000 };
    let rows = vec![row("scheduled", scheduled), row("postdated", postdated)];
    fixture.insert_all(rows).await;
    let text = "row postdated is not scheduled";
    assert_finding(&check(&fixture, 0).await, "warning", text, "milliseconds");
}

#[store_test(mongodb)]
async fn reports_missing_and_mismatched_indexes() {
    let fixture = Fixture::empty().await.with_sink("hook", "");
    fixture.write(1).await;
    let (missing, remedy) = ("index toa_outbox_due is missing", "toa-outbox init");
    let output = check(&fixture, 1).await;
    assert_finding(&output, "error", missing, remedy);
    let text = "retention of published rows is forever";
    assert_finding(&output, "warning", text, remedy);
    assert_finding(&output, "note", "validator is missing", remedy);

    let index = mongodb::IndexModel::builder().keys(state::due_index());
    let rows = fixture.collection();
    rows.create_index(index.build()).await.unwrap();
    assert_finding(&check(&fixture, 1).await, "error", missing, remedy);
    fixture.run("init").await;
    let names = rows.list_index_names().await.unwrap();
    for name in ["lane_1_pending_1", "toa_outbox_due"] {
        assert!(names.contains(&name.to_owned()), "{names:?}");
    }
}

#[store_test(mongodb, sql, every_store)]
async fn reports_unreadable_rows_and_unknown_routes() {
    let mut fixture = Fixture::empty().await.with_sink("hook", "");
    let partial = state::outstanding_fields(["hook/*", "hook/boiled"]);
    let mut rows = vec![row("fine", doc! {}), row("partial", partial)];
    // A SQL store has no rows without its constraints.
    if fixture.store.is_mongo() {
        rows.push(row("stray", doc! { "lane": 128 }));
        rows.push(row("late", doc! { "pending": "now" }));
    } else {
        fixture = fixture.init().await;
    }
    fixture.insert_all(rows).await;
    let output = check(&fixture, 1).await;
    let text = "1 row is in the backlog of hook/boiled, which is not registered";
    assert_finding(&output, "error", text, "a relay that serves it");
    if fixture.store.is_mongo() {
        for hint in ["list --state unreadable", "row stray: lane"] {
            assert_finding(&output, "error", "2 rows are malformed", hint);
        }
    }
}

/// The row must be found both before and after `init` creates the TTL index.
#[store_test(mongodb)]
async fn reports_published_rows_that_never_expire() {
    let fixture = Fixture::empty().await.with_sink("hook", "");
    let published = state::published_fields(DateTime::now());
    let undated = with(published.clone(), doc! { "publishedAt": "2026-01-01" });
    let rows = vec![row("fine", published), row("text", undated)];
    fixture.insert_all(rows).await;
    let before = check(&fixture, 1).await;
    fixture.run("init").await;
    for output in [before, check(&fixture, 1).await] {
        let cause = "row text: published is true but it has neither a publishedAt date";
        for hint in ["list --state unreadable", cause] {
            assert_finding(&output, "error", "1 row is malformed", hint);
        }
    }
}

#[store_test(mongodb, sql, every_store)]
async fn reports_altered_rows() {
    let fixture = initialized().await;
    let digest = if fixture.store.is_mongo() {
        let (subtype, bytes) = (BinarySubtype::Generic, vec![7; 32]);
        Bson::from(Binary { subtype, bytes })
    } else {
        Bson::from("07".repeat(32))
    };
    let altered = row("altered", doc! { "digest": digest });
    fixture.insert(altered).await;
    let output = check(&fixture, 1).await;
    for hint in ["list --state unreadable", "row altered: "] {
        let text = "1 row was modified after it was written";
        assert_finding(&output, "error", text, hint);
    }
}

/// Only the exchanges of entity labels are known before an event exists.
#[store_test(mongodb)]
async fn reports_exchanges_that_will_not_be_created() {
    let mut fixture = with_broker().await;
    let admin = BrokerAdmin::connect(fixture.amqp()).await;
    admin.declare_fanout(&fixture.exchange("created")).await;
    // Each missing exchange uses up a channel id.
    let uri = format!("{}?channel_max=1", fixture.amqp());
    fixture.settings.insert("AMQP", uri);
    let text = "1 exists, 2 will be declared";
    assert_finding(&check(&fixture, 0).await, "ok", text, "");

    let sink = "[[sink]]\nname = 'amqp'\nkind = 'amqp'\n";
    fixture.config = format!("{sink}routing_key = 'a'");
    let output = check(&fixture, 1).await;
    let exchange = fixture.exchange("updated");
    assert_finding(&output, "error", &exchange, "set `exchange_type`");
    assert_finding(&output, "ok", "1 exists, 0 will be declared", "");

    fixture.config = format!("{sink}exchange = 'amq.topics'");
    assert_finding(&check(&fixture, 1).await, "error", "amq.topics", "reserved");
}

#[store_test(mongodb)]
async fn named_events_need_no_exchanges_for_entity_labels() {
    let mut fixture = initialized().await.unconfigured().with_broker().await;
    // With a routing key, the relay creates no exchange.
    fixture.config = "[[sink]]\nname = 'amqp'\nkind = 'amqp'\nrouting_key = 'a'".into();
    let output = check(&fixture, 0).await;
    assert!(!output.stdout.contains("exchange"), "{output:?}");

    fixture.insert(change("pot", 0)).await;
    let (output, exchange) = (check(&fixture, 1).await, fixture.exchange("created"));
    assert_finding(&output, "error", &exchange, "set `exchange_type`");
}

#[store_test(mongodb)]
async fn reports_missing_queue_of_the_default_exchange() {
    let mut fixture = with_broker().await;
    let admin = BrokerAdmin::connect(fixture.amqp()).await;
    let queue = fixture.exchange("created");
    admin.declare_queue(&queue, Default::default()).await;
    fixture.config = "[[sink]]\nname = 'amqp'\nkind = 'amqp'\nexchange = ''\n\
                      routing_key = '{namespace}.{name}.{label}'"
        .into();
    let output = check(&fixture, 0).await;
    let missing = format!("queue {}", fixture.exchange("updated"));
    assert_finding(&output, "warning", &missing, "declare it");
    assert_finding(&output, "ok", "queues: 1 exists", "");
}

#[store_test(mongodb, sql)]
async fn reports_broker_connection_errors() {
    let fixture = initialized().await.unconfigured();
    let port = shared_rabbit().await.port();
    for (login, port, vhost, hint) in [
        ("me:hunter2", 1, "", "check host and port"),
        ("me:hunter2", port, "", "check user and password"),
        ("guest:guest", port, "/nowhere", "check the virtual host"),
    ] {
        let uri = format!("amqp://{login}@127.0.0.1:{port}{vhost}");
        let output = check(&fixture.clone().with("AMQP", uri), 1).await;
        assert_finding(&output, "error", "amqp://127.0.0.1", hint);
    }
    let text = "no broker is configured";
    assert_finding(&check(&fixture, 1).await, "error", text, "TOA_OUTBOX_AMQP");
}

/// Covers `check` with the config file, before and after a relay starts, and without the file.
#[store_test(mongodb, sql)]
async fn broker_is_optional_when_sinks_exist() {
    let mut fixture = initialized().await;
    let sink = "[[sink]]\nname = 'out'\nkind = 'stdout'\nevents = ['*', 'cup.*']\n";
    fixture.config = sink.into();
    let before = check(&fixture, 0).await;
    assert_finding(&before, "ok", "broker: not configured", "");
    assert_finding(&before, "warning", "matches no event", "use the form");

    let _relay = fixture.start();
    let output = eventually(TIMEOUT, "an instance is alive", async || {
        let output = fixture.unconfigured().try_run("check").await;
        let is_alive = output.stdout.contains("1 of 1 instance alive");
        // The instance may join its group before it has attached the outbox.
        let is_idle = output.stdout.contains("none is able to deliver");
        (is_alive && !is_idle).then_some(output)
    });
    let output = output.await.assert_code(0);
    assert_finding(&output, "ok", "broker: not configured", "");
    let output = check(&fixture, 0).await;
    assert!(!output.stdout.contains("no instance serves"), "{output:?}");

    // Add a sink that the running instance does not serve.
    fixture.config += &sink.replace("'out'", "'more'");
    let text = "no instance serves more/*;";
    assert_finding(&check(&fixture, 0).await, "warning", text, "start");
}

#[store_test(mongodb)]
async fn reports_unreachable_mongodb() {
    let mut fixture = Fixture::empty().await;
    fixture.url = "mongodb://me:hunter2@127.0.0.1:1/shop?serverSelectionTimeoutMS=500".into();
    let (text, hint) = (
        "detecting the server topology",
        "check the connection string",
    );
    assert_finding(&check(&fixture, 1).await, "error", text, hint);
}

#[store_test(mongodb, nightly)]
async fn reports_standalone_server() {
    let mongo = Mongo::standalone().await;
    let output = check(&Fixture::on_mongo(&mongo.uri()).await, 1).await;
    assert_finding(&output, "error", "standalone", "--replSet");
}

#[store_test(mongodb, sql)]
async fn reports_dead_instances() {
    let fixture = initialized().await;
    insert_group(&fixture, &["gone"], &["hook/*"]).await;
    let text = "no instance is alive (1 registered)";
    assert_finding(&check(&fixture, 1).await, "error", text, "start a relay");
}

#[store_test(mongodb, sql)]
async fn reports_live_instance() {
    let mut library = Library::new().await;
    library.settings.heartbeat = Duration::from_millis(300);
    let builder = library.builder().consume("billing", "*", async |_| Ok(()));
    let service = builder.open().await.unwrap();
    eventually(TIMEOUT, "the service has joined the group", async || {
        let report = library.try_run("check").await.stdout;
        let is_alive =
            report.contains("ok: instances of") && report.contains("1 of 1 instance alive");
        is_alive.then_some(()).ok_or(report)
    })
    .await;
    service.shutdown().await;
}

#[store_test(mongodb, sql)]
async fn warns_about_unresponsive_instance() {
    let fixture = initialized().await;
    insert_group(&fixture, &["alive", "gone"], &["hook/*"]).await;
    let output = check(&fixture, 0).await;
    let text = "gone has stopped sending heartbeats, so its lanes are not polled";
    assert_finding(&output, "warning", text, "within three heartbeats");
    assert_finding(&output, "ok", "1 of 2 instances alive", "");
}

#[store_test(mongodb, sql)]
async fn warns_about_a_start_only_once_it_is_stuck() {
    let fixture = initialized().await;
    let group = |sink: &str, since: i64| {
        doc! {
            "_id": sink, "protocol": 1, "epoch": { "number": 1_i64, "nonce": "x" },
            "epochAt": DateTime::from_millis(since),
            "members": [{ "id": sink, "heartbeat": 0_i64, "lease": 6000_i64, "routes": [] }],
        }
    };
    let groups = vec![group("new", now_millis()), group("old", 0)];
    fixture.store.insert_groups(groups).await;

    let output = check(&fixture, 0).await;
    assert_finding(&output, "note", "new is starting", "a few seconds");
    assert_finding(&output, "warning", "old is stuck", "log");
}

/// SQLite has no clock of its own.
#[store_test(mongodb, postgres, mysql, mariadb, every_store)]
async fn warns_about_clock_skew() {
    let fixture = initialized().await;
    let (mut command, clock) = (
        fixture.command("check"),
        ClockOffset::new(ClockId::Realtime),
    );
    clock.set_secs(60);
    command.envs(clock.env());
    let output = CliOutput::of(command).await.assert_code(0);
    assert_finding(&output, "warning", "s behind the local clock", "NTP");
}

/// On a SQL store this is an error, because a relay does not wait for the first table.
#[store_test(mongodb)]
async fn warns_about_empty_database() {
    let fixture = Fixture::empty().await.with_broker().await;
    let output = check(&fixture, 0).await;
    assert_finding(&output, "warning", "no outbox exists", "toa-outbox init");
    let args = ["check", "--outbox", &unique("x")];
    let output = fixture.try_run(&args).await.assert_code(2);
    assert!(output.stderr.contains("--outbox"), "{output:?}");
}

#[store_test(mongodb, sql)]
async fn warns_about_unmatched_events_variable() {
    let fixture = initialized().await.with("TOA_EVENTS_TEA_POTZ", "created");
    let output = check(&fixture, 0).await;
    assert_finding(&output, "warning", "TOA_EVENTS_TEA_POTZ", "rename it to");
}

/// Orphaned routes are listed per component.
#[store_test(mongodb, sql)]
async fn warns_about_orphaned_routes() {
    let fixture = initialized().await;
    let cups = fixture.sibling("cups_outbox").init().await;
    insert_group(&fixture, &["alive"], &["hook/created", "hook/updated"]).await;
    // Entity labels are listed only for an outbox that has entity events.
    let mut unserved = "hook/*";
    if fixture.store.is_mongo() {
        fixture.insert(change("pot", 0)).await;
        unserved = "hook/deleted, hook/*";
    }
    let output = check(&fixture, 0).await;
    for (outbox, routes) in [
        (fixture.component(), unserved),
        (cups.component(), "hook/*"),
    ] {
        output.line(&format!("  {outbox}: no instance serves {routes}"));
    }
    // They are the details of one cause.
    assert_finding(&output, "warning", "warning: ", "no relay is running");
    output.line("; start a relay with this configuration");
}

//! In a database with another name, rows wait until `init` is told whether it is a restore or a
//! copy.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bson::{DateTime, doc};
use test_support::{
    Endpoint, Fixture, OUTBOX, TIMEOUT, event, eventually,
    features::restore::{apply_ddl, empty_fixture, initialized, manifest, new_fixture, wait_names},
    now_millis,
    sql::{Pooler, SqlServer},
    state, store_test, with,
};
use toa_outbox::{Component, Event};

use super::move_elsewhere;
use crate::common::{Library, Service};

const SINKS: [&str; 3] = ["all", "keyed", "ledger"];

const WAITING: &str = "its rows wait, because it belongs to the database";

/// Returns an outbox with a sink of each order, which have delivered one row.
async fn relayed() -> Fixture {
    let mut fixture = initialized("--ordered").await;
    fixture.add_sink("keyed", "order = 'key'");
    fixture.add_sink("ledger", "order = 'commit'");

    let ids = fixture.write(1).await;
    let sidecar = fixture.start();
    for sink in SINKS {
        fixture.wait_received(sink, &ids).await;
    }
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
    fixture
}

/// Moves the database, and returns the command that accepts it as a copy.
async fn copy(fixture: &mut Fixture) -> String {
    let before = now_millis();
    move_elsewhere(fixture).await;

    let time = eventually(TIMEOUT, "the clock advances", async || {
        Some(DateTime::now()).filter(|now| now.timestamp_millis() > before)
    });
    let time = time.await.try_to_rfc3339_string().unwrap();
    format!("init --copied-at {time}")
}

async fn assert_reported(fixture: &Fixture) {
    let check = fixture.try_run("check").await.assert_code(1);
    for command in ["init --restored", "init --copied-at TIME"] {
        assert!(check.line(WAITING).contains(command), "{check:#?}");
    }

    // That remedy would cancel the backlog.
    assert!(!check.stdout.contains("sinks remove"), "{check:#?}");

    let status = fixture.try_run("status --json").await.json();
    let issue = status.iter().find(|line| line["issue"]["kind"] == "moved");
    assert_eq!(issue.unwrap()["issue"]["severity"], "error");
}

#[store_test(mongodb, sql, every_store)]
async fn copy_sends_only_its_own_rows_under_its_own_name() {
    let mut fixture = relayed().await;
    fixture.write(3).await;
    let dead = with(event("placed", 1), state::dead_fields(["all/*"]));
    let due = now_millis() + 3_600_000;
    let scheduled = doc! { "pending": due, "notBefore": DateTime::from_millis(due) };
    let scheduled = with(event("placed", 1), scheduled);
    fixture.insert_all(vec![dead, scheduled]).await;

    let accept = copy(&mut fixture).await;
    let mut own = fixture.write(2).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log(WAITING).await;
    assert_eq!(sidecar.get("/readyz").await.0, 503);
    assert_reported(&fixture).await;

    // Without an option, `init` decides nothing.
    fixture.run(&["init", OUTBOX]).await.line(WAITING);
    assert_reported(&fixture).await;

    fixture.run(&accept).await.line("deleted 6 inherited rows");
    own.extend(fixture.write(1).await);
    for sink in SINKS {
        let names = wait_names(&fixture, sink, &own).await;
        assert_eq!(names, [fixture.exchange("placed")]);
    }
    fixture.wait_published().await;
    fixture.run("check").await;

    fixture.run("init --copied-at now").await;
    assert_eq!(fixture.rows().await.len(), own.len());
    assert!(sidecar.stop().await.success());
    for sink in SINKS {
        // The original has delivered one row.
        assert_eq!(fixture.distinct(sink), 1 + own.len(), "{sink}");
    }
}

#[store_test(mongodb, sql, every_store)]
async fn copy_is_refused_while_it_would_call_the_original_customers() {
    let mut fixture = Fixture::empty().await.with_endpoints("").init().await;
    let inherited = fixture.endpoint("a", "acme");
    let own = fixture.endpoint("b", "acme");
    fixture.save_endpoint(&inherited).await;
    fixture.emit_for("acme", "placed", 1).await;
    let accept = copy(&mut fixture).await;

    let refused = fixture.try_run(&accept).await.assert_code(1);
    let problem = "webhook_endpoints has 1 enabled endpoint";
    assert!(refused.stderr.contains(problem), "{refused:#?}");
    assert_eq!(fixture.rows().await.len(), 1);

    let disabled = Endpoint {
        is_enabled: false,
        ..inherited
    };
    fixture.save_endpoint(&disabled).await;
    fixture.run(&accept).await.line("deleted 1 inherited row");

    fixture.save_endpoint(&own).await;
    let accept = copy(&mut fixture).await;
    fixture.try_run(&accept).await.assert_code(1);
    fixture.run(&format!("{accept} --keep-endpoints")).await;
}

#[store_test(mongodb, sql, every_store)]
async fn restore_sends_every_row_under_the_stored_name() {
    let mut fixture = relayed().await;
    // A relay that declares the outbox attaches it while it waits.
    fixture.declare("");
    let name = fixture.exchange("placed");
    let mut ids = fixture.write(2).await;

    move_elsewhere(&mut fixture).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log(WAITING).await;
    ids.extend(fixture.write(2).await);
    assert_reported(&fixture).await;
    for sink in SINKS {
        assert_eq!(fixture.distinct(sink), 1, "{sink}");
    }

    fixture.run("init --restored").await;
    for sink in SINKS {
        assert_eq!(wait_names(&fixture, sink, &ids).await, [&*name]);
    }
    sidecar.ready().await;
}

#[store_test(mongodb, sql, every_store)]
async fn service_in_a_copy_writes_but_never_sends_as_the_original() {
    let mut fixture = initialized("--name shop.orders").await;
    fixture.write(2).await;
    let accept = copy(&mut fixture).await;

    let handled = Arc::new(Mutex::new(Vec::new()));
    let open = async |namespace: &str| {
        let mut library = Library::on(&fixture);
        library.component = Component::new(namespace, "orders").outbox(OUTBOX);
        let handled = handled.clone();
        let builder = library.builder().consume("billing", "*", move |message| {
            let name = format!("{}.{}", message.component(), message.label());
            handled.lock().unwrap().push(name);
            async { Ok(()) }
        });
        builder.open().await.unwrap()
    };
    let emit_while = async |service: &Service, cause: &str| {
        eventually(TIMEOUT, cause, async || {
            let health = service.health();
            let mut issues = health.issues().iter();
            issues.any(|issue| issue.cause().contains(cause))
        })
        .await;
        service.commit(vec![Event::named("own", 1)]).await.unwrap();
    };

    let service = open("shop").await;
    emit_while(&service, WAITING).await;
    fixture.run(&accept).await;
    emit_while(&service, "is a copy of shop.orders").await;
    service.shutdown().await;
    assert_eq!(*handled.lock().unwrap(), [""; 0]);

    let service = open(&fixture.name).await;
    fixture.wait_published().await;
    service.shutdown().await;
    let mut names = handled.lock().unwrap().clone();
    names.dedup();
    assert_eq!(names, [fixture.exchange("own")]);
    assert_eq!(fixture.rows().await.len(), 2);
}

#[store_test(mongodb, sql, every_store)]
async fn outbox_that_no_relay_has_seen_is_copied_with_the_others() {
    let mut fixture = new_fixture().await.sibling("refunds_outbox");
    apply_ddl(&fixture, &fixture.outbox).await;
    fixture.write(2).await;
    move_elsewhere(&mut fixture).await;

    let sidecar = fixture.start();
    sidecar.wait_for_log(WAITING).await;
    let output = fixture.run("init --copied-at now").await;
    output.line("refunds_outbox: deleted 2 inherited rows");

    let own = fixture.write(1).await;
    let names = wait_names(&fixture, "all", &own).await;
    assert_eq!(names, [fixture.exchange("placed")]);
    assert_eq!(fixture.distinct("all"), 1);
}

#[store_test(mongodb, sql)]
async fn names_that_differ_only_in_their_namespace_stay_apart() {
    let mut fixture = initialized("--name billing.events").await;
    fixture.run("init crm_outbox --name crm.events").await;
    move_elsewhere(&mut fixture).await;

    let output = fixture.run("init --copied-at now").await;
    for name in ["billing_events", "crm_events"] {
        output.line(&format!("its name is {}.{name},", fixture.name));
    }
}

#[store_test(mongodb, sql, every_store)]
async fn manifest_without_a_database_records_the_current_one() {
    let mut fixture = new_fixture().await;
    let name = fixture.exchange("placed");
    let id = doc! { "outbox": OUTBOX };
    let forget = |record: &mut bson::Document| drop(record.remove("database"));
    fixture.store.edit_record(&id, &forget).await;
    move_elsewhere(&mut fixture).await;

    let (ids, _sidecar) = (fixture.write(1).await, fixture.start());
    assert_eq!(wait_names(&fixture, "all", &ids).await, [name]);
    let manifest = manifest(&fixture).await.unwrap();
    assert_eq!(manifest.get_str("database").unwrap(), fixture.name);
}

/// A migration tool makes such a template.
#[store_test(sql)]
async fn relay_records_the_database_of_an_empty_outbox() {
    let mut fixture = empty_fixture().await;
    apply_ddl(&fixture, &format!("{OUTBOX} --name shop.orders")).await;
    let sidecar = fixture.start();
    eventually(TIMEOUT, "the database is recorded", async || {
        manifest(&fixture).await.unwrap().contains_key("database")
    })
    .await;
    assert!(sidecar.stop().await.success());

    move_elsewhere(&mut fixture).await;
    fixture.write(1).await;
    assert_reported(&fixture).await;
}

#[store_test(mongodb)]
async fn copy_asks_about_scheduled_rows_without_a_time() {
    let mut fixture = new_fixture().await;
    let due = DateTime::now().saturating_add_duration(Duration::from_secs(3600));
    let scheduled = |id: &str| {
        let fields = doc! { "_id": id, "pending": due.timestamp_millis(), "notBefore": due };
        with(event("reminded", 1), fields)
    };
    fixture.insert(scheduled("inherited")).await;
    let accept = copy(&mut fixture).await;
    fixture.insert(scheduled("own")).await;

    fixture.assert_fails(&accept, r#""inherited", "own""#).await;
    assert_eq!(fixture.rows().await.len(), 2);

    // `discard` needs a registered sink.
    let sidecar = fixture.start();
    sidecar.wait_for_log(WAITING).await;
    assert!(sidecar.stop().await.success());
    fixture.run("discard --state scheduled inherited").await;
    fixture.run(&format!("{accept} --keep-undated")).await;
    assert_eq!(fixture.list_ids("--state all").await, ["own"]);
}

#[store_test(mongodb)]
async fn copy_leaves_other_collections_alone() {
    let mut fixture = new_fixture().await.sibling("mail_outbox");
    fixture.insert(doc! { "_id": "letter" }).await;
    move_elsewhere(&mut fixture).await;

    fixture.run("init --copied-at now").await;
    assert_eq!(fixture.rows().await.len(), 1);
}

#[store_test(sqlite)]
async fn contradictory_options_are_refused() {
    let fixture = empty_fixture().await;
    for options in [
        "--restored --copied-at now",
        "--restored orders_outbox",
        "--copied-at now --name shop.orders",
        "--copied-at 2999-01-01T00:00:00Z",
        "--copied-at yesterday",
        "--keep-undated",
    ] {
        let output = fixture.try_run(&format!("init {options}")).await;
        output.assert_code(2);
    }
}

#[store_test(sqlite)]
async fn file_in_another_directory_is_the_same_database() {
    let mut fixture = new_fixture().await;
    let ids = fixture.write(1).await;
    let path = fixture.dir().join(format!("{}.db", fixture.name));
    let path = path.display();
    fixture.execute(&format!("VACUUM INTO '{path}'")).await;
    fixture.url = format!("sqlite:{path}");

    let _sidecar = fixture.start();
    fixture.wait_received("all", &ids).await;
}

#[store_test(postgres, every_store)]
async fn alias_of_a_pooler_is_the_same_database() {
    let mut fixture = new_fixture().await;
    let server = SqlServer::shared(fixture.sql().engine).await;
    let (port, name) = (server.port().unwrap(), &fixture.name);
    let alias = format!("pooled = host=127.0.0.1 port={port} dbname={name}");
    let pooler = Pooler::start_with(server, &["[databases]", &alias]).await;
    fixture.url = fixture.sql().url_via(pooler.port()).replace(name, "pooled");

    let (ids, _sidecar) = (fixture.write(1).await, fixture.start());
    fixture.wait_received("all", &ids).await;
}

#[store_test(postgres, every_store)]
async fn schema_counts_as_a_database() {
    let mut fixture = new_fixture().await;
    fixture.write(1).await;
    fixture.execute("ALTER SCHEMA public RENAME TO eu").await;
    fixture = fixture.with("SCHEMA", "eu");
    assert_reported(&fixture).await;

    let output = fixture.run("init --copied-at now").await;
    output.line("deleted 1 inherited row; its name is eu.orders");
}

//! MongoDB privileges: the role in `examples/deploy/role.js` and the privileges documented for
//! services are sufficient, and a missing privilege is reported.

use std::{fs, path::Path};

use bson::{Bson, Document, doc};
use mongodb::Client;
use tempfile::TempDir;
use test_support::{
    CliOutput, EVENT, Fixture, ReplicaSet, Sidecar, Store, TIMEOUT, event, eventually,
    features::{
        auth_mongo::{PASSWORD, start_auth_mongo},
        setup::{admin_uri, shared_auth_mongo},
    },
    row, shared_rabbit, store_test,
};
use toa_outbox::{Error, Event, Inbox, Outbox};
use tokio::process::Command;

use super::assert_finding;
use crate::common::{Library, MockSink};

/// The outbox that the role and the documentation name.
const OUTBOX: &str = "tea_pots_outbox";

const MEMBERSHIP_FAILED: &str = "membership request failed";

/// Matches both "Unauthorized" and "not authorized".
const UNAUTHORIZED: &str = "authorized";

/// Collections, each with its actions. The empty name stands for the whole database.
type Privileges<'a> = Vec<(&'a str, Vec<&'a str>)>;

/// Returns the administrator's fixture, with the sink `hook`.
async fn admin_on(mongo: &ReplicaSet) -> Fixture {
    let fixture = Fixture::on_mongo(&admin_uri(mongo)).await.sibling(OUTBOX);
    fixture.with("HEARTBEAT", 2000).with_sink("hook", "")
}

async fn admin() -> Fixture {
    admin_on(shared_auth_mongo().await).await
}

async fn run_command(admin: &Fixture, command: Document) -> Document {
    admin.mongo().run_command(command).await.unwrap()
}

/// Runs `examples/deploy/role.js`, which creates the role `toaOutbox`.
async fn with_role(admin: Fixture) -> Fixture {
    let project = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut node = Command::new("node");
    node.arg(project.join("tests/support/scripts/mongosh.js"))
        .arg(&admin.url)
        .arg(project.join("examples/deploy/role.js"))
        .env("NODE_PATH", project.join(".servers/node/node_modules"));
    CliOutput::of(node).await.assert_code(0);
    admin
}

/// Creates a user. The returned fixture runs the binary as that user, and still reads and writes
/// rows as the administrator.
async fn create_user(admin: &Fixture, name: &str, role: &str) -> Fixture {
    let create = doc! { "createUser": name, "pwd": PASSWORD, "roles": [role] };
    run_command(admin, create).await;
    let mut fixture = admin.clone();
    let url = admin.url.replace("&authSource=admin", "");
    fixture.url = url.replace("admin:", &format!("{name}:"));
    fixture
}

/// Like [`create_user`], with a role of the same name that has `privileges`.
async fn user_with(admin: &Fixture, name: &str, privileges: &Privileges<'_>) -> Fixture {
    let create = doc! { "createRole": name, "roles": [], "privileges": [] };
    run_command(admin, create).await;
    for (collection, actions) in privileges {
        grant(admin, name, collection, actions).await;
    }
    create_user(admin, name, name).await
}

/// Like [`user_with`], with all privileges of `toaOutbox` except `action` on `collection`.
async fn user_without(admin: &Fixture, name: &str, action: &str, collection: &str) -> Fixture {
    let info = doc! { "rolesInfo": "toaOutbox", "showPrivileges": true };
    let info = Bson::from(run_command(admin, info).await).into_relaxed_extjson();
    let mut privileges = Privileges::new();
    for privilege in info["roles"][0]["privileges"].as_array().unwrap() {
        let actions = privilege["actions"].as_array().unwrap().iter();
        let mut actions = Vec::from_iter(actions.map(|it| it.as_str().unwrap()));
        let resource = privilege["resource"]["collection"].as_str().unwrap();
        if resource == collection {
            let index = actions.iter().position(|granted| *granted == action);
            actions.remove(index.expect("the role includes the action"));
        }
        privileges.push((resource, actions));
    }
    user_with(admin, name, &privileges).await
}

/// Returns a service that connects as a new user with `privileges`, who can also write entities.
async fn service_with(admin: &Library, name: &str, privileges: &Privileges<'_>) -> Library {
    let mut service = admin.clone();
    service.base = user_with(admin, name, privileges).await;
    let entities = admin.outbox.trim_end_matches("_outbox");
    grant(admin, name, entities, &["find", "insert", "update"]).await;
    let client = Client::with_uri_str(&service.url).await.unwrap();
    service.base.store = Store::Mongo(client.database(&admin.name));
    service
}

fn privilege(admin: &Fixture, collection: &str, actions: &[&str]) -> Vec<Document> {
    vec![doc! { "resource": { "db": &admin.name, "collection": collection }, "actions": actions }]
}

async fn grant(admin: &Fixture, role: &str, collection: &str, actions: &[&str]) {
    let privileges = privilege(admin, collection, actions);
    let grant = doc! { "grantPrivilegesToRole": role, "privileges": privileges };
    run_command(admin, grant).await;
}

async fn revoke(admin: &Fixture, role: &str, collection: &str, action: &str) {
    let privileges = privilege(admin, collection, &[action]);
    let revoke = doc! { "revokePrivilegesFromRole": role, "privileges": privileges };
    run_command(admin, revoke).await;
}

/// Parses the privileges of a service from the table in `docs/stores/mongodb.md`.
fn documented_privileges(outbox: &str) -> Privileges<'_> {
    let page = include_str!("../../../docs/stores/mongodb.md").lines();
    let rows = page
        .skip_while(|line| !line.starts_with("| `tea_pots_outbox` |"))
        .take_while(|line| line.starts_with('|'));
    let mut privileges = Privileges::from_iter(rows.map(|row| {
        let mut quoted = row.split('`').skip(1).step_by(2);
        (quoted.next().expect("a collection"), quoted.collect())
    }));
    assert_eq!(privileges.len(), 3, "{privileges:?}");
    privileges[0].0 = outbox;
    privileges
}

#[store_test(mongodb)]
async fn documented_role_is_sufficient() {
    let admin = with_role(admin().await).await.unconfigured();
    // The role fixes the name of the outbox, and thereby the exchange.
    let vhost = shared_rabbit().await.create_vhost().await;
    let fixture = create_user(&admin.with("AMQP", vhost), "relay", "toaOutbox").await;
    let consumer = fixture.consumer("created").await;
    let sidecar = fixture.start();
    for _ in 0..2 {
        fixture.insert(row(doc! { "material": "clay" })).await;
        fixture.wait_published().await;
    }
    consumer.wait_for(2, TIMEOUT).await;
    assert_eq!(consumer.count(), 2);
    eventually(TIMEOUT, "the deliveries are counted", async || {
        let filter = doc! { "delivered": { "$gt": 0 } };
        fixture.store.count("outbox_stats", filter, "").await > 0
    })
    .await;
    let mut warnings = sidecar.logs(" WARN ");
    // Heartbeats and backlog counts can time out on a busy machine, whatever the privileges.
    let may_time_out = |line: &str| {
        line.contains(MEMBERSHIP_FAILED) || line.contains("counting the backlog failed")
    };
    warnings.retain(|line| !may_time_out(line) || line.contains(UNAUTHORIZED));
    assert!(warnings.is_empty(), "{warnings:?}");
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb)]
async fn relay_waits_for_the_server_and_follows_new_credentials() {
    let dir = TempDir::new().unwrap();
    let mongo = start_auth_mongo(dir.path()).await;
    let admin = with_role(admin_on(&mongo).await).await;
    let first = create_user(&admin, "first", "toaOutbox").await;
    let second = create_user(&admin, "second", "toaOutbox").await;
    let file = dir.path().join("url");
    fs::write(&file, &first.url).unwrap();
    let mut settings = Vec::from_iter(first.settings);
    settings.push(("STORE_FILE", file.display().to_string()));

    mongo.kill(0).await;
    let sidecar = Sidecar::start_with_config(settings, &admin.config);
    sidecar.wait_for_log("waiting for the database").await;
    mongo.restart(0).await;
    eventually(TIMEOUT, "a row is written", async || {
        admin.collection().insert_one(event(EVENT, 1)).await.is_ok()
    })
    .await;
    admin.wait_distinct("hook", 1).await;

    run_command(&admin, doc! { "dropUser": "first" }).await;
    sidecar.wait_for_log(MEMBERSHIP_FAILED).await;
    fs::write(&file, &second.url).unwrap();
    admin.write(1).await;
    admin.wait_published().await;
    assert_eq!(sidecar.logs(PASSWORD), [""; 0]);
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb)]
async fn missing_privilege_is_named() {
    let admin = with_role(admin().await).await;
    for (action, collection) in [
        ("listCollections", ""),
        ("find", ""),
        ("insert", "outbox_members"),
        ("update", "outbox_members"),
        ("insert", "outbox_sinks"),
        ("update", "outbox_sinks"),
        ("remove", "outbox_sinks"),
    ] {
        let name = format!("no_{action}_{collection}");
        let fixture = user_without(&admin, &name, action, collection).await;
        let mut sidecar = fixture.start();
        assert_eq!(sidecar.wait().await.code(), Some(1), "{name}");
        let [line] = <[_; 1]>::try_from(sidecar.logs("toa-outbox: ")).unwrap();
        for expected in [action, collection, "Unauthorized", "grantPrivilegesToRole"] {
            assert!(line.contains(expected), "{line}");
        }
        assert!(sidecar.logs(PASSWORD).is_empty());
    }
}

#[store_test(mongodb)]
async fn sidecar_polls_until_change_streams_are_granted() {
    let admin = with_role(admin().await).await.init().await;
    let fixture = user_without(&admin, "relay", "changeStream", "").await;
    fixture.write(1).await;
    let sidecar = fixture.start();
    let line = sidecar.wait_for_log("polling instead").await;
    assert!(line.contains("privileges find, changeStream"), "{line}");
    assert!(!line.contains("pipeline"), "{line}");
    fixture.wait_published().await;
    sidecar.wait_page("/readyz", 200, "change stream").await;

    grant(&admin, "relay", "", &["changeStream"]).await;
    eventually(TIMEOUT, "the warning ends", async || {
        let (status, page) = sidecar.get("/readyz").await;
        status == 200 && !page.contains("change stream")
    })
    .await;
}

#[store_test(mongodb)]
async fn read_write_role_is_sufficient() {
    let fixture = create_user(&admin().await, "service", "readWrite").await;
    // A new collection gets its validator when it is created.
    let created = fixture.sibling("new_outbox");
    let output = created.run("init new_outbox").await;
    assert!(!output.text().contains("validator"), "{output:?}");
    assert!(created.collection().insert_one(doc! {}).await.is_err());

    fixture.write(1).await;
    let options = "--ordered --key-index --clear-embedded --name tea.pots";
    for retention in ["1h", "forever", "2h", "3h"] {
        let init = format!("init {OUTBOX} {options} --retention {retention}");
        let output = fixture.run(&init).await;
        assert_finding(&output, "warning", "validator is missing", "collMod");
        assert_eq!(output.stdout.matches("warning").count(), 1, "{output:?}");
        assert!(!output.text().contains("bsonType"), "{output:?}");
    }
    let fixture = fixture.with("RETENTION", "4h");
    let sidecar = fixture.start().ready().await;
    fixture.wait_published().await;
    fixture.run("status").await;
    let output = fixture.run("check --outbox tea.pots").await;
    assert!(!output.stdout.contains("retention"), "{output:?}");
    assert_eq!(sidecar.logs(UNAUTHORIZED), [""; 0]);

    let validator = doc! { "lane": { "$gte": 0 } };
    run_command(&fixture, doc! { "collMod": OUTBOX, "validator": validator }).await;
    fixture.run("check").await.line("has its own validator");
}

#[store_test(mongodb)]
async fn missing_statistics_privilege_does_not_affect_delivery() {
    let admin = with_role(admin().await).await;
    let fixture = user_without(&admin, "relay", "createIndex", "outbox_stats").await;
    fixture.write(1).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log("createIndex on outbox_stats").await;
    fixture.write(1).await;
    fixture.wait_distinct("hook", 2).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
    // Without the TTL index, they would never be deleted.
    assert_eq!(fixture.store.rows("outbox_stats").await, []);
}

#[store_test(mongodb)]
async fn missing_audit_privilege_only_prevents_dropping_events() {
    let admin = with_role(admin().await).await.init().await;
    admin.register("hook/*").await;
    let fixture = user_without(&admin, "operator", "insert", "outbox_actions").await;
    let id = fixture.write(1).await.remove(0);

    let paused = fixture.run("sinks pause hook").await;
    assert!(
        paused.stderr.contains("pause is not recorded"),
        "{paused:?}"
    );
    assert!(admin.pause_state("hook").await.is_some());

    for command in [
        &format!("discard {id} --sink hook"),
        "sinks remove hook --yes",
    ] {
        let refused = fixture.try_run(command).await.assert_code(1);
        assert!(refused.stderr.contains("audit log"), "{refused:?}");
    }
    assert_eq!(admin.unpublished().await, 1);
}

/// Without `update`, deliveries cannot be recorded, so every poll would resend the rows.
#[store_test(mongodb)]
async fn outbox_without_update_privilege_is_skipped() {
    let admin = with_role(admin().await).await;
    let fixture = user_without(&admin, "relay", "update", OUTBOX).await;
    fixture.write(1).await;
    let sidecar = fixture.start();
    let failure = format!("cannot attach {}", fixture.component());
    let line = sidecar.wait_for_log(&failure).await;
    let expected = format!("find, update on {}.{OUTBOX}", fixture.name);
    assert!(line.contains(&expected), "{line}");
    assert_eq!(fixture.distinct("hook"), 0);

    grant(&admin, "relay", OUTBOX, &["update"]).await;
    // The sidecar retries without a restart.
    fixture.wait_published().await;
    fixture.wait_distinct("hook", 1).await;
    assert!(sidecar.stop().await.success());
}

/// `DEFER` disables the database change stream, but an ordered sink still watches the collection.
#[store_test(mongodb)]
async fn ordered_sink_requires_change_stream_privilege() {
    let mut admin = with_role(admin().await).await.with("DEFER", 1);
    admin.add_sink("log", "order = 'commit'");
    let fixture = user_without(&admin, "relay", "changeStream", "").await;
    fixture.write(1).await;
    let sidecar = fixture.start();
    let failure = format!("cannot attach {}", fixture.component());
    let line = sidecar.wait_for_log(&failure).await;
    for expected in ["privileges find, changeStream", "grantPrivilegesToRole"] {
        assert!(line.contains(expected), "{line}");
    }
    // The sink is registered all the same, so its rows are kept until the privilege is granted.
    assert!(fixture.is_registered("log").await);
    assert_eq!(fixture.unpublished().await, 1);
    grant(&admin, "relay", OUTBOX, &["changeStream"]).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}

/// MongoDB quotes the command in its error, so its own text differs every time.
#[store_test(mongodb)]
async fn repeated_authorization_errors_are_throttled() {
    let admin = with_role(admin().await).await.with("HEARTBEAT", 300);
    let fixture = create_user(&admin, "relay", "toaOutbox").await;
    fixture.write(1).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    revoke(&admin, "toaOutbox", "outbox_members", "update").await;
    // Leaves out timeouts, which are throttled separately.
    let denials = || {
        let mut lines = sidecar.logs(MEMBERSHIP_FAILED);
        lines.retain(|line| line.contains(UNAUTHORIZED));
        lines
    };
    eventually(TIMEOUT, "the request fails ten times", async || {
        // A write advances the cluster time, which the error quotes.
        fixture.write(1).await;
        let lines = denials();
        lines.len() > 10 || lines.iter().any(|line| line.contains("count=10"))
    })
    .await;
    let lines = denials();
    // The heartbeat and the rejoin request are throttled separately.
    assert!(lines.len() <= 4, "{} lines: {lines:#?}", lines.len());
}

#[store_test(mongodb)]
async fn revoked_privilege_fails_readiness_and_completes_no_row() {
    let admin = admin().await.with("HEARTBEAT", 300).with("DEFER", 1);
    // Per-collection privileges, so that `find` can be revoked on the registry alone.
    let mut privileges = documented_privileges(OUTBOX);
    privileges.push(("", vec!["listCollections"]));
    let fixture = user_with(&admin, "relay", &privileges).await;
    fixture.write(1).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;

    for (collection, action) in [
        ("outbox_sinks", "find"),
        (OUTBOX, "update"),
        ("outbox_members", "update"),
    ] {
        revoke(&admin, "relay", collection, action).await;
        fixture.write(1).await;
        let cause = format!("on {}.{collection}: ", fixture.name);
        sidecar.wait_page("/readyz", 503, &cause).await;
        if collection == "outbox_sinks" {
            sidecar.wait_for_log("recording results in").await;
        }
        // A lease outlives the privilege to renew it, so that row may still be completed.
        if collection != "outbox_members" {
            assert_eq!(fixture.unpublished().await, 1, "{collection}");
        }

        grant(&admin, "relay", collection, &[action]).await;
        fixture.wait_published().await;
        sidecar.wait_page("/readyz", 200, "").await;
    }
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb)]
async fn documented_privileges_preserve_outstanding_deliveries() {
    let admin = Library::on(&admin().await).with_broker().await;
    let hook = MockSink::default();
    let open_with_hook = async || {
        let builder = admin.builder().sink("hook", &["*.created"], hook.clone());
        builder.open().await.unwrap()
    };
    // Register the sink, then take it offline.
    open_with_hook().await.shutdown().await;
    let created = admin.consumer("created").await;
    let service = service_with(&admin, "listed", &documented_privileges(&admin.outbox)).await;
    let outbox = service.open_mongo().await;
    for id in 0..10_i64 {
        outbox.create(doc! { "_id": id }, doc! {}).await.unwrap();
    }
    created.wait_for(10, TIMEOUT).await;
    // Shutdown waits until all deliveries are recorded.
    outbox.shutdown().await;
    let restarted = open_with_hook().await;
    eventually(TIMEOUT, "the sink gets each row once", async || {
        hook.delivered().into_values().eq([1; 10])
    })
    .await;
    restarted.shutdown().await;
}

#[store_test(mongodb)]
async fn service_fails_to_open_naming_missing_privilege() {
    let mut admin = Library::on(&admin().await);
    admin.settings.amqp = vec!["amqp://127.0.0.1:1".into()];
    let documented = documented_privileges(&admin.outbox);
    for (index, (collection, actions)) in documented.iter().enumerate() {
        for action in actions {
            let mut privileges = documented.clone();
            privileges[index].1.retain(|other| other != action);
            let name = format!("no_{action}_{collection}");
            let service = service_with(&admin, &name, &privileges).await;
            let error = service.builder().open().await.err().expect(&name);
            let error = error.to_string();
            let (check, cause) = error.split_once(": ").unwrap();
            let is_named = check.contains(action) && check.ends_with(collection);
            assert!(
                is_named && cause.contains("grantPrivilegesToRole"),
                "{error}"
            );
        }
    }
    // A service that omits rows also needs the registry, because other instances may have sinks.
    let mut privileges = documented;
    privileges.retain(|(collection, _)| *collection != "outbox_sinks");
    let mut service = service_with(&admin, "no_sinks", &privileges).await;
    service.component = service.bare_component().labels([]);
    let error = service.without_sinks().builder().open().await.err();
    assert!(matches!(error, Some(Error::Store { .. })), "{error:?}");
}

#[store_test(mongodb)]
async fn unprivileged_inbox_requires_existing_index() {
    let admin = Library::on(&admin().await);
    let privileges = vec![("inbox", vec!["find", "insert", "update", "listIndexes"])];
    let consumer = service_with(&admin, "consumer", &privileges).await;
    let error = Inbox::open(consumer.mongo()).await.unwrap_err().to_string();
    let command =
        "db.getCollection('inbox').createIndex({ at: 1 }, { expireAfterSeconds: 2592000 })";
    assert!(error.contains(command), "{error}");
    Inbox::open(admin.mongo()).await.unwrap();
    let inbox = Inbox::open(consumer.mongo()).await.unwrap();
    let message = ("shop.orders", "1", "placed");
    let result = inbox.once("billing", &message, async |_| Ok::<_, Error>(()));
    assert_eq!(result.await.unwrap(), Some(()));
}

#[store_test(mongodb)]
async fn reports_missing_privileges() {
    let admin = admin().await.init().await;
    let text = "no required privilege is missing";
    assert_finding(&admin.run("check").await, "ok", text, "");

    let check = async |fixture: &Fixture| fixture.try_run("check").await.assert_code(1);
    let privileges = vec![
        ("", vec!["find", "listCollections"]),
        ("outbox_members", vec!["update"]),
    ];
    let mut fixture = user_with(&admin, "limited", &privileges).await;
    let (output, name) = (check(&fixture).await, &admin.name);
    for expected in [
        format!("find, update on {name}.{OUTBOX}"),
        format!("find, insert, update on {name}.outbox_members"),
    ] {
        assert_finding(&output, "error", &expected, "grantPrivilegesToRole");
    }
    let text = format!("find, changeStream) on {name}");
    assert_finding(&output, "warning", &text, "grantPrivilegesToRole");

    // Neither a deferring sidecar nor a service watches the database.
    let deferred = check(&fixture.clone().with("DEFER", 1)).await;
    let (id, embed) = (doc! { "outbox": OUTBOX }, doc! { "embedded": true });
    let embed = |record: &mut Document| record.extend(embed.clone());
    admin.store.edit_record(&id, &embed).await;
    for output in [deferred, check(&fixture.unconfigured()).await] {
        assert!(!output.stdout.contains("changeStream"), "{output:?}");
    }

    fixture.url = admin.url.replace(&format!("admin:{PASSWORD}@"), "");
    let output = check(&fixture).await;
    let text = "privileges: checking privileges";
    assert_finding(&output, "error", text, "connection string has credentials");
    assert!(!output.stdout.contains("ok: privileges"), "{output:?}");
    assert!(!output.stdout.contains("no outbox"), "{output:?}");

    fixture.url = admin.url.replace("admin:", "unknown:");
    let output = check(&fixture).await;
    assert_finding(&output, "error", "mongodb:", "user and password");
}

#[store_test(mongodb, nightly)]
async fn writer_needs_only_the_insert_privilege() {
    let admin = Library::on(&admin().await);
    let service = service_with(&admin, "writer", &vec![(&*admin.outbox, vec!["insert"])]).await;
    let writer = Outbox::writer(
        service.mongo(),
        service.bare_component(),
        service.settings.clone(),
    );
    let writer = writer.await.unwrap();

    let emitted = writer.transaction(async move |tx| tx.emit(Event::named("placed", 1)).await);
    emitted.await.unwrap();

    assert_eq!(admin.rows().await.len(), 1);
}

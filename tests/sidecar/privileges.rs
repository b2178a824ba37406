//! Users that have just the role of `examples/deploy/role.js`, or what the documentation lists for a service, and users that lack
//! something of it.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, time::Duration};

use bson::{Document, doc};
use mongodb::{Client, Database};
use toa_outbox::{Builder, Component, Error, Inbox, Label, Outbox, Settings, Slot};
use tokio::process::Command;

use crate::{
    fixture::Fixture,
    process::{Sidecar, TIMEOUT},
    support::{MockSink, ReplicaSet, SinkHarness, TestConsumer, eventually, servers, state},
};

/// A database that asks who one is.
struct AuthFixture {
    mongo: ReplicaSet,
    /// A private virtual host, because the role fixes the collection and thereby the exchange.
    amqp: String,
    database: Database,
    _key: tempfile::NamedTempFile,
}

impl AuthFixture {
    async fn start() -> Self {
        let key = tempfile::NamedTempFile::new().unwrap();
        fs::write(&key, "of this test alone").unwrap();
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
        let path = key.path().to_str().unwrap();
        let args = ["--auth", "--keyFile", path];
        let mongo = ReplicaSet::start_with(1, &args).await;
        let root = doc! { "role": "root", "db": "admin" };
        // The first user may be made by anyone on this machine.
        let create = doc! { "createUser": "admin", "pwd": "hunter2", "roles": [root] };
        let client = mongo.client().await;
        client.database("admin").run_command(create).await.unwrap();
        let admin = Client::with_uri_str(uri(&mongo, "admin", "admin"))
            .await
            .unwrap();
        Self {
            database: admin.database("tea"),
            mongo,
            amqp: servers().await.rabbit.create_vhost().await,
            _key: key,
        }
    }

    /// Runs the file as an administrator's shell would.
    async fn create_role(&self) {
        let project = Path::new(env!("CARGO_MANIFEST_DIR"));
        let output = Command::new("node")
            .arg(project.join("tests/support/mongosh.js"))
            .arg(uri(&self.mongo, "admin", "admin"))
            .arg(project.join("examples/deploy/role.js"))
            .env("NODE_PATH", project.join(".servers/node/node_modules"))
            .output()
            .await
            .unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    async fn create_user(&self, name: &str, roles: &[&str]) {
        let command = doc! { "createUser": name, "pwd": "hunter2", "roles": roles };
        self.database.run_command(command).await.unwrap();
    }

    /// A town whose service is the administrator, and whose sidecar is this user.
    fn fixture_for(&self, user: &str) -> Fixture {
        Fixture {
            database: self.database.clone(),
            mongodb: uri(&self.mongo, user, "tea"),
            amqp: self.amqp.clone(),
            collection: "tea_pots".into(),
            interval: Duration::from_millis(500),
            heartbeat: Duration::from_secs(2),
        }
    }
}

fn uri(mongo: &ReplicaSet, user: &str, auth_source: &str) -> String {
    let port = mongo.port(0);
    format!("mongodb://{user}:hunter2@127.0.0.1:{port}/tea?replicaSet=rs0&authSource={auth_source}")
}

#[tokio::test]
async fn documented_role_is_sufficient() {
    let auth = AuthFixture::start().await;
    auth.create_role().await;
    auth.create_user("toa-outbox", &["toaOutbox"]).await;
    let fixture = auth.fixture_for("toa-outbox");
    let consumer = fixture.consumer().await;
    let sidecar = fixture.sidecar();
    fixture.commit_change().await;
    fixture.wait_published().await;
    fixture.commit_change().await;
    fixture.wait_published().await;
    consumer.wait_for(2, TIMEOUT).await;
    assert_eq!(consumer.count(), 2);
    let warnings = sidecar.logs(" WARN ");
    assert!(warnings.is_empty(), "{warnings:?}");
    assert!(sidecar.stop().await.success());
}

/// CASE 6, and which of them it is.
#[tokio::test]
async fn missing_privilege_is_named() {
    let auth = AuthFixture::start().await;
    auth.create_role().await;
    for (action, collection) in [
        ("changeStream", ""),
        ("listCollections", ""),
        ("find", ""),
        ("insert", "outbox_slots"),
        ("update", "outbox_slots"),
        ("insert", "outbox_sinks"),
        ("update", "outbox_sinks"),
        ("remove", "outbox_sinks"),
    ] {
        let user = auth.user_without(action, collection).await;
        let mut sidecar = auth.fixture_for(&user).sidecar();
        assert_eq!(sidecar.wait().await.code(), Some(1), "{user}");
        let lines = sidecar.logs("toa-outbox: ");
        let [line] = lines.as_slice() else {
            panic!("{lines:?}");
        };
        for expected in [action, collection, "Unauthorized", "grantPrivilegesToRole"] {
            assert!(line.contains(expected), "{line}");
        }
        assert!(sidecar.logs("hunter2").is_empty());
    }
}

/// Its rows would be published again by every sweep, since no mark of them would be taken.
#[tokio::test]
async fn outbox_without_update_privilege_is_skipped() {
    let auth = AuthFixture::start().await;
    auth.create_role().await;
    let user = auth.user_without("update", "tea_pots_outbox").await;
    let fixture = auth.fixture_for(&user);
    let consumer = fixture.consumer().await;
    fixture.commit_change().await;
    let sidecar = fixture.sidecar();
    let line = sidecar
        .wait_for_log("tea_pots_outbox is not followed")
        .await;
    assert!(
        line.contains("find, update on tea.tea_pots_outbox"),
        "{line}"
    );
    assert_eq!(consumer.count(), 0);

    auth.grant(&user, "tea_pots_outbox", &["update"]).await;
    // It is asked for again.
    fixture.wait_published().await;
    consumer.wait_for(1, TIMEOUT).await;
    assert!(sidecar.stop().await.success());
}

/// Where no stream of the database is needed, one of the collection still is.
#[tokio::test]
async fn ordered_sink_requires_change_stream_privilege() {
    let auth = AuthFixture::start().await;
    auth.create_role().await;
    let user = auth.user_without("changeStream", "").await;
    let actions = [
        "insert",
        "update",
        "remove",
        "createCollection",
        "createIndex",
    ];
    for collection in state::collections("tea_pots_outbox") {
        auth.grant(&user, &collection, &actions).await;
    }
    let fixture = auth.fixture_for(&user);
    fixture.commit_change().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let sink =
        "[[sink]]\nname = \"log\"\nkind = \"stdout\"\nevents = [\"*\"]\norder = \"commit\"\n";
    fs::write(file.path(), sink).unwrap();
    let mut settings = fixture.settings();
    settings.push(("DEFER", "1".into()));
    settings.push(("CONFIG", file.path().display().to_string()));
    let sidecar = Sidecar::start(&settings);
    let line = sidecar
        .wait_for_log("tea_pots_outbox is not followed")
        .await;
    let expected = "privileges find, changeStream";
    assert!(
        line.contains(expected) && line.contains("grantPrivilegesToRole"),
        "{line}"
    );
    assert!(!state::has_sink(&auth.database, "log").await);
    auth.grant(&user, "tea_pots_outbox", &["changeStream"])
        .await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}

/// The server quotes in its refusal what it was asked, which is another text each time.
#[tokio::test]
async fn repeated_authorization_errors_are_throttled() {
    let auth = AuthFixture::start().await;
    auth.create_role().await;
    auth.create_user("toa-outbox", &["toaOutbox"]).await;
    let mut fixture = auth.fixture_for("toa-outbox");
    fixture.heartbeat = Duration::from_millis(300);
    fixture.commit_change().await;
    let sidecar = fixture.sidecar();
    fixture.wait_published().await;
    auth.revoke("toaOutbox", "outbox_slots", &["update"]).await;
    let message = "a request on outbox_slots failed";
    eventually(TIMEOUT, "it was refused ten times", async || {
        // The quoted time is that of the last write.
        fixture.write(1).await;
        let lines = sidecar.logs(message);
        lines.len() > 10 || lines.iter().any(|line| line.contains("times=10"))
    })
    .await;
    let lines = sidecar.logs(message);
    // One of each request: a sign of life, and joining again.
    assert!(lines.len() <= 4, "{} lines: {lines:#?}", lines.len());
}

#[tokio::test]
async fn revoked_privilege_fails_readiness_and_completes_no_row() {
    let auth = AuthFixture::start().await;
    // Per-collection privileges, so that `find` can be revoked on the registry alone.
    let mut privileges = documented_privileges();
    privileges.push((String::new(), vec!["listCollections".into()]));
    auth.connect_with("relay", &privileges).await;
    let mut fixture = auth.fixture_for("relay");
    fixture.heartbeat = Duration::from_millis(300);
    fixture.write(1).await;
    let mut settings = fixture.settings();
    settings.push(("DEFER", "1".into()));
    settings.push(("LISTEN", "127.0.0.1:0".into()));
    let sidecar = Sidecar::start(&settings);
    fixture.wait_published().await;

    for (collection, action) in [
        ("outbox_sinks", "find"),
        ("tea_pots_outbox", "update"),
        ("outbox_slots", "update"),
    ] {
        auth.revoke("relay", collection, &[action]).await;
        fixture.write(1).await;
        eventually(TIMEOUT, &format!("not ready: {collection}"), async || {
            let (status, body) = sidecar.get("/readyz").await;
            status == 503 && body.contains(&format!("on tea.{collection}: "))
        })
        .await;
        if collection == "outbox_sinks" {
            sidecar.wait_for_log("cannot record deliveries").await;
        }
        // A lease outlives the privilege to renew it, so that row may still be completed.
        if collection != "outbox_slots" {
            assert_eq!(fixture.unpublished().await, 1, "{collection}");
        }

        auth.grant("relay", collection, &[action]).await;
        fixture.wait_published().await;
        eventually(TIMEOUT, "ready again", async || {
            sidecar.get("/readyz").await.0 == 200
        })
        .await;
    }
    assert!(sidecar.stop().await.success());
}

/// What the documentation lists, by collection.
fn documented_privileges() -> Vec<(String, Vec<String>)> {
    let page = include_str!("../../docs/running.md").lines();
    let rows = page
        .skip_while(|line| *line != "| collection | rights |")
        .skip(2)
        .take_while(|line| line.starts_with('|'));
    let mut privileges = Vec::new();
    for row in rows {
        let mut quoted = row.split('`').skip(1).step_by(2).map(str::to_owned);
        privileges.push((quoted.next().expect("a collection"), quoted.collect()));
    }
    assert_eq!(privileges.len(), 3, "the table is there: {privileges:?}");
    privileges
}

#[tokio::test]
async fn documented_privileges_preserve_outstanding_deliveries() {
    let auth = AuthFixture::start().await;
    let hook = MockSink::default();
    let open_with_hook = async || {
        let builder = auth.service(&auth.database);
        let builder = hook.add_sink(builder, "hook", "tea.pots.created").await;
        builder.open().await.unwrap()
    };
    // Registered, and away.
    open_with_hook().await.shutdown().await;
    let created = TestConsumer::bind(&auth.amqp.clone(), "tea.pots.created").await;
    let database = auth.connect_with("listed", &documented_privileges()).await;
    let service = auth.service(&database).open().await.unwrap();
    for id in 0..10_i64 {
        service.create(doc! { "_id": id }, doc! {}).await.unwrap();
    }
    created.wait_for(10, TIMEOUT).await;
    // What is to be marked is, when this returns.
    service.shutdown().await;
    let restarted = open_with_hook().await;
    eventually(TIMEOUT, "it has all that it was owed", async || {
        let mut ids = hook.received_ids();
        ids.sort_unstable();
        ids.into_iter().eq(0..10)
    })
    .await;
    restarted.shutdown().await;
}

#[tokio::test]
async fn service_fails_to_open_naming_missing_privilege() {
    let auth = AuthFixture::start().await;
    for (index, (collection, actions)) in documented_privileges().iter().enumerate() {
        for action in actions {
            let mut privileges = documented_privileges();
            privileges[index].1.retain(|other| other != action);
            let name = format!("no_{action}_{collection}");
            let database = auth.connect_with(&name, &privileges).await;
            let result = auth.service(&database).open().await;
            let error = result.map(drop).expect_err(&name).to_string();
            let (check, cause) = error.split_once(": ").unwrap();
            assert!(
                check.contains(action) && check.ends_with(collection),
                "{error}"
            );
            assert!(cause.contains("grantPrivilegesToRole"), "{error}");
        }
    }
    // Nor does one without sinks: it cannot know whether others have some.
    let mut privileges = documented_privileges();
    privileges.retain(|(collection, _)| collection != "outbox_sinks");
    let database = auth.connect_with("no_sinks", &privileges).await;
    let component = Component::new("tea", "pots").labels([]);
    let result = Outbox::builder(&database, component, Settings::default()).open();
    let result = result.await.map(drop);
    assert!(matches!(result, Err(Error::Store { .. })), "{result:?}");
}

#[tokio::test]
async fn unprivileged_inbox_requires_existing_index() {
    let auth = AuthFixture::start().await;
    let actions = ["find", "insert", "update", "listIndexes"].map(str::to_owned);
    let privileges = [("inbox".to_owned(), actions.to_vec())];
    let database = auth.connect_with("consumer", &privileges).await;
    let error = Inbox::open(&database).await.unwrap_err().to_string();
    let command =
        "db.getCollection('inbox').createIndex({ at: 1 }, { expireAfterSeconds: 2592000 })";
    assert!(error.contains(command), "{error}");
    // As the administrator.
    Inbox::open(&auth.database).await.unwrap();
    let inbox = Inbox::open(&database).await.unwrap();
    let message = ("shop.orders", "1", "placed");
    let result = inbox.once("billing", &message, async |_| Ok::<_, Error>(()));
    assert_eq!(result.await.unwrap(), Some(()));
}

impl AuthFixture {
    /// A service of pots.
    fn service(&self, database: &Database) -> Builder {
        let component = Component::new("tea", "pots").labels(Label::defaults());
        let settings = Settings {
            amqp: vec![self.amqp.clone()],
            interval: Duration::from_millis(500),
            slot: Some(Slot::ALL),
            ..Settings::default()
        };
        Outbox::builder(database, component, settings)
    }

    /// The database as a user has it who may do this, and what he likes with the entities.
    async fn connect_with(&self, name: &str, privileges: &[(String, Vec<String>)]) -> Database {
        let create = doc! { "createRole": name, "roles": [], "privileges": [] };
        self.database.run_command(create).await.unwrap();
        self.grant(name, "tea_pots", &["find", "insert", "update"])
            .await;
        for (collection, actions) in privileges {
            let actions: Vec<&str> = actions.iter().map(String::as_str).collect();
            self.grant(name, collection, &actions).await;
        }
        self.create_user(name, &[name]).await;
        let client = Client::with_uri_str(uri(&self.mongo, name, "tea")).await;
        client.unwrap().database("tea")
    }

    async fn revoke(&self, role: &str, collection: &str, actions: &[&str]) {
        let privilege = doc! {
            "resource": { "db": "tea", "collection": collection },
            "actions": actions,
        };
        let revoke = doc! { "revokePrivilegesFromRole": role, "privileges": [privilege] };
        self.database.run_command(revoke).await.unwrap();
    }

    /// To the role of that name.
    async fn grant(&self, role: &str, collection: &str, actions: &[&str]) {
        let privilege = doc! {
            "resource": { "db": "tea", "collection": collection },
            "actions": actions,
        };
        let grant = doc! { "grantPrivilegesToRole": role, "privileges": [privilege] };
        self.database.run_command(grant).await.unwrap();
    }

    /// A user with the role, less one action on one collection; their common name.
    async fn user_without(&self, action: &str, collection: &str) -> String {
        let role = doc! { "rolesInfo": "toaOutbox", "showPrivileges": true };
        let info = self.database.run_command(role).await.unwrap();
        let role = info.get_array("roles").unwrap()[0].as_document().unwrap();
        let mut privileges: Vec<Document> = Vec::new();
        for privilege in role.get_array("privileges").unwrap() {
            let mut privilege = privilege.as_document().unwrap().clone();
            let resource = privilege.get_document("resource").unwrap();
            if resource.get_str("collection").unwrap() == collection {
                let actions = privilege.get_array_mut("actions").unwrap();
                let before = actions.len();
                actions.retain(|granted| granted.as_str() != Some(action));
                assert_eq!(actions.len() + 1, before, "the role has it");
            }
            privileges.push(privilege);
        }
        let name = format!("no_{action}_{collection}");
        let create = doc! { "createRole": &name, "roles": [], "privileges": privileges };
        self.database.run_command(create).await.unwrap();
        self.create_user(&name, &[&name]).await;
        name
    }
}

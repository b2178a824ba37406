//! MongoDB privileges: the role in `examples/deploy/role.js` and the privileges documented for
//! services are sufficient, and a missing privilege is reported.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, time::Duration};

use bson::{Document, doc};
use mongodb::{Client, Database};
use test_support::{ReplicaSet, Sidecar, TIMEOUT, TestConsumer, eventually, servers, state};
use toa_outbox::{Builder, Component, Error, Inbox, Label, Outbox, Settings};
use tokio::process::Command;

use crate::{
    sidecar::fixture::Fixture,
    sinks::harness::{MockSink, SinkHarness},
};

const MEMBERSHIP_FAILED: &str = "membership request failed";

/// Matches both "Unauthorized" and "not authorized".
const UNAUTHORIZED: &str = "authorized";

/// A private replica set with authentication enabled.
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
        fs::write(&key, "replica set test key").unwrap();
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
        let path = key.path().to_str().unwrap();
        let args = ["--auth", "--keyFile", path];
        let mongo = ReplicaSet::start_with(1, &args).await;
        let root = doc! { "role": "root", "db": "admin" };
        // MongoDB's localhost exception allows creating the first user without credentials.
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

    /// Runs `examples/deploy/role.js` as the administrator.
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

    /// Returns a fixture that writes rows as the administrator and runs sidecars as `user`.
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
    let stats = auth.database.collection::<Document>("outbox_stats");
    eventually(TIMEOUT, "the deliveries are counted", async || {
        let filter = doc! { "delivered": { "$gt": 0 } };
        stats.count_documents(filter).await.unwrap() > 0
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

#[tokio::test]
async fn relay_waits_for_the_server_and_follows_new_credentials() {
    let auth = AuthFixture::start().await;
    auth.create_role().await;
    auth.create_user("first", &["toaOutbox"]).await;
    auth.create_user("second", &["toaOutbox"]).await;
    let (fixture, file) = (
        auth.fixture_for("first"),
        tempfile::NamedTempFile::new().unwrap(),
    );
    fs::write(&file, &fixture.mongodb).unwrap();
    let mut settings = fixture.settings();
    settings.retain(|(_, value)| *value != fixture.mongodb);
    settings.push(("STORE_FILE", file.path().display().to_string()));
    let consumer = fixture.consumer().await;

    auth.mongo.kill(0).await;
    let sidecar = Sidecar::start(&settings);
    sidecar.wait_for_log("waiting for the database").await;
    auth.mongo.restart(0).await;
    fixture.write_with_retry(1).await;
    consumer.wait_for(1, TIMEOUT).await;

    let drop_user = auth.database.run_command(doc! { "dropUser": "first" });
    drop_user.await.unwrap();
    sidecar.wait_for_log(MEMBERSHIP_FAILED).await;
    fs::write(&file, uri(&auth.mongo, "second", "tea")).unwrap();
    fixture.commit_change().await;
    fixture.wait_published().await;
    assert_eq!(sidecar.logs("hunter2"), [""; 0]);
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn missing_privilege_is_named() {
    let auth = AuthFixture::start().await;
    auth.create_role().await;
    for (action, collection) in [
        ("changeStream", ""),
        ("listCollections", ""),
        ("find", ""),
        ("insert", "outbox_members"),
        ("update", "outbox_members"),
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

#[tokio::test]
async fn missing_statistics_privilege_does_not_affect_delivery() {
    let auth = AuthFixture::start().await;
    auth.create_role().await;
    let user = auth.user_without("createIndex", "outbox_stats").await;
    let fixture = auth.fixture_for(&user);
    let consumer = fixture.consumer().await;
    fixture.commit_change().await;
    let sidecar = fixture.sidecar();
    sidecar.wait_for_log("createIndex on outbox_stats").await;
    fixture.commit_change().await;
    consumer.wait_for(2, TIMEOUT).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
    // Without the TTL index, they would never be deleted.
    let stats = auth.database.collection::<Document>("outbox_stats");
    assert_eq!(stats.count_documents(doc! {}).await.unwrap(), 0);
}

/// Without `update`, deliveries cannot be recorded, so every poll would resend the rows.
#[tokio::test]
async fn outbox_without_update_privilege_is_skipped() {
    let auth = AuthFixture::start().await;
    auth.create_role().await;
    let user = auth.user_without("update", "tea_pots_outbox").await;
    let fixture = auth.fixture_for(&user);
    let consumer = fixture.consumer().await;
    fixture.commit_change().await;
    let sidecar = fixture.sidecar();
    let line = sidecar.wait_for_log("cannot attach tea_pots_outbox").await;
    assert!(
        line.contains("find, update on tea.tea_pots_outbox"),
        "{line}"
    );
    assert_eq!(consumer.count(), 0);

    auth.grant(&user, "tea_pots_outbox", &["update"]).await;
    // The sidecar retries without a restart.
    fixture.wait_published().await;
    consumer.wait_for(1, TIMEOUT).await;
    assert!(sidecar.stop().await.success());
}

/// `DEFER` disables the database change stream, but an ordered sink still watches the collection.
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
    let line = sidecar.wait_for_log("cannot attach tea_pots_outbox").await;
    let expected = "privileges find, changeStream";
    assert!(
        line.contains(expected) && line.contains("grantPrivilegesToRole"),
        "{line}"
    );
    // The sink is registered all the same, so its rows are kept until the privilege is granted.
    assert!(state::is_registered(&auth.database, "log").await);
    assert_eq!(fixture.unpublished().await, 1);
    auth.grant(&user, "tea_pots_outbox", &["changeStream"])
        .await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}

/// MongoDB quotes the command in its error, so the error text differs every time.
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
    auth.revoke("toaOutbox", "outbox_members", &["update"])
        .await;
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
        ("outbox_members", "update"),
    ] {
        auth.revoke("relay", collection, &[action]).await;
        fixture.write(1).await;
        eventually(TIMEOUT, &format!("not ready: {collection}"), async || {
            let (status, body) = sidecar.get("/readyz").await;
            status == 503 && body.contains(&format!("on tea.{collection}: "))
        })
        .await;
        if collection == "outbox_sinks" {
            sidecar.wait_for_log("recording results in").await;
        }
        // A lease outlives the privilege to renew it, so that row may still be completed.
        if collection != "outbox_members" {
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

/// Parses the privileges per collection from the table in `docs/stores/mongodb.md`.
fn documented_privileges() -> Vec<(String, Vec<String>)> {
    let page = include_str!("../../../docs/stores/mongodb.md").lines();
    let rows = page
        .skip_while(|line| !line.starts_with("| `tea_pots_outbox` |"))
        .take_while(|line| line.starts_with('|'));
    let mut privileges = Vec::new();
    for row in rows {
        let mut quoted = row.split('`').skip(1).step_by(2).map(str::to_owned);
        privileges.push((
            quoted
                .next()
                .expect("each table row should name a collection"),
            quoted.collect(),
        ));
    }
    assert_eq!(
        privileges.len(),
        3,
        "unexpected privileges table: {privileges:?}"
    );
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
    // Register the sink, then take it offline.
    open_with_hook().await.shutdown().await;
    let created = TestConsumer::bind(&auth.amqp.clone(), "tea.pots.created").await;
    let database = auth.connect_with("listed", &documented_privileges()).await;
    let service = auth.service(&database).open().await.unwrap();
    for id in 0..10_i64 {
        service.create(doc! { "_id": id }, doc! {}).await.unwrap();
    }
    created.wait_for(10, TIMEOUT).await;
    // Shutdown waits until all deliveries are recorded.
    service.shutdown().await;
    let restarted = open_with_hook().await;
    eventually(
        TIMEOUT,
        "the sink receives its outstanding rows",
        async || {
            let mut ids = hook.received_ids();
            ids.sort_unstable();
            ids.into_iter().eq(0..10)
        },
    )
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
    // A service without sinks also needs the registry, because other instances may have sinks.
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
    // Create the index as the administrator.
    Inbox::open(&auth.database).await.unwrap();
    let inbox = Inbox::open(&database).await.unwrap();
    let message = ("shop.orders", "1", "placed");
    let result = inbox.once("billing", &message, async |_| Ok::<_, Error>(()));
    assert_eq!(result.await.unwrap(), Some(()));
}

impl AuthFixture {
    /// Returns a builder for the embedded relay of `tea.pots`.
    fn service(&self, database: &Database) -> Builder<mongodb::Database> {
        let component = Component::new("tea", "pots").labels(Label::defaults());
        let settings = Settings {
            amqp: vec![self.amqp.clone()],
            interval: Duration::from_millis(500),
            ..Settings::default()
        };
        Outbox::builder(database, component, settings)
    }

    /// Connects as a new user with `privileges` and read-write access to the entity collection.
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

    async fn grant(&self, role: &str, collection: &str, actions: &[&str]) {
        let privilege = doc! {
            "resource": { "db": "tea", "collection": collection },
            "actions": actions,
        };
        let grant = doc! { "grantPrivilegesToRole": role, "privileges": [privilege] };
        self.database.run_command(grant).await.unwrap();
    }

    /// Creates a copy of the `toaOutbox` role without `action` on `collection`, and a user with
    /// that role. Returns the name they share.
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
                assert_eq!(
                    actions.len() + 1,
                    before,
                    "the role should include the action"
                );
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

//! Users that have just the role of `examples/deploy/role.js`, or what the documentation lists for a service, and users that lack
//! something of it.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, time::Duration};

use bson::{Document, doc};
use mongodb::{Client, Database};
use toa_outbox::{Builder, Component, Error, Inbox, Label, Outbox, Settings, Slot};
use tokio::process::Command;

use crate::{
    process::{PATIENCE, Sidecar},
    support::{Checker, Destination, Plain, ReplicaSet, eventually, servers, state},
    town::Town,
};

/// A database that asks who one is.
struct Guarded {
    mongo: ReplicaSet,
    /// A private virtual host, because the role fixes the collection and thereby the exchange.
    amqp: String,
    tea: Database,
    _key: tempfile::NamedTempFile,
}

impl Guarded {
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
        let anyone = mongo.client().await;
        anyone.database("admin").run_command(create).await.unwrap();
        let admin = Client::with_uri_str(uri(&mongo, "admin", "admin"))
            .await
            .unwrap();
        Self {
            tea: admin.database("tea"),
            mongo,
            amqp: servers().await.rabbit.create_vhost().await,
            _key: key,
        }
    }

    /// Runs the file as an administrator's shell would.
    async fn make_role(&self) {
        let project = Path::new(env!("CARGO_MANIFEST_DIR"));
        let made = Command::new("node")
            .arg(project.join("tests/support/mongosh.js"))
            .arg(uri(&self.mongo, "admin", "admin"))
            .arg(project.join("examples/deploy/role.js"))
            .env("NODE_PATH", project.join(".servers/node/node_modules"))
            .output()
            .await
            .unwrap();
        assert!(
            made.status.success(),
            "{}",
            String::from_utf8_lossy(&made.stderr)
        );
    }

    async fn user(&self, name: &str, roles: &[&str]) {
        let command = doc! { "createUser": name, "pwd": "hunter2", "roles": roles };
        self.tea.run_command(command).await.unwrap();
    }

    /// A town whose service is the administrator, and whose sidecar is this user.
    fn town(&self, user: &str) -> Town {
        Town {
            database: self.tea.clone(),
            mongodb: uri(&self.mongo, user, "tea"),
            amqp: self.amqp.clone(),
            pots: "tea_pots".into(),
            interval: Duration::from_millis(500),
            beat: Duration::from_secs(2),
        }
    }
}

fn uri(mongo: &ReplicaSet, user: &str, of: &str) -> String {
    let port = mongo.port(0);
    format!("mongodb://{user}:hunter2@127.0.0.1:{port}/tea?replicaSet=rs0&authSource={of}")
}

#[tokio::test]
async fn a_user_with_just_the_role_runs_it() {
    let guarded = Guarded::start().await;
    guarded.make_role().await;
    guarded.user("toa-outbox", &["toaOutbox"]).await;
    let town = guarded.town("toa-outbox");
    let consumer = town.consumer().await;
    let sidecar = town.sidecar();
    town.change().await;
    town.settled().await;
    town.change().await;
    town.settled().await;
    consumer.wait_for(2, PATIENCE).await;
    assert_eq!(consumer.count(), 2);
    let warned = sidecar.said(" WARN ");
    assert!(warned.is_empty(), "{warned:?}");
    assert!(sidecar.stop().await.success());
}

/// CASE 6, and which of them it is.
#[tokio::test]
async fn a_user_that_lacks_a_privilege_is_told_which() {
    let guarded = Guarded::start().await;
    guarded.make_role().await;
    for (lacking, on) in [
        ("changeStream", ""),
        ("listCollections", ""),
        ("find", ""),
        ("insert", "outbox_slots"),
        ("update", "outbox_slots"),
        ("insert", "outbox_sinks"),
        ("update", "outbox_sinks"),
        ("remove", "outbox_sinks"),
    ] {
        let user = guarded.user_without(lacking, on).await;
        let mut sidecar = guarded.town(&user).sidecar();
        assert_eq!(sidecar.exits().await.code(), Some(1), "{user}");
        let said = sidecar.said("toa-outbox: ");
        let [said] = said.as_slice() else {
            panic!("{said:?}");
        };
        for named in [lacking, on, "Unauthorized", "grantPrivilegesToRole"] {
            assert!(said.contains(named), "{said}");
        }
        assert!(sidecar.said("hunter2").is_empty());
    }
}

/// Its rows would be published again by every sweep, since no mark of them would be taken.
#[tokio::test]
async fn a_collection_that_cannot_be_marked_is_not_followed() {
    let guarded = Guarded::start().await;
    guarded.make_role().await;
    let user = guarded.user_without("update", "tea_pots_outbox").await;
    let town = guarded.town(&user);
    let consumer = town.consumer().await;
    town.change().await;
    let sidecar = town.sidecar();
    let said = sidecar.says("tea_pots_outbox is not followed").await;
    assert!(
        said.contains("find, update on tea.tea_pots_outbox"),
        "{said}"
    );
    assert_eq!(consumer.count(), 0);

    guarded.grant(&user, "tea_pots_outbox", &["update"]).await;
    // It is asked for again.
    town.settled().await;
    consumer.wait_for(1, PATIENCE).await;
    assert!(sidecar.stop().await.success());
}

/// Where no stream of the database is needed, one of the collection still is.
#[tokio::test]
async fn an_ordered_sink_that_may_not_be_given_its_stream_does_not_begin() {
    let guarded = Guarded::start().await;
    guarded.make_role().await;
    let user = guarded.user_without("changeStream", "").await;
    let all = [
        "insert",
        "update",
        "remove",
        "createCollection",
        "createIndex",
    ];
    for collection in state::collections("tea_pots_outbox") {
        guarded.grant(&user, &collection, &all).await;
    }
    let town = guarded.town(&user);
    town.change().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let sink =
        "[[sink]]\nname = \"log\"\nkind = \"stdout\"\nevents = [\"*\"]\norder = \"commit\"\n";
    fs::write(file.path(), sink).unwrap();
    let mut settings = town.settings();
    settings.push(("DEFER", "1".into()));
    settings.push(("CONFIG", file.path().display().to_string()));
    let sidecar = Sidecar::start(&settings);
    let said = sidecar.says("tea_pots_outbox is not followed").await;
    let lacks = "privileges find, changeStream";
    assert!(
        said.contains(lacks) && said.contains("grantPrivilegesToRole"),
        "{said}"
    );
    assert!(!state::is_known(&guarded.tea, "log").await);
    guarded
        .grant(&user, "tea_pots_outbox", &["changeStream"])
        .await;
    town.settled().await;
    assert!(sidecar.stop().await.success());
}

/// The server quotes in its refusal what it was asked, which is another text each time.
#[tokio::test]
async fn what_is_refused_again_and_again_is_said_ever_more_seldom() {
    let guarded = Guarded::start().await;
    guarded.make_role().await;
    guarded.user("toa-outbox", &["toaOutbox"]).await;
    let mut town = guarded.town("toa-outbox");
    town.beat = Duration::from_millis(300);
    town.change().await;
    let sidecar = town.sidecar();
    town.settled().await;
    guarded
        .revoke("toaOutbox", "outbox_slots", &["update"])
        .await;
    let refused = "a request on outbox_slots failed";
    eventually(PATIENCE, "it was refused ten times", async || {
        // The quoted time is that of the last write.
        town.write(1).await;
        let said = sidecar.said(refused);
        said.len() > 10 || said.iter().any(|line| line.contains("times=10"))
    })
    .await;
    let said = sidecar.said(refused);
    // One of each request: a sign of life, and joining again.
    assert!(said.len() <= 4, "{} lines: {said:#?}", said.len());
}

#[tokio::test]
async fn revoked_privilege_fails_readiness_and_completes_no_row() {
    let guarded = Guarded::start().await;
    // Per-collection privileges, so that `find` can be revoked on the registry alone.
    let mut rights = listed();
    rights.push((String::new(), vec!["listCollections".into()]));
    guarded.poor("relay", &rights).await;
    let mut town = guarded.town("relay");
    town.beat = Duration::from_millis(300);
    town.write(1).await;
    let mut settings = town.settings();
    settings.push(("DEFER", "1".into()));
    settings.push(("LISTEN", "127.0.0.1:0".into()));
    let sidecar = Sidecar::start(&settings);
    town.settled().await;

    for (collection, action) in [
        ("outbox_sinks", "find"),
        ("tea_pots_outbox", "update"),
        ("outbox_slots", "update"),
    ] {
        guarded.revoke("relay", collection, &[action]).await;
        town.write(1).await;
        eventually(PATIENCE, &format!("not ready: {collection}"), async || {
            let (status, body) = sidecar.get("/readyz").await;
            status == 503 && body.contains(&format!("on tea.{collection}: "))
        })
        .await;
        if collection == "outbox_sinks" {
            sidecar.says("cannot record deliveries").await;
        }
        // A lease outlives the privilege to renew it, so that row may still be completed.
        if collection != "outbox_slots" {
            assert_eq!(town.unpublished().await, 1, "{collection}");
        }

        guarded.grant("relay", collection, &[action]).await;
        town.settled().await;
        eventually(PATIENCE, "ready again", async || {
            sidecar.get("/readyz").await.0 == 200
        })
        .await;
    }
    assert!(sidecar.stop().await.success());
}

/// What the documentation lists, by collection.
fn listed() -> Vec<(String, Vec<String>)> {
    let page = include_str!("../../docs/running.md").lines();
    let rows = page
        .skip_while(|line| *line != "| collection | rights |")
        .skip(2)
        .take_while(|line| line.starts_with('|'));
    let mut list = Vec::new();
    for row in rows {
        let mut quoted = row.split('`').skip(1).step_by(2).map(str::to_owned);
        list.push((quoted.next().expect("a collection"), quoted.collect()));
    }
    assert_eq!(list.len(), 3, "the table is there: {list:?}");
    list
}

#[tokio::test]
async fn a_service_with_the_rights_of_the_documentation_keeps_what_a_sink_is_owed() {
    let guarded = Guarded::start().await;
    let hook = Plain::default();
    let with_hook = async || {
        let builder = guarded.service(&guarded.tea);
        let builder = hook.added_to(builder, "hook", "tea.pots.created").await;
        builder.open().await.unwrap()
    };
    // Registered, and away.
    with_hook().await.shutdown().await;
    let created = Checker::bind(&guarded.amqp.clone(), "tea.pots.created").await;
    let poor = guarded.poor("listed", &listed()).await;
    let service = guarded.service(&poor).open().await.unwrap();
    for pot in 0..10_i64 {
        service.create(doc! { "_id": pot }, doc! {}).await.unwrap();
    }
    created.wait_for(10, PATIENCE).await;
    // What is to be marked is, when this returns.
    service.shutdown().await;
    let back = with_hook().await;
    eventually(PATIENCE, "it has all that it was owed", async || {
        let mut pots = hook.pots();
        pots.sort_unstable();
        pots.into_iter().eq(0..10)
    })
    .await;
    back.shutdown().await;
}

#[tokio::test]
async fn a_service_that_lacks_a_right_of_the_readme_does_not_start_and_names_it() {
    let guarded = Guarded::start().await;
    for (place, (collection, actions)) in listed().iter().enumerate() {
        for action in actions {
            let mut rights = listed();
            rights[place].1.retain(|other| other != action);
            let name = format!("no_{action}_{collection}");
            let poor = guarded.poor(&name, &rights).await;
            let opened = guarded.service(&poor).open().await;
            let error = opened.map(drop).expect_err(&name).to_string();
            let (check, refusal) = error.split_once(": ").unwrap();
            assert!(
                check.contains(action) && check.ends_with(collection),
                "{error}"
            );
            assert!(refusal.contains("grantPrivilegesToRole"), "{error}");
        }
    }
    // Nor does one without sinks: it cannot know whether others have some.
    let mut rights = listed();
    rights.retain(|(collection, _)| collection != "outbox_sinks");
    let poor = guarded.poor("no_sinks", &rights).await;
    let silent = Component::new("tea", "pots").labels([]);
    let opened = Outbox::builder(&poor, silent, Settings::default()).open();
    let opened = opened.await.map(drop);
    assert!(matches!(opened, Err(Error::Store { .. })), "{opened:?}");
}

#[tokio::test]
async fn a_consumer_that_may_not_create_the_index_needs_one_that_an_administrator_has_created() {
    let guarded = Guarded::start().await;
    let actions = ["find", "insert", "update", "listIndexes"].map(str::to_owned);
    let rights = [("inbox".to_owned(), actions.to_vec())];
    let poor = guarded.poor("consumer", &rights).await;
    let error = Inbox::open(&poor).await.unwrap_err().to_string();
    let command =
        "db.getCollection('inbox').createIndex({ at: 1 }, { expireAfterSeconds: 2592000 })";
    assert!(error.contains(command), "{error}");
    // As the administrator.
    Inbox::open(&guarded.tea).await.unwrap();
    let inbox = Inbox::open(&poor).await.unwrap();
    let message = ("shop.orders", "1", "placed");
    let done = inbox.once("billing", &message, async |_| Ok::<_, Error>(()));
    assert_eq!(done.await.unwrap(), Some(()));
}

impl Guarded {
    /// A service of pots.
    fn service(&self, database: &Database) -> Builder {
        let pots = Component::new("tea", "pots").labels(Label::system());
        let settings = Settings {
            amqp: vec![self.amqp.clone()],
            interval: Duration::from_millis(500),
            slot: Some(Slot::WHOLE),
            ..Settings::default()
        };
        Outbox::builder(database, pots, settings)
    }

    /// The database as a user has it who may do this, and what he likes with the entities.
    async fn poor(&self, name: &str, rights: &[(String, Vec<String>)]) -> Database {
        let create = doc! { "createRole": name, "roles": [], "privileges": [] };
        self.tea.run_command(create).await.unwrap();
        self.grant(name, "tea_pots", &["find", "insert", "update"])
            .await;
        for (collection, actions) in rights {
            let actions: Vec<&str> = actions.iter().map(String::as_str).collect();
            self.grant(name, collection, &actions).await;
        }
        self.user(name, &[name]).await;
        let client = Client::with_uri_str(uri(&self.mongo, name, "tea")).await;
        client.unwrap().database("tea")
    }

    async fn revoke(&self, role: &str, on: &str, actions: &[&str]) {
        let privilege = doc! {
            "resource": { "db": "tea", "collection": on },
            "actions": actions,
        };
        let revoke = doc! { "revokePrivilegesFromRole": role, "privileges": [privilege] };
        self.tea.run_command(revoke).await.unwrap();
    }

    /// To the role of that name.
    async fn grant(&self, role: &str, on: &str, actions: &[&str]) {
        let privilege = doc! {
            "resource": { "db": "tea", "collection": on },
            "actions": actions,
        };
        let grant = doc! { "grantPrivilegesToRole": role, "privileges": [privilege] };
        self.tea.run_command(grant).await.unwrap();
    }

    /// A user with the role, less one action on one collection; their common name.
    async fn user_without(&self, action: &str, on: &str) -> String {
        let role = doc! { "rolesInfo": "toaOutbox", "showPrivileges": true };
        let info = self.tea.run_command(role).await.unwrap();
        let role = info.get_array("roles").unwrap()[0].as_document().unwrap();
        let mut privileges: Vec<Document> = Vec::new();
        for privilege in role.get_array("privileges").unwrap() {
            let mut privilege = privilege.as_document().unwrap().clone();
            let resource = privilege.get_document("resource").unwrap();
            if resource.get_str("collection").unwrap() == on {
                let actions = privilege.get_array_mut("actions").unwrap();
                let before = actions.len();
                actions.retain(|had| had.as_str() != Some(action));
                assert_eq!(actions.len() + 1, before, "the role has it");
            }
            privileges.push(privilege);
        }
        let name = format!("no_{action}_{on}");
        let create = doc! { "createRole": &name, "roles": [], "privileges": privileges };
        self.tea.run_command(create).await.unwrap();
        self.user(&name, &[&name]).await;
        name
    }
}

//! Instances with failing updates or restricted privileges.

use std::{fs, os::unix::fs::PermissionsExt, time::Instant};

use bson::doc;
use mongodb::Client;
use test_support::ReplicaSet;

use crate::leases::fixture::{Fixture, TIMEOUT, assert_one_owner};

/// Takes most of a minute, because the failure has to outlast a MongoDB election.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn persistent_completion_failure_releases_lanes() {
    let set = ReplicaSet::start_with(1, &["--setParameter", "enableTestCommands=1"]).await;
    let fixture = Fixture::on_replica_set(&set).await.slow_heartbeat();
    let consumer = fixture.consume().await;
    let start_named = |name: &str| {
        let uri = format!("{}&appName={name}", fixture.mongo_uri(set.port(0)));
        fixture.instance().env("TOA_OUTBOX_MONGODB", uri).start()
    };
    let cluster = vec![start_named("faulty"), start_named("healthy")];
    fixture.wait_balanced(&cluster).await;
    set.fail_command(doc! { "mode": "alwaysOn", "data": {
        "failCommands": ["update"], "appName": "faulty", "namespace": fixture.rows().namespace().to_string(), "errorCode": 1,
    } })
    .await;
    fixture.seed(1_000).await;
    consumer.wait_for(1_000, TIMEOUT).await;
    let start = Instant::now();
    fixture.wait_owners(&cluster, 1).await;
    println!(
        "failing completions: lanes released after {:.2?}",
        start.elapsed()
    );
    assert_eq!(
        cluster[0].count_logs("cannot deliver or record deliveries"),
        1
    );
    assert_eq!(
        fixture.member_count().await,
        2,
        "the faulty instance must stay a member"
    );
    // The other instance resends the rows whose delivery was never recorded.
    let duplicates = fixture.wait_resent(&consumer).await.len();
    assert!(0 < duplicates && duplicates < 1_000, "{duplicates}");
    set.clear_fail_point().await;
    fixture.wait_owners(&cluster, 2).await;
    assert_eq!(cluster[0].count_logs("reclaiming lanes for sink"), 1);
    fixture.seed(1_000).await;
    assert_eq!(fixture.wait_delivered(&consumer).await.len(), duplicates);
    assert_one_owner(&cluster);
}

/// Without the `changeStream` privilege, members detect changes by polling the group document.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn minimal_privileges_suffice() {
    let key = tempfile::NamedTempFile::new().unwrap();
    fs::write(&key, "testkeyfilesecret").unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    let path = key.path().to_str().unwrap();
    let set = ReplicaSet::start_with(1, &["--auth", "--keyFile", path]).await;
    let user_uri = |name: &str| {
        format!(
            "mongodb://{name}:secret@127.0.0.1:{}/?replicaSet=rs0",
            set.port(0)
        )
    };
    create_user(
        &set.client().await,
        "admin",
        doc! { "role": "root", "db": "admin" },
    )
    .await;
    let fixture = Fixture::connect(&user_uri("admin")).await;
    let admin = Client::with_uri_str(user_uri("admin")).await.unwrap();
    let privilege = |collection: &str, actions: &[&str]| {
        let resource = doc! { "db": fixture.rows().namespace().db, "collection": collection };
        doc! { "resource": resource, "actions": actions.to_vec() }
    };
    let privileges = vec![
        privilege(
            "",
            &[
                "find",
                "insert",
                "update",
                "createCollection",
                "createIndex",
            ],
        ),
        privilege("outbox_sinks", &["remove"]),
    ];
    admin
        .database("admin")
        .run_command(doc! { "createRole": "limited", "roles": [], "privileges": privileges })
        .await
        .unwrap();
    create_user(&admin, "limited", doc! { "role": "limited", "db": "admin" }).await;

    let limited = fixture
        .instance()
        .env("TOA_OUTBOX_MONGODB", user_uri("limited"));
    let mut cluster = vec![limited.start(), limited.start()];
    fixture.wait_balanced(&cluster).await;
    let consumer = fixture.consume().await;
    fixture.seed(1_000).await;
    cluster.push(limited.start());
    let join_time = fixture.wait_balanced(&cluster).await;
    fixture.seed(1_000).await;
    let mut stopped = cluster.remove(0);
    stopped.stop().await;
    let leave_time = fixture.wait_balanced(&cluster).await;
    println!("a join took {join_time:.2?}, a stop {leave_time:.2?}");
    fixture.seed(1_000).await;
    println!(
        "{} duplicates",
        fixture.wait_delivered(&consumer).await.len()
    );
    cluster.push(stopped);
    assert_one_owner(&cluster);
}

async fn create_user(client: &Client, name: &str, role: bson::Document) {
    let command = doc! { "createUser": name, "pwd": "secret", "roles": [role] };
    client.database("admin").run_command(command).await.unwrap();
}

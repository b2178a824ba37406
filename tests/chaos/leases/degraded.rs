//! Instances with failing updates or restricted privileges.

use std::{fs, os::unix::fs::PermissionsExt, time::Instant};

use bson::doc;
use mongodb::Client;
use test_support::{Fixture, ReplicaSet, TIMEOUT, store_test};

use crate::leases::service::{Service, assert_one_owner};

/// Takes most of a minute, because the failure has to outlast a MongoDB election.
#[store_test(mongodb, nightly, workers = 2)]
async fn persistent_completion_failure_releases_lanes() {
    let set = ReplicaSet::start(1).await;
    let service = Service::on_replica_set(&set).await.slow_heartbeat();
    let consumer = service.consume().await;
    let start_named = |name: &str| {
        let uri = format!("{}&appName={name}", service.url_via(set.port(0)));
        service.instance().store(uri).start()
    };
    let cluster = vec![start_named("faulty"), start_named("healthy")];
    service.wait_balanced(&cluster).await;
    set.fail_command(doc! { "mode": "alwaysOn", "data": {
        "failCommands": ["update"], "appName": "faulty", "namespace": service.collection().namespace().to_string(), "errorCode": 1,
    } })
    .await;
    service.seed(1_000).await;
    consumer.wait_for(1_000, TIMEOUT).await;
    let start = Instant::now();
    service.wait_owners(&cluster, 1).await;
    println!(
        "failing completions: lanes released after {:.2?}",
        start.elapsed()
    );
    assert_eq!(
        cluster[0].count_logs("cannot deliver or record deliveries"),
        1
    );
    assert_eq!(
        service.member_count().await,
        2,
        "the faulty instance must stay a member"
    );
    // The other instance resends the rows whose delivery was never recorded.
    let duplicates = service.wait_resent(&consumer).await.len();
    assert!(0 < duplicates && duplicates < 1_000, "{duplicates}");
    set.clear_fail_point().await;
    service.wait_owners(&cluster, 2).await;
    assert_eq!(cluster[0].count_logs("reclaiming lanes for sink"), 1);
    service.seed(1_000).await;
    assert_eq!(service.wait_delivered(&consumer).await.len(), duplicates);
    assert_one_owner(&cluster);
}

/// Without the `changeStream` privilege, members detect changes by polling the group document.
#[store_test(mongodb, nightly, workers = 2)]
async fn minimal_privileges_suffice() {
    let key = tempfile::NamedTempFile::new().unwrap();
    fs::write(&key, "testkeyfilesecret").unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    let path = key.path().to_str().unwrap();
    let set = ReplicaSet::start_with(1, &["--auth", "--keyFile", path]).await;
    let port = set.port(0);
    let uri = format!("mongodb://admin:secret@127.0.0.1:{port}/?replicaSet=rs0&authSource=admin");
    create_user(
        &set.client().await,
        "admin",
        doc! { "role": "root", "db": "admin" },
    )
    .await;
    let service = Service::on(Fixture::on_mongo(&uri).await).await;
    let admin = service.mongo().client();
    let privilege = |collection: &str, actions: &[&str]| {
        let resource = doc! { "db": &service.name, "collection": collection };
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
    create_user(admin, "limited", doc! { "role": "limited", "db": "admin" }).await;

    let limited = service
        .instance()
        .store(service.url.replace("//admin:", "//limited:"));
    let mut cluster = vec![limited.start(), limited.start()];
    service.wait_balanced(&cluster).await;
    let consumer = service.consume().await;
    service.seed(1_000).await;
    cluster.push(limited.start());
    let join_time = service.wait_balanced(&cluster).await;
    service.seed(1_000).await;
    let mut stopped = cluster.remove(0);
    stopped.stop().await;
    let leave_time = service.wait_balanced(&cluster).await;
    println!("a join took {join_time:.2?}, a stop {leave_time:.2?}");
    service.seed(1_000).await;
    println!(
        "{} duplicates",
        service.wait_delivered(&consumer).await.len()
    );
    cluster.push(stopped);
    assert_one_owner(&cluster);
}

async fn create_user(client: &Client, name: &str, role: bson::Document) {
    let command = doc! { "createUser": name, "pwd": "secret", "roles": [role] };
    client.database("admin").run_command(command).await.unwrap();
}

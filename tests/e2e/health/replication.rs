//! A database that cannot commit is named as the reason why no instance is alive.

use bson::doc;
use test_support::{Fixture, ReplicaSet, TIMEOUT, engine, eventually, sql::SqlServer, store_test};

/// Asserts that the reports name `cause` after `stall`, and advise nothing that cannot help.
async fn assert_stall_is_named(fixture: Fixture, stall: impl Future<Output = ()>, cause: &str) {
    let fixture = fixture.with_default_timers().with_sink("hook", "");
    let fixture = fixture.init().await;
    fixture.write(1).await;
    let _sidecar = fixture.start();
    fixture.wait_published().await;

    stall.await;
    for command in ["status", "check"] {
        let report = eventually(TIMEOUT, "the report names the cause", async || {
            let report = fixture.try_run(command).await.text();
            let is_named = report.contains("no instance is alive") && report.contains(cause);
            is_named.then(|| report.clone()).ok_or(report)
        })
        .await;
        assert!(!report.contains("start a relay"), "{report}");
        assert!(!report.contains("sinks remove"), "{report}");
    }
}

#[store_test(mongodb, nightly)]
async fn lost_majority_is_named() {
    let members = [
        doc! {},
        doc! { "priority": 0 },
        doc! { "arbiterOnly": true },
    ];
    let mongo = ReplicaSet::start_members(&members).await;
    let fixture = Fixture::on_mongo(&mongo.uri()).await;
    assert_stall_is_named(fixture, mongo.kill(1), "majority").await;
}

#[store_test(postgres, nightly)]
async fn absent_synchronous_standby_is_named() {
    let server = SqlServer::start(engine()).await;
    let fixture = Fixture::on_sql_server(&server).await;
    let require_standby = async {
        let alter = "ALTER SYSTEM SET synchronous_standby_names = 'absent'";
        fixture.execute(alter).await;
        fixture.execute("SELECT pg_reload_conf()").await;
    };
    assert_stall_is_named(fixture.clone(), require_standby, "synchronous replica").await;
}

#[store_test(mongodb, sql)]
async fn removal_is_not_advised_while_no_instance_is_alive() {
    let fixture = Fixture::new().await;
    fixture.write(1).await;
    fixture.register("hook/*").await;
    for command in ["status", "check"] {
        let report = fixture.try_run(command).await.text();
        assert!(report.contains("no instance serves this sink"), "{report}");
        assert!(!report.contains("sinks remove"), "{report}");
    }
}

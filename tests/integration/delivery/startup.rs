//! Starting a relay on a database in an unusual state.

use bson::doc;
use test_support::{
    Fixture, Mongo, OUTBOX, ReplicaSet, TIMEOUT, eventually,
    features::delivery::{seed, webhook_fixture, with_broker},
    shared, state, store_test, unique,
};

use super::Transaction;

#[store_test(mongodb, nightly)]
async fn standalone_server_is_rejected_with_one_line() {
    let mongo = shared("standalone-mongodb", Mongo::standalone()).await;
    let fixture = Fixture::on_mongo(&mongo.uri()).await.with_sink("hook", "");
    let fixture = fixture.with_short_lease();
    let mut sidecar = fixture.start();
    assert_eq!(sidecar.wait().await.code(), Some(1));
    let lines = sidecar.logs("toa-outbox:");
    assert!(
        lines.len() == 1 && lines[0].contains("standalone") && lines[0].contains("replica set"),
        "{lines:?}"
    );
}

#[store_test(mongodb, nightly)]
async fn indexes_are_built_while_secondary_is_down() {
    let mongo = ReplicaSet::start(3).await;
    let fixture = with_broker(Fixture::on_mongo(&mongo.uri()).await).await;
    // Add a row, because indexes on an empty collection are built without waiting for a quorum.
    seed(&fixture, 1).await;
    mongo.kill((mongo.primary_index().await + 1) % 3).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    assert!(state::is_indexed(&fixture.collection()).await);
    assert!(sidecar.stop().await.success());
}

#[store_test(postgres, every_store)]
async fn row_level_security_is_reported() {
    let mut fixture = webhook_fixture(&["hook"]).await;
    fixture.write(1).await;
    let user = unique("relay");
    let statements = format!(
        "CREATE USER {user} PASSWORD 'secret';
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {user};
         ALTER TABLE {OUTBOX} ENABLE ROW LEVEL SECURITY"
    );
    fixture.sql().execute(&statements).await;
    fixture.url = fixture.url.replace("postgres@", &format!("{user}:secret@"));
    fixture
        .assert_fails("list --state all", "row-level security")
        .await;
    fixture.start().wait_for_log("row-level security").await;
}

#[store_test(postgres, every_store)]
async fn init_behind_an_open_transaction_does_not_block_inserts() {
    let fixture = Fixture::new().await;
    let database = fixture.sql();
    let mut open = Transaction::begin(&fixture).await;
    open.insert("open").await;
    let write = async {
        let waiting = "SELECT count(*) FROM pg_stat_activity \
                       WHERE datname = current_database() AND wait_event = 'relation'";
        eventually(TIMEOUT, "init waits", async || {
            database.count(waiting).await == 1
        })
        .await;
        let insert = format!("INSERT INTO {OUTBOX} (name, payload) VALUES ('placed', '1')");
        database
            .execute(&format!("SET LOCAL lock_timeout = '3s'; {insert}"))
            .await;
        open.commit().await;
    };
    tokio::join!(fixture.run(&["init", OUTBOX, "--ordered"]), write);
    let keys = format!("SELECT count(*) FROM {OUTBOX}_keys");
    assert_eq!(database.count(&keys).await, 0);
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn password_after_a_misplaced_ampersand_is_not_echoed() {
    let fixture = Fixture::empty().await.with_sink("hook", "");
    let url = format!("{}&password=hunter2", fixture.url);
    for command in ["status", "check", "init", "run"] {
        let output = fixture.try_run(&[command, "--store", &url]).await;
        assert!(!format!("{output:?}").contains("hunter2"), "{output:#?}");
        assert!(output.stderr.contains("invalid `--store`"), "{output:#?}");
    }
}

#[store_test(mongodb, sql, every_store)]
async fn check_passes_with_a_running_relay_and_an_empty_outbox() {
    let mut fixture = Fixture::empty().await.with_sink("hook", "");
    // An empty outbox is served only if it is declared, or is the default table of a SQL store.
    if fixture.store.is_mongo() {
        fixture.declare("");
    } else {
        fixture = fixture.sibling("outbox");
    }
    let fixture = fixture.init().await;
    let sidecar = fixture.start();
    sidecar.wait_for_log("acquired lanes").await;
    fixture.run("check").await;
}

#[store_test(mongodb, sql, every_store)]
async fn first_start_waits_for_no_lease() {
    // A lease would outlast the test.
    let mut fixture = Fixture::new().await.with("HEARTBEAT", "1m");
    for sink in ["hook", "added"] {
        fixture.add_sink(sink, "");
        let ids = fixture.write(1).await;
        let sidecar = fixture.start().ready().await;
        fixture.wait_received(sink, &ids).await;
        fixture.wait_published().await;
        assert_eq!(sidecar.logs("delivery begins"), [""; 0]);
        assert_eq!(sidecar.logs("no lanes"), [""; 0]);
        assert!(sidecar.stop().await.success());
    }
}

#[store_test(mongodb, postgres)]
async fn start_after_a_lost_membership_says_when_delivery_begins() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    let fixture = fixture.with_short_lease();
    assert!(fixture.start().ready().await.stop().await.success());
    let is_mongo = fixture.store.is_mongo();
    let table = if is_mongo {
        "outbox_members"
    } else {
        "outbox_meta"
    };
    fixture
        .store
        .delete(table, doc! {}, "kind = 'members'")
        .await;

    fixture.write(1).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    sidecar.wait_for_log("delivery has begun").await;
    assert_eq!(sidecar.logs("delivery begins in about 3s").len(), 1);
    assert_eq!(sidecar.logs("delivery begins").len(), 1);
    assert_eq!(sidecar.logs("no lanes"), [""; 0]);
}

#[store_test(mongodb, sql)]
async fn first_start_without_rows_says_what_it_waits_for() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    let fixture = fixture.with_short_lease();
    let sidecar = fixture.start();
    sidecar
        .wait_for_log("delivery begins when one has a row")
        .await;
    fixture.write(1).await;
    fixture.wait_published().await;
    sidecar.wait_for_log("delivery has begun").await;
    assert_eq!(sidecar.logs("delivery begins").len(), 1);
}

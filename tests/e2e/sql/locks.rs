//! The relay takes no InnoDB lock that an application's insert has to wait for.

use rustix::process::Signal;
use sqlx::{AssertSqlSafe, Executor};
use test_support::{Fixture, Reply, TIMEOUT, eventually, insert_into, store_test};

/// How often the relay must be caught while it holds row locks.
const FREEZES: usize = 10;

/// MySQL's shortest lock timeout is a second, so the test freezes the relay to prolong its locks.
#[store_test(mysql, mariadb, every_store)]
async fn frozen_relay_does_not_block_inserts() {
    let mut fixture = Fixture::empty().await.with_default_table();
    fixture.run("init --ordered --retention 1s").await;
    fixture.add_sink("keyed", "order = 'key'");
    fixture
        .hook
        .respond_with(|request| match request.header("toa-label") {
            "rejected" => Reply::status(422),
            _ => Reply::status(204),
        });
    let database = fixture.sql();

    // DDL at startup would queue behind this transaction, and inserts behind the DDL.
    let mut open = database.pool.begin().await.unwrap();
    open.execute(AssertSqlSafe(insert_into("outbox", "open")))
        .await
        .unwrap();
    fixture.insert_sql("first").await;
    let sidecar = fixture
        .clone()
        .with_default_timers()
        .with("INTERVAL", "1s")
        .start();
    fixture.wait_finished().await;
    open.commit().await.unwrap();

    // The trigger holds up each of the relay's updates for as long as the test has the named lock.
    let gate = "CREATE TRIGGER gate AFTER UPDATE ON outbox FOR EACH ROW
                SET @gate = get_lock(database(), 60) + release_lock(database())";
    fixture.execute(gate).await;
    let waiting = "SELECT count(*) FROM information_schema.processlist
                   WHERE db = database() AND state = 'User lock'";
    let insert = "INSERT INTO outbox (name, payload, msg_key)
                  VALUES ('placed', '1', NULL), ('rejected', '1', 'k'), ('placed', '1', 'k')";
    let mut writer = database.pool.acquire().await.unwrap();
    writer
        .execute("SET innodb_lock_wait_timeout = 1, lock_wait_timeout = 1")
        .await
        .unwrap();
    for _ in 0..FREEZES {
        writer.execute("DO get_lock(database(), 60)").await.unwrap();
        writer.execute(insert).await.unwrap();
        eventually(TIMEOUT, "the relay updates a row", async || {
            database.count(waiting).await > 0
        })
        .await;
        sidecar.signal(Signal::STOP);
        writer
            .execute(insert)
            .await
            .expect("an insert during the update");
        writer.execute("DO release_lock(database())").await.unwrap();
        writer
            .execute(insert)
            .await
            .expect("an insert before the relay commits");
        sidecar.signal(Signal::CONT);
    }
    fixture.wait_listed_ids("--state backlog", &[]).await;
}

//! `pg_restore --clean` while relays and writers run. It adds the keys last, so rows can repeat.

use std::path::Path;

use test_support::store_test;

use crate::fixture::{Fixture, count, insert_into};

/// Runs a PostgreSQL tool whose last argument is `file`. Returns `true` if it succeeds.
async fn run_tool(fixture: &Fixture, command_line: &str, file: &Path) -> bool {
    let mut words = command_line.split(' ');
    let mut command = fixture.database.postgres_tool(words.next().unwrap());
    let output = command.args(words).arg(file).output().await.unwrap();
    output.status.success()
}

#[store_test(postgres)]
#[tokio::test]
async fn init_repairs_a_restore_that_raced_with_relays_and_writers() {
    let mut fixture = Fixture::empty().await;
    let (init, dump) = (
        ["init", "--ordered", "--name=tea.pots"],
        tempfile::NamedTempFile::new().unwrap(),
    );
    let dump = dump.path();
    fixture.run(&init).await;

    // The backup has a backlog, and the sink `hook` for the events `a` only.
    let select = |fixture: &mut Fixture, events: &str| {
        fixture.config.clear();
        fixture.add_sink("hook", &format!("events = [{events}]"));
    };
    let emit = async |fixture: &Fixture, id: &str, name: &str| {
        let insert = insert_into("outbox", id).replace("placed", name);
        fixture.database.execute(&insert).await;
    };
    select(&mut fixture, "'tea.pots.a'");
    let sidecar = fixture.start();
    emit(&fixture, "early", "a").await;
    fixture.wait_drained().await;
    assert!(sidecar.stop().await.success());
    for id in ["backlog", "repeated", "reused"] {
        emit(&fixture, id, "a").await;
    }
    assert!(run_tool(&fixture, "pg_dump --format=custom --file", dump).await);

    // The same documents as a relay would write them meanwhile, with the sink for the events `b`.
    let reset = "DELETE FROM outbox; DELETE FROM outbox_meta WHERE name LIKE '%hook%'";
    fixture.database.execute(reset).await;
    select(&mut fixture, "'tea.pots.b'");
    let sidecar = fixture.start();
    emit(&fixture, "lost", "b").await;
    fixture.wait_drained().await;
    assert!(sidecar.stop().await.success());
    let save = "CREATE TABLE saved AS TABLE outbox_meta; DROP TABLE outbox CASCADE";
    fixture.database.execute(save).await;

    let clean = "pg_restore --clean --if-exists --section=pre-data";
    assert!(run_tool(&fixture, clean, dump).await);
    let race = "INSERT INTO outbox_meta TABLE saved; INSERT INTO outbox_keys \
                VALUES ('k', 1, 0), ('k', 5, 0), ('k', 2, 0)";
    fixture.database.execute(race).await;
    for (id, name) in [("during", "b"), ("repeated", "a"), ("reused", "b")] {
        emit(&fixture, id, name).await;
    }
    assert!(run_tool(&fixture, "pg_restore --section=data", dump).await);
    assert!(!run_tool(&fixture, "pg_restore --section=post-data", dump).await);

    fixture.run(&init).await;
    let database = &fixture.database;
    let both = "outbox_meta WHERE name LIKE '%collection%' AND body LIKE '%pots.a%' AND body LIKE '%pots.b%'";
    assert_eq!(count(database, both).await, 1);
    assert_eq!(count(database, "outbox_keys WHERE seq = 5").await, 1);
    assert_eq!(
        count(database, "pg_constraint WHERE contype = 'f'").await,
        1
    );
    emit(&fixture, "after", "a").await;
    assert_eq!(count(database, "outbox").await, 7);

    select(&mut fixture, "'tea.pots.a', 'tea.pots.b'");
    let _sidecar = fixture.start();
    fixture.wait_drained().await;
    // Also `early`, `lost`, and the later `reused` under a new id.
    for id in ["backlog", "repeated", "reused", "during", "after"] {
        fixture.wait_received("hook", id).await;
    }
    assert_eq!(fixture.distinct("hook"), 8);
}

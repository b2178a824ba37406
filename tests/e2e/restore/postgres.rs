//! Backups that PostgreSQL's own tools make and restore.

use std::path::Path;

use tempfile::NamedTempFile;
use test_support::{
    Fixture, OUTBOX,
    features::restore::{empty_fixture, initialized},
    store_test,
};

/// Runs a PostgreSQL tool whose last argument is `file`. Returns its stderr if it fails.
async fn run_tool(fixture: &Fixture, command_line: &str, file: &Path) -> Result<(), String> {
    let mut words = command_line.split(' ');
    let mut command = fixture.sql().postgres_tool(words.next().unwrap());
    let output = command.args(words).arg(file).output().await.unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    output.status.success().then_some(()).ok_or(stderr)
}

/// Follows "Only the outbox" in `docs/operations/backup.md`.
#[store_test(postgres, every_store)]
async fn table_is_moved_without_its_functions() {
    let (source, mut target) = (initialized("--ordered").await, empty_fixture().await);
    let insert = |id| {
        format!(
            "INSERT INTO {OUTBOX} (event_id, name, msg_key, content_type, payload_bytes) \
             VALUES ('{id}', 'placed', 'key', 'a/b', '\\x00')"
        )
    };
    source.sql().execute(&insert("before")).await;

    let dump = NamedTempFile::new().unwrap();
    for (fixture, tool) in [
        (&source, "pg_dump --table=orders_outbox --file"),
        (&target, "psql --no-psqlrc --file"),
    ] {
        run_tool(fixture, tool, dump.path()).await.unwrap();
    }
    target.add_sink("keyed", "order = 'key'");
    let adopt = ["init", OUTBOX, "--ordered", "--name", "shop.orders"];
    target.run(&adopt).await;
    target.sql().execute(&insert("after")).await;

    let _sidecar = target.start();
    target.wait_finished().await;
    let requests = target.requests("keyed");
    let received = Vec::from_iter(requests.iter().map(|it| it.header("toa-row")));
    assert_eq!(received, ["before", "after"]);
    let second = format!("SELECT seq FROM {OUTBOX} WHERE event_id = 'after'");
    assert_eq!(target.sql().count(&second).await, 2);
}

/// `pg_restore --clean` adds the keys last, so rows can repeat.
#[store_test(postgres, every_store)]
async fn init_repairs_a_restore_that_raced_with_relays_and_writers() {
    let (fixture, dump) = (Fixture::empty().await, NamedTempFile::new().unwrap());
    let (database, init) = (fixture.sql(), "init --ordered --name=tea.pots");
    let fixture = fixture.sibling("outbox").with_short_lease();
    let run = async |tool| run_tool(&fixture, tool, dump.path()).await;
    let start = |events| fixture.start_with(&fixture.sink("hook", &format!("events = {events}")));
    let emit = async |id: &str, name: &str| {
        let insert = "INSERT INTO outbox (event_id, name, payload)";
        let insert = format!("{insert} VALUES ('{id}', '{name}', '{{}}')");
        database.execute(&insert).await;
    };
    fixture.run(init).await;

    // The backup has a backlog, and the sink `hook` for the events `a` only.
    let sidecar = start("['tea.pots.a']");
    emit("early", "a").await;
    fixture.wait_finished().await;
    assert!(sidecar.stop().await.success());
    for id in ["backlog", "repeated", "reused"] {
        emit(id, "a").await;
    }
    run("pg_dump --format=custom --file").await.unwrap();

    // The same documents as a relay would write them meanwhile, with the sink for the events `b`.
    let reset = "DELETE FROM outbox; DELETE FROM outbox_meta WHERE name LIKE '%hook%'";
    database.execute(reset).await;
    let sidecar = start("['tea.pots.b']");
    emit("lost", "b").await;
    fixture.wait_finished().await;
    assert!(sidecar.stop().await.success());
    let save = "CREATE TABLE saved AS TABLE outbox_meta; DROP TABLE outbox CASCADE";
    database.execute(save).await;

    let clean = "pg_restore --clean --if-exists --section=pre-data";
    run(clean).await.unwrap();
    let race = "INSERT INTO outbox_meta TABLE saved; INSERT INTO outbox_keys \
                VALUES ('k', 1, 0), ('k', 5, 0), ('k', 2, 0)";
    database.execute(race).await;
    for (id, name) in [("during", "b"), ("repeated", "a"), ("reused", "b")] {
        emit(id, name).await;
    }
    run("pg_restore --section=data").await.unwrap();
    run("pg_restore --section=post-data").await.unwrap_err();

    fixture.run(init).await;
    for rows in [
        "outbox_meta WHERE name LIKE '%collection%' AND body LIKE '%pots.a%' \
         AND body LIKE '%pots.b%'",
        "outbox_keys WHERE seq = 5",
        "pg_constraint WHERE contype = 'f'",
    ] {
        assert_eq!(fixture.count_sql(rows).await, 1, "{rows}");
    }
    emit("after", "a").await;
    assert_eq!(fixture.count_sql("outbox").await, 7);

    let _sidecar = start("['tea.pots.a', 'tea.pots.b']");
    fixture.wait_finished().await;
    // Also `early`, `lost`, and the later `reused` under a new id.
    let ids = ["backlog", "repeated", "reused", "during", "after"];
    fixture.wait_received("hook", &ids).await;
    assert_eq!(fixture.distinct("hook"), 8);
}

//! SQLite as a file queue: one relay, many writers and a size limit.

use std::{env, fs};

use rustix::process::Signal;
use sqlx::{Connection, Executor, SqliteConnection};
use tempfile::NamedTempFile;
use test_support::{CliOutput, Fixture, TIMEOUT, child_test, eventually, store_test};

#[store_test(sqlite)]
async fn second_relay_is_refused_until_the_first_dies() {
    let mut fixture = Fixture::empty()
        .await
        .with_default_table()
        .init()
        .await
        .with_short_lease();
    fixture.insert_sql("first").await;
    let sidecar = fixture.start();
    fixture.wait_finished().await;
    fixture.assert_fails("run", "another relay").await;

    let path = fixture.url.strip_prefix("sqlite:").unwrap();
    std::os::unix::fs::symlink(path, format!("{path}-link")).unwrap();
    fixture.url += "-link";
    fixture.assert_fails("run", "another relay").await;

    sidecar.kill();
    fixture.url = fixture.sql().url.clone();
    fixture.insert_sql("second").await;
    let _sidecar = fixture.start();
    fixture.wait_received("hook", &["second"]).await;
}

#[store_test(sqlite)]
async fn second_relay_waits_for_the_first_to_stop() {
    let fixture = Fixture::empty()
        .await
        .with_default_table()
        .init()
        .await
        .with_short_lease();
    fixture.insert_sql("first").await;
    let first = fixture.start();
    fixture.wait_finished().await;
    let second = fixture.start();
    second.wait_for_log("another relay").await;
    first.kill();
    fixture.insert_sql("second").await;
    fixture.wait_received("hook", &["second"]).await;
}

#[store_test(sqlite)]
async fn size_limit_refuses_new_rows_and_evicts_none() {
    let fixture = Fixture::empty().await.with_default_table();
    let insert_kib = async || {
        let insert = sqlx::query("INSERT INTO outbox (name, payload) VALUES ('placed', ?)");
        let payload = format!("\"{}\"", "x".repeat(1022));
        insert.bind(payload).execute(&fixture.sql().pool).await
    };
    let fill = async || {
        for _ in 0..8 {
            insert_kib().await.unwrap();
        }
        let error = insert_kib().await.unwrap_err().to_string();
        assert!(error.contains("the outbox is full"), "{error}");
    };
    fixture.run("init --max-size 8KiB").await;
    fill().await;

    let sidecar = fixture.start();
    fixture.wait_finished().await;
    assert!(sidecar.stop().await.success());
    assert_eq!(fixture.distinct("hook"), 8);

    // Without the option, `init` keeps the limit.
    fixture.run("init").await;
    fill().await;
    fixture.run("init --max-size none").await;
    insert_kib().await.unwrap();
    assert_eq!(fixture.count_sql("outbox").await, 17);
}

const ROWS_PER_WRITER: usize = 50;

/// A writer of `many_processes_write_concurrently`.
#[tokio::test]
#[ignore = "the entry point of a child process"]
async fn child_process() {
    let Ok(url) = env::var("WRITER_URL") else {
        return;
    };
    let mut connection = SqliteConnection::connect(&url).await.unwrap();
    let setup = "PRAGMA busy_timeout = 60000";
    connection.execute(setup).await.unwrap();
    for _ in 0..ROWS_PER_WRITER {
        let insert = "INSERT INTO outbox (name, payload) VALUES ('placed', '1')";
        connection.execute(insert).await.unwrap();
    }
}

#[store_test(sqlite)]
async fn many_processes_write_concurrently() {
    const WRITERS: usize = 8;
    let fixture = Fixture::empty().await.with_default_table().init().await;
    fixture.insert_sql("first").await;
    let sidecar = fixture.clone().with_default_timers().start();
    fixture.wait_finished().await;
    let writers = [(); WRITERS].map(|()| {
        let mut command = child_test("sql::sqlite::child_process");
        command.env("WRITER_URL", &fixture.url);
        CliOutput::of(command.into())
    });
    for output in futures::future::join_all(writers).await {
        output.assert_code(0);
    }
    fixture.wait_finished().await;
    assert_eq!(fixture.distinct("hook"), 1 + WRITERS * ROWS_PER_WRITER);
    assert_eq!(sidecar.logs("ERROR"), [""; 0]);
}

/// Any commit would fail the application's deferred transactions.
#[store_test(sqlite)]
async fn idle_relay_writes_nothing_and_is_healthy() {
    let fixture = Fixture::empty().await.with_default_table().init().await;
    // The directory's owner must not be able to redirect the relay's writes.
    let (path, victim) = (
        fixture.url.replace("sqlite:", ""),
        NamedTempFile::new().unwrap(),
    );
    std::os::unix::fs::symlink(&victim, format!("{path}-relay.new")).unwrap();
    let sidecar = fixture.clone().with_default_timers().start();
    let is_healthy = async || {
        let status = fixture.run("status --json").await.json();
        status.iter().any(|line| line["state"] == "healthy")
    };
    eventually(TIMEOUT, "the sink is healthy", is_healthy).await;
    let mut application = SqliteConnection::connect(&fixture.url).await.unwrap();
    let read = "CREATE TABLE notes (body text); BEGIN; SELECT * FROM notes";
    application.execute(read).await.unwrap();

    let log = path + "-relay.json";
    eventually(TIMEOUT, "everything has been renewed", async || {
        let renewals = fs::read_to_string(&log).unwrap_or_default();
        let kinds = ["members/", r#"registry/{\"health"#];
        let is_complete = kinds.iter().all(|kind| renewals.contains(kind));
        is_complete.then_some(()).ok_or(renewals)
    })
    .await;
    assert!(is_healthy().await);
    let write = "INSERT INTO notes VALUES ('a'); COMMIT";
    application.execute(write).await.unwrap();
    assert_eq!(fs::read(&victim).unwrap(), b"");
    assert!(sidecar.stop().await.success());
}

#[store_test(sqlite)]
async fn replaced_file_is_reported_and_left_intact() {
    for keeps_inode in [false, true] {
        let fixture = Fixture::empty()
            .await
            .with_default_table()
            .init()
            .await
            .with_short_lease();
        let path = fixture.url.replace("sqlite:", "");
        let backup = format!("{path}.backup");
        let vacuum = format!("VACUUM INTO '{backup}'");
        fixture.execute(&vacuum).await;
        let expected = fs::read(&backup).unwrap();
        let sidecar = fixture.start();
        fixture.insert_sql("first").await;
        fixture.wait_finished().await;
        fixture.sql().pool.close().await;

        sidecar.signal(Signal::STOP);
        if keeps_inode {
            fs::write(&path, &expected).unwrap();
            for suffix in ["-wal", "-shm"] {
                fs::remove_file(format!("{path}{suffix}")).unwrap();
            }
        } else {
            fs::rename(&backup, &path).unwrap();
        }
        sidecar.signal(Signal::CONT);
        sidecar.wait_page("/readyz", 503, "").await;
        sidecar.wait_for_log("was replaced").await;
        sidecar.stop().await;
        assert!(
            fs::read(&path).unwrap() == expected,
            "the backup was changed"
        );
    }
}

//! Delivery goes on when commits are slow, certificates are renewed, or the log cannot be written.

use std::{
    fs::File,
    io::{Read, Write},
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::Stdio,
};

use rustix::process::{Pid, Signal, kill_process};
use test_support::{
    CertAuthority, Fixture, ReplicaSet, Store, TIMEOUT, engine, eventually, sql::SqlServer,
    store_test,
};

/// Has one instance running when `slow_down` takes effect, and starts another one afterwards.
async fn assert_slow_commits_deliver(fixture: Fixture, slow_down: impl Future<Output = ()>) {
    let fixture = fixture.with_default_timers().init().await;
    let fixture = fixture
        .with_sink("hook", "")
        .with_sink("log", "order = 'commit'");
    fixture.write(1).await;
    let _first = fixture.start().ready().await;

    slow_down.await;
    let second = fixture.start();
    // Until the second instance has joined, the first may still have its lease.
    eventually(TIMEOUT * 2, "the second instance has lanes", async || {
        let acquired = second.logs("acquired lanes");
        acquired.iter().any(|line| line.contains("\"hook\""))
    })
    .await;

    let ids = fixture.write(15).await;
    fixture.wait_received("hook", &ids).await;
    fixture.wait_received("log", &ids).await;
    fixture.wait_published().await;
}

#[store_test(mongodb, nightly)]
async fn lagging_secondary_only_delays_delivery() {
    let mongo = ReplicaSet::start(2).await;
    let fixture = Fixture::on_mongo(&mongo.uri()).await;
    assert_slow_commits_deliver(fixture, mongo.delay_replication(1, 3)).await;
}

/// Unlike on MongoDB, a commit keeps its locks while it waits.
#[store_test(postgres, nightly)]
async fn lagging_synchronous_standby_only_delays_delivery() {
    let args = [
        "--synchronous_commit=remote_apply",
        "--recovery_min_apply_delay=2500ms",
    ];
    let primary = SqlServer::start_with(engine(), &args).await;
    let fixture = Fixture::on_sql_server(&primary).await;
    let _standby = primary.standby().await;

    let require_standby = async {
        let alter = "ALTER SYSTEM SET synchronous_standby_names = '*'";
        fixture.execute(alter).await;
        fixture.execute("SELECT pg_reload_conf()").await;
    };
    assert_slow_commits_deliver(fixture.clone(), require_standby).await;
}

#[store_test(mongodb, nightly)]
async fn renewed_mongodb_certificates_are_read_again() {
    let (old, new) = (CertAuthority::new(), CertAuthority::new());
    let [server, renewed_server] = [&old, &new].map(|ca| ca.issue("server", &["127.0.0.1"]));
    let [client, renewed_client] = [&old, &new].map(|ca| ca.issue("client", &["client"]));
    let mongo = ReplicaSet::start_tls(&old.ca_path(), &server, &client).await;
    let mut fixture = Fixture::on_mongo(&mongo.uri()).await.init().await;
    fixture.add_sink("hook", "");
    fixture.add_sink("log", "order = 'commit'");
    fixture.write(1).await;
    let _sidecar = fixture.clone().with_default_timers().start().ready().await;

    for (renewed, path) in [
        (new.ca_path(), old.ca_path()),
        (renewed_server.bundle, server.bundle),
        (renewed_client.bundle, client.bundle),
    ] {
        std::fs::copy(renewed, path).unwrap();
    }
    mongo.stop(0).await;
    mongo.restart(0).await;

    let database = mongo.client().await.database(&fixture.name);
    fixture.store = Store::Mongo(database);
    let ids = fixture.write(10).await;
    fixture.wait_received("hook", &ids).await;
    fixture.wait_received("log", &ids).await;
}

#[store_test(sqlite, quick)]
async fn unwritable_log_stops_neither_delivery_nor_shutdown() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    let fixture = fixture.with_default_timers().with("LOG_LEVEL", "trace");

    // Nobody reads the pipe, and it is full from the start.
    let (_reader, pipe) = std::io::pipe().unwrap();
    let mut filler = pipe.try_clone().unwrap();
    std::thread::spawn(move || std::io::copy(&mut std::io::repeat(b'\n'), &mut filler));
    let full_device = File::options().write(true).open("/dev/full");

    for stderr in full_device
        .map(Stdio::from)
        .into_iter()
        .chain([pipe.into()])
    {
        let mut sidecar = fixture.command("run").stderr(stderr).spawn().unwrap();
        fixture.wait_received("hook", &fixture.write(5).await).await;

        let pid = Pid::from_raw(sidecar.id().unwrap() as i32).unwrap();
        kill_process(pid, Signal::TERM).unwrap();
        let exit = async || sidecar.try_wait().unwrap();
        let status = eventually(TIMEOUT, "the sidecar exits", exit).await;
        assert!(status.success(), "{status}");
    }
}

#[store_test(sqlite, quick)]
async fn log_reports_the_lines_that_stderr_has_refused() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    let fixture = fixture.with("LOG_LEVEL", "toa_outbox=debug");

    // Writes to a full socket that does not block fail until it is read.
    let (mut reader, mut stderr) = UnixStream::pair().unwrap();
    reader.set_nonblocking(true).unwrap();
    stderr.set_nonblocking(true).unwrap();
    while stderr.write(&[b'\n'; 1024]).is_ok() {}

    let mut run = fixture.command("run");
    let run = run.stderr(OwnedFd::from(stderr)).kill_on_drop(true);
    let _sidecar = run.spawn().unwrap();
    fixture.wait_received("hook", &fixture.write(1).await).await;

    let mut log = Vec::new();
    eventually(TIMEOUT, "the gap is reported", async || {
        // This ends with `WouldBlock`, and keeps what it has read.
        let _ = reader.read_to_end(&mut log);
        // Each delivery logs a line.
        fixture.write(1).await;
        String::from_utf8_lossy(&log).contains("dropped log lines")
    })
    .await;
}

//! The sink that appends JSON lines to a file.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::symlink,
    path::PathBuf,
    process::Stdio,
    time::Duration,
};

use test_support::{
    EVENT, Fixture, TIMEOUT,
    features::sinks::{assert_file_has, file_sink, read_messages, with_slow_polls},
    store_test,
};
use toa_outbox::JsonLines;

use super::{
    harness::{Behavior, SinkHarness, assert_conforms},
    number,
};
use crate::common::AnyBuilder;

#[store_test(mongodb, sql)]
async fn file_sink_works_without_broker() {
    let fixture = with_slow_polls().await;
    fixture.create_table().await;
    let path = fixture.dir().join("orders.jsonl");
    let mut ids = fixture.write(20).await;
    let sidecar = fixture.start_with(&file_sink(&path, &fixture.exchange("*")));
    assert_file_has(&path, &ids).await;
    for _ in 0..5 {
        ids.extend(fixture.write(1).await);
    }
    assert_file_has(&path, &ids).await;
    fixture.wait_published().await;
    sidecar.stop().await;
}

/// Returns a fixture whose sink has one attempt per message, and the path that it writes to.
async fn logging_fixture(name: &str) -> (Fixture, PathBuf) {
    let mut fixture = Fixture::empty().await;
    fixture.create_table().await;
    let path = fixture.dir().join(name);
    fixture.config = file_sink(&path, "*") + "max_attempts = 1\n";
    (fixture, path)
}

/// Covers both `logrotate` modes (rename and `copytruncate`) and deleting the file.
#[store_test(mongodb, sql)]
async fn rotated_or_truncated_file_is_reopened() {
    let (fixture, log) = logging_fixture("orders.jsonl").await;
    let before = fixture.write(10).await;
    let sidecar = fixture.start();
    assert_file_has(&log, &before).await;
    let rotated = log.with_extension("old");
    fs::rename(&log, &rotated).unwrap();
    assert_file_has(&log, &fixture.write(10).await).await;
    fs::remove_file(&log).unwrap();
    assert_file_has(&log, &fixture.write(10).await).await;
    OpenOptions::new()
        .write(true)
        .truncate(true)
        .open(&log)
        .unwrap();
    assert_file_has(&log, &fixture.write(10).await).await;
    // The rotated file has not grown.
    assert_file_has(&rotated, &before).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}

/// A full disk is a sink outage, so it must not use up the single allowed attempt.
#[store_test(mongodb, sql)]
async fn full_disk_causes_no_dead_letters() {
    let (fixture, log) = logging_fixture("orders.jsonl").await;
    symlink("/dev/full", &log).unwrap();
    let ids = fixture.write(20).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log("No space left").await;
    // Let a few retries fail.
    tokio::time::sleep(Duration::from_secs(2)).await;
    fs::remove_file(&log).unwrap();
    assert_file_has(&log, &ids).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb, sql)]
async fn unopenable_file_affects_only_its_sink() {
    let (fixture, log) = logging_fixture("later/orders.jsonl").await;
    let fixture = fixture.with_broker().await;
    let consumer = fixture.consumer(EVENT).await;
    let sidecar = fixture.start();
    sidecar.wait_page("/readyz", 503, "sink log: failed").await;
    sidecar.wait_for_log("cannot open").await;
    let check = fixture.try_run("check").await.text();
    assert!(check.contains("error: sink log: cannot open"), "{check}");

    let ids = fixture.write(20).await;
    consumer.wait_for(20, TIMEOUT).await;
    fs::create_dir(log.parent().unwrap()).unwrap();
    assert_file_has(&log, &ids).await;
    fixture.wait_published().await;
    let (_, body) = sidecar.get("/readyz").await;
    assert!(body.contains("sink log: ok"), "{body}");
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb, postgres, nightly)]
async fn instance_that_cannot_write_gives_up_its_lanes() {
    let (mut fixture, log) = logging_fixture("orders.jsonl").await;
    fixture = fixture.with_default_timers().init().await;
    let declaration = fixture.declaration("");
    fixture.declare("");
    let [missing, full] = ["later/orders.jsonl", "full.jsonl"].map(|it| fixture.dir().join(it));
    symlink("/dev/full", &full).unwrap();

    let _healthy = fixture.start();
    let faulty =
        [&missing, &full].map(|path| fixture.start_with(&(file_sink(path, "*") + &declaration)));
    let mut stdout = fixture.clone();
    stdout.config = "[[sink]]\nname = 'log'\nkind = 'stdout'\nevents = ['*']\n".into();
    stdout.declare("");
    let mut command = stdout.command("run");
    command.stdout(OpenOptions::new().write(true).open("/dev/full").unwrap());
    let _stdout = command.stderr(Stdio::null()).spawn().unwrap();
    faulty[1].wait_for_log("members=4").await;

    assert_file_has(&log, &fixture.write(100).await).await;

    fs::create_dir(missing.parent().unwrap()).unwrap();
    fs::remove_file(&full).unwrap();
    for sidecar in &faulty {
        sidecar.wait_for_log("reclaiming lanes").await;
    }
}

#[store_test(mongodb, sql, workers = 2)]
async fn files_conform() {
    let dir = tempfile::tempdir().unwrap();
    let (active, moved) = (dir.path().join("home"), dir.path().join("elsewhere"));
    fs::create_dir(&active).unwrap();
    assert_conforms(&Files { active, moved }).await;
}

/// Fails the file sink by moving its directory. The sink rotates on every batch, so it notices
/// immediately.
struct Files {
    active: PathBuf,
    moved: PathBuf,
}

impl SinkHarness for Files {
    const BEHAVIORS: &[Behavior] = &[Behavior::Fails];

    async fn add_sink(&self, builder: AnyBuilder, name: &str, pattern: &str) -> AnyBuilder {
        let sink = JsonLines::new(self.active.join("events"));
        builder.sink(name, &[pattern], sink.rotate(1, 1000))
    }

    async fn set_behavior(&self, fault: Behavior) {
        let (from, to) = match fault {
            Behavior::Fails => (&self.active, &self.moved),
            _ if self.active.exists() => return,
            _ => (&self.moved, &self.active),
        };
        fs::rename(from, to).unwrap();
    }

    fn received_ids(&self) -> Vec<usize> {
        let Ok(files) = fs::read_dir(&self.active) else {
            return Vec::new();
        };
        let messages = files.flat_map(|file| read_messages(&file.unwrap().path()));
        messages.map(|message| number(&message)).collect()
    }
}

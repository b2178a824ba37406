//! The stdout sink. Each test runs again in a child process, to get its own stdout.

use std::{
    env, fs,
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
};

use test_support::{TIMEOUT, child_test, eventually, store_test};
use toa_outbox::Stdout;

use super::{
    count_logs, emit,
    harness::{Behavior, SinkHarness, assert_conforms},
    number, retry_forever,
};
use crate::common::{AnyBuilder, Library, LogCapture};

/// Tells the child process where its stdout goes.
const OUTPUT_VAR: &str = "TEST_OUTPUT";

/// Returns a command that runs the current test, after which its thread is named.
fn child_command(output: &Path) -> Command {
    let mut command = child_test(thread::current().name().unwrap());
    command.env(OUTPUT_VAR, output);
    command
}

#[store_test(mongodb, sql, workers = 2)]
async fn stdout_conforms() {
    if let Some(path) = env::var_os(OUTPUT_VAR) {
        return assert_conforms(&Output(path.into())).await;
    }
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("output");
    let mut command = child_command(&path);
    command.stdout(fs::File::create(&path).unwrap());
    let result = tokio::task::spawn_blocking(move || command.status().unwrap()).await;
    let output = fs::read_to_string(&path).unwrap();
    assert!(result.unwrap().success(), "{output}");
    assert!(
        output.contains("{\"row\""),
        "the child wrote no messages: {output}"
    );
}

struct Output(PathBuf);

impl SinkHarness for Output {
    const BEHAVIORS: &[Behavior] = &[];

    async fn add_sink(&self, builder: AnyBuilder, name: &str, pattern: &str) -> AnyBuilder {
        builder.sink(name, &[pattern], Stdout::new())
    }

    async fn set_behavior(&self, _: Behavior) {}

    fn received_ids(&self) -> Vec<usize> {
        let text = fs::read_to_string(&self.0).unwrap();
        // A message may follow test harness output on the same line.
        let lines = text
            .split_inclusive('\n')
            .filter(|line| line.ends_with('\n'));
        let objects = lines.filter_map(|line| Some(&line[line.find("{\"row\"")?..]));
        let parse = |object: &str| number(&serde_json::from_str(object).unwrap());
        objects.map(parse).collect()
    }
}

#[store_test(mongodb, sql, workers = 2)]
async fn closed_stdout_keeps_rows_outstanding() {
    if env::var_os(OUTPUT_VAR).is_some() {
        return write_without_reader().await;
    }
    let mut command = child_command(Path::new("a pipe"));
    let result = tokio::task::spawn_blocking(move || {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap());
        let mut line = String::new();
        while !line.contains("{\"row\"") {
            line.clear();
            assert!(
                output.read_line(&mut line).unwrap() > 0,
                "the child exited early"
            );
        }
        drop(output);
        child.wait().unwrap()
    });
    assert!(result.await.unwrap().success());
}

async fn write_without_reader() {
    let (fixture, log) = (Library::new().await, LogCapture::start());
    let builder = fixture
        .builder()
        .sink_with("out", &["*"], Stdout::new(), retry_forever());
    let outbox = builder.open().await.unwrap();
    eventually(TIMEOUT, "the write error is logged", async || {
        emit(&outbox, 0..1).await;
        count_logs(&log, "out", "cannot write to standard output") > 0
    })
    .await;
    assert!(fixture.unpublished().await > 0);
    outbox.shutdown().await;
    // Exit directly, because the test harness cannot report to a closed stdout.
    std::process::exit(0);
}

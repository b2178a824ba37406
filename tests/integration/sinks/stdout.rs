//! Tests of the stdout sink. Each re-executes the test binary, to get its own stdout.

use std::{
    env, fs,
    io::{BufRead, BufReader},
    path::PathBuf,
    process::{Command, Stdio},
};

use serde_json::Value;
use test_support::{child_test, eventually};
use toa_outbox::{Builder, Stdout};

use crate::{
    log::LogCapture,
    sinks::{
        TIMEOUT,
        conformance::entity,
        harness::{Behavior, SinkFixture, SinkHarness, assert_conforms},
        mongodb, retry_forever,
    },
};

/// Environment variables that pass the MongoDB URI and the output path to the child.
const MONGODB_VAR: &str = "TEST_MONGODB";
const OUTPUT_VAR: &str = "TEST_OUTPUT";

/// Returns a command that runs one ignored test of this binary.
async fn child_command(test: &str) -> Command {
    let mut command = child_test(&format!("sinks::stdout::{test}"));
    command.env(MONGODB_VAR, mongodb().await);
    command
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stdout_conforms() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("output");
    let mut command = child_command("child_process_conforms").await;
    command
        .env(OUTPUT_VAR, &path)
        .stdout(fs::File::create(&path).unwrap());
    let result = tokio::task::spawn_blocking(move || command.status().unwrap()).await;
    let output = fs::read_to_string(&path).unwrap();
    assert!(result.unwrap().success(), "{output}");
    assert!(
        output.contains("{\"row\""),
        "the child wrote no messages: {output}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the entry point of a child process"]
async fn child_process_conforms() {
    let output = Output(env::var_os(OUTPUT_VAR).unwrap().into());
    assert_conforms(&env::var(MONGODB_VAR).unwrap(), &output).await;
}

struct Output(PathBuf);

impl SinkHarness for Output {
    const BEHAVIORS: &[Behavior] = &[];

    async fn add_sink(
        &self,
        builder: Builder<mongodb::Database>,
        name: &str,
        labels: &str,
    ) -> Builder<mongodb::Database> {
        builder.sink(name, [labels], Stdout::new())
    }

    async fn set_behavior(&self, _: Behavior) {}

    fn received_ids(&self) -> Vec<usize> {
        let text = fs::read_to_string(&self.0).unwrap();
        // A message may follow test harness output on the same line.
        let lines = text
            .split_inclusive('\n')
            .filter(|line| line.ends_with('\n'));
        let objects = lines.filter_map(|line| Some(&line[line.find("{\"row\"")?..]));
        let parse = |object: &str| entity(&serde_json::from_str::<Value>(object).unwrap());
        objects.map(parse).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closed_stdout_keeps_rows_outstanding() {
    let mut command = child_command("child_process_without_reader").await;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the entry point of a child process"]
async fn child_process_without_reader() {
    let fixture = SinkFixture::new(&env::var(MONGODB_VAR).unwrap()).await;
    let (log, name) = (LogCapture::start(), fixture.unique_sink().await);
    let builder = fixture.builder();
    let builder = builder.sink_with(
        &name,
        [fixture.label_pattern()],
        Stdout::new(),
        retry_forever(),
    );
    let outbox = builder.open().await.unwrap();
    let mut created = 0;
    eventually(TIMEOUT, "the write error is logged", async || {
        fixture.create_entities(&outbox, created..created + 1).await;
        created += 1;
        let lines = log.crate_lines(&name);
        lines
            .iter()
            .any(|line| line.contains("cannot write to standard output"))
    })
    .await;
    fixture
        .wait_outstanding("rows stay outstanding", |backlog| backlog > 0)
        .await;
    outbox.shutdown().await;
    // Exit directly, because the test harness cannot report to a closed stdout.
    std::process::exit(0);
}

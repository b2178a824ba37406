//! With stdout closed, commands still finish their work and keep their exit code.

use std::process::Stdio;

use test_support::{
    CliOutput, Fixture, OUTBOX,
    features::seeded::{due, published},
    store_test,
};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Child,
};

fn spawn(fixture: &Fixture, args: &str) -> Child {
    let mut command = fixture.command(args);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().unwrap()
}

/// Closes the read end of the child's stdout, and waits for it to exit.
async fn close_stdout(mut child: Child) -> CliOutput {
    drop(child.stdout.take());
    child.wait_with_output().await.unwrap().into()
}

#[store_test(mongodb, sql, core)]
async fn init_completes_when_stdout_is_closed() {
    let fixture = Fixture::empty().await;
    let init = spawn(&fixture, &format!("init {OUTBOX} tea_cups_outbox"));
    let output = close_stdout(init).await.assert_code(0);
    assert!(output.stderr.is_empty(), "{output:?}");
    let mut names = fixture.store.tables().await;
    names.retain(|name| name.ends_with("_outbox"));
    assert_eq!(names.len(), 2, "{names:?}");
}

#[store_test(mongodb, sql, core)]
async fn list_succeeds_when_stdout_is_closed() {
    let fixture = Fixture::new().await;
    fixture.write(5000).await;
    let mut list = spawn(&fixture, "list --limit 0");
    let mut lines = BufReader::new(list.stdout.as_mut().unwrap()).lines();
    lines.next_line().await.unwrap().expect("a row");
    assert_eq!(close_stdout(list).await.assert_code(0).stderr, "");
}

#[store_test(mongodb, sql, core)]
async fn replay_completes_when_stdout_is_closed() {
    let fixture = Fixture::new().await;
    fixture.register("amqp/*").await;
    fixture.insert(due("outstanding", 9)).await;
    let rows = (0..20).map(|number| published(due(format!("row-{number}"), 1)));
    fixture.insert_all(rows.collect()).await;
    let replay = spawn(&fixture, "replay --state all");
    close_stdout(replay).await.assert_code(0);
    assert_eq!(fixture.unpublished().await, 21);
}

#[store_test(mongodb, sql, core)]
async fn check_keeps_exit_code_when_stdout_is_closed() {
    let mut fixture = Fixture::empty().await.with_sink("hook", "");
    // The check fails for the missing indexes on MongoDB, and otherwise for the missing table.
    if fixture.store.is_mongo() {
        fixture.insert(due("x", 1)).await;
    } else {
        fixture.declare("");
    }
    close_stdout(spawn(&fixture, "check")).await.assert_code(1);
    fixture.run("init").await;
    close_stdout(spawn(&fixture, "check")).await.assert_code(0);
}

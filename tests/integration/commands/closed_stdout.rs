//! With stdout closed, commands still finish their work and keep their exit code.

use bson::doc;
use test_support::state;

use crate::commands::fixture::{Fixture, published, row, run_closed_stdout};

#[tokio::test]
async fn init_completes_when_stdout_is_closed() {
    let fixture = Fixture::new().await;
    let cups = format!("{}_cups_outbox", fixture.namespace);
    let init = fixture.command(&["init", &fixture.outbox(), &cups]);
    let output = run_closed_stdout(init).await.assert_code(0);
    assert!(output.stderr.is_empty(), "{output:?}");
    let mut names = fixture.database.list_collection_names().await.unwrap();
    names.retain(|name| name.ends_with("_outbox"));
    assert_eq!(names.len(), 2, "{names:?}");
}

#[tokio::test]
async fn replay_completes_when_stdout_is_closed() {
    let fixture = Fixture::new().await;
    state::register(&fixture.rows(), "amqp/created", false).await;
    fixture.insert([row("outstanding", 9)]).await;
    fixture
        .insert((0..20).map(|number| published(row(format!("row-{number}"), 1))))
        .await;
    run_closed_stdout(fixture.command(&["replay", "--state", "all"]))
        .await
        .assert_code(0);
    let rows = fixture.rows();
    let outstanding = rows.count_documents(doc! { "published": false });
    assert_eq!(outstanding.await.unwrap(), 21);
}

#[tokio::test]
async fn check_keeps_exit_code_when_stdout_is_closed() {
    let fixture = Fixture::new().await;
    fixture.insert([row("x", 1)]).await;
    run_closed_stdout(fixture.command(&["check"]))
        .await
        .assert_code(1);
    fixture.run(&["init"]).await.assert_code(0);
    run_closed_stdout(fixture.command(&["check"]))
        .await
        .assert_code(0);
}

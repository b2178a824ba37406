//! An output that nobody reads: what works goes on, what judges keeps its verdict.

use bson::doc;

use crate::{
    stage::{Stage, published, row, unread},
    support::state,
};

#[tokio::test]
async fn collections_are_prepared_all_the_same() {
    let stage = Stage::new().await;
    let cups = format!("{}_cups_outbox", stage.namespace);
    let init = stage.command(&["init", &stage.outbox(), &cups]);
    let ran = unread(init).await.ends_with(0);
    assert!(ran.err.is_empty(), "{ran:?}");
    let made = stage.database.list_collection_names().await.unwrap();
    assert_eq!(made.len(), 2, "{made:?}");
}

#[tokio::test]
async fn replay_completes_when_stdout_is_closed() {
    let stage = Stage::new().await;
    state::register(&stage.rows(), "amqp/created", false).await;
    stage.insert([row("outstanding", 9)]).await;
    stage
        .insert((0..20).map(|number| published(row(format!("row-{number}"), 1))))
        .await;
    unread(stage.command(&["replay", "--state", "all"]))
        .await
        .ends_with(0);
    let rows = stage.rows();
    let outstanding = rows.count_documents(doc! { "published": false });
    assert_eq!(outstanding.await.unwrap(), 21);
}

#[tokio::test]
async fn a_verdict_stays() {
    let stage = Stage::new().await;
    stage.insert([row("x", 1)]).await;
    unread(stage.command(&["check"])).await.ends_with(1);
    stage.run(&["init"]).await.ends_with(0);
    unread(stage.command(&["check"])).await.ends_with(0);
}

//! What an operator asks of a collection that is large, and is answered by an index.

use std::process::Stdio;

use bson::{Document, doc};
use futures::TryStreamExt;
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::{
    stage::{Stage, published, row},
    support::{self, memory, state},
};

#[tokio::test]
async fn no_command_reads_all_that_is_published() {
    let stage = Stage::new().await;
    stage.run(&["init", &stage.outbox()]).await.ends_with(0);
    stage
        .insert((0..500).map(|n| published(row(format!("done-{n}"), 9))))
        .await;
    stage
        .insert((0..3).map(|n| row(format!("waits-{n}"), 9)))
        .await;
    let profile = doc! { "profile": 2 };
    stage.database.run_command(profile).await.unwrap();
    for args in [
        &["check"][..],
        &["status"],
        &["list"],
        &["list", "--where", r#"{"event.state.material": "clay"}"#],
        &["replay", "--state", "outstanding", "--dry-run"],
    ] {
        stage.run(args).await;
    }
    let asked =
        doc! { "ns": stage.rows().namespace().to_string(), "planSummary": { "$exists": true } };
    let profile = stage.database.collection::<Document>("system.profile");
    let asked: Vec<Document> = profile
        .find(asked)
        .await
        .unwrap()
        .try_collect()
        .await
        .unwrap();
    assert!(asked.len() > 4, "{asked:?}");
    for question in asked {
        let examined = question
            .get("docsExamined")
            .and_then(bson::Bson::as_i32)
            .unwrap_or(0);
        assert!(examined < 50, "{question}");
    }
}

/// The command may run in the container of a replica, which has little memory.
#[tokio::test]
async fn all_dead_letters_are_listed_and_few_are_in_memory() {
    let stage = Stage::new().await;
    let dead = (0..50_000).map(|_| support::row(doc! {})).collect();
    state::insert_dead(&stage.rows(), dead, "till/created").await;
    // Nobody reads on, so the command stays where it is.
    let begins = async |limit: &str| {
        let mut command = stage.command(&["list", "--state", "dead", "--limit", limit]);
        let mut listing = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(listing.stdout.take().unwrap()).lines();
        let first = lines.next_line().await.unwrap();
        assert!(first.is_some_and(|line| line.contains("till")));
        memory(listing.id().unwrap())
    };
    let (few, all) = (begins("2000").await, begins("0").await);
    assert!(all < few + 20_000, "{few} KiB, and {all} KiB for all");
}

//! Query and memory cost of CLI commands on large collections.

use std::process::Stdio;

use bson::{Document, doc};
use futures::TryStreamExt;
use test_support::{memory, state};
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::commands::fixture::{Fixture, published, row};

#[tokio::test]
async fn commands_do_not_scan_published_rows() {
    let fixture = Fixture::new().await;
    fixture
        .run(&["init", &fixture.outbox()])
        .await
        .assert_code(0);
    fixture
        .insert((0..500).map(|n| published(row(format!("done-{n}"), 9))))
        .await;
    fixture
        .insert((0..3).map(|n| row(format!("due-{n}"), 9)))
        .await;
    let profile = doc! { "profile": 2 };
    fixture.database.run_command(profile).await.unwrap();
    for args in [
        &["check"][..],
        &["status"],
        &["list"],
        &["list", "--where", r#"{"event.state.material": "clay"}"#],
        &["replay", "--state", "outstanding", "--dry-run"],
    ] {
        fixture.run(args).await;
    }
    let filter =
        doc! { "ns": fixture.rows().namespace().to_string(), "planSummary": { "$exists": true } };
    let profile = fixture.database.collection::<Document>("system.profile");
    let queries: Vec<Document> = profile
        .find(filter)
        .await
        .unwrap()
        .try_collect()
        .await
        .unwrap();
    assert!(queries.len() > 4, "{queries:?}");
    for query in queries {
        let examined = query
            .get("docsExamined")
            .and_then(bson::Bson::as_i32)
            .unwrap_or(0);
        assert!(examined < 50, "{query}");
    }
}

/// The command may run inside a relay's container, under a tight memory limit.
#[tokio::test]
async fn listing_dead_letters_uses_bounded_memory() {
    let fixture = Fixture::new().await;
    let dead = (0..50_000).map(|_| test_support::row(doc! {})).collect();
    state::insert_dead(&fixture.rows(), dead, "till/created").await;
    // Reading only one line leaves the command blocked on the pipe while its memory is measured.
    let memory_at_limit = async |limit: &str| {
        let mut command = fixture.command(&["list", "--state", "dead", "--limit", limit]);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let first = lines.next_line().await.unwrap();
        assert!(first.is_some_and(|line| line.contains("till")));
        memory(child.id().unwrap())
    };
    let (limited, unlimited) = (memory_at_limit("2000").await, memory_at_limit("0").await);
    assert!(
        unlimited < limited + 20_000,
        "{limited} KiB with a limit, {unlimited} KiB without"
    );
}

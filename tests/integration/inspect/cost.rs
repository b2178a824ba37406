//! Query and memory cost of CLI commands on large collections.

use std::process::Stdio;

use bson::{Document, doc};
use futures::TryStreamExt;
use test_support::{Fixture, memory, row, store_test};
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::common::seeded::{change, published};

#[store_test(mongodb, core)]
async fn commands_do_not_scan_published_rows() {
    let fixture = Fixture::new().await.with_broker().await;
    let done = (0..500).map(|n| published(change(format!("done-{n}"), 9)));
    let due = (0..3).map(|n| change(format!("due-{n}"), 9));
    fixture.insert_all(done.chain(due).collect()).await;
    let database = fixture.mongo();
    database.run_command(doc! { "profile": 2 }).await.unwrap();
    for args in [
        "check",
        "status",
        "list",
        r#"list --state backlog --where {"event.state.material":"clay"}"#,
        "replay --state backlog --dry-run",
    ] {
        fixture.try_run(args).await;
    }
    let namespace = fixture.collection().namespace().to_string();
    let filter = doc! { "ns": namespace, "planSummary": { "$exists": true } };
    let profile = database.collection::<Document>("system.profile");
    let cursor = profile.find(filter).await.unwrap();
    let queries: Vec<Document> = cursor.try_collect().await.unwrap();
    assert!(queries.len() > 4, "{queries:?}");
    for query in queries {
        assert!(query.get_i32("docsExamined").unwrap_or(0) < 50, "{query}");
    }
}

#[store_test(mongodb, core)]
async fn search_for_unregistered_sinks_passes_no_other_dead_letters() {
    let fixture = Fixture::new().await;
    for route in ["ledger/*", "till/*"] {
        fixture.register(route).await;
        let dead = (0..200).map(|_| row(doc! {})).collect();
        fixture.insert_dead(dead, route).await;
    }
    let unregistered = ["archive", "ledger-2", "warehouse"];
    for sink in unregistered {
        let route = format!("{sink}/*");
        fixture.insert_dead(vec![row(doc! {})], &route).await;
    }
    let database = fixture.mongo();
    database.run_command(doc! { "profile": 2 }).await.unwrap();
    let status = fixture.try_run("status").await.text();
    for sink in unregistered {
        let remedy = format!("discard --state dead --sink {sink} ");
        assert!(status.contains(&remedy), "{status}");
    }
    let filter = doc! { "command.pipeline.$group._id": "$dead.sink" };
    let profile = database.collection::<Document>("system.profile");
    let query = profile.find_one(filter).await.unwrap().unwrap();
    assert!(query.get_i32("keysExamined").unwrap() < 50, "{query}");
}

/// The command may run inside a relay's container, under a tight memory limit.
#[store_test(mongodb)]
async fn listing_dead_letters_uses_bounded_memory() {
    let fixture = Fixture::new().await;
    let dead = (0..50_000).map(|_| row(doc! {})).collect();
    fixture.insert_dead(dead, "till/created").await;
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

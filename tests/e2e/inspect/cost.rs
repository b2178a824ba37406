//! Query and memory cost of CLI commands on large collections.

use std::process::Stdio;

use bson::{DateTime, Document, doc};
use futures::TryStreamExt;
use test_support::{
    EVENT, Fixture, event,
    features::seeded::{change, published},
    memory, now_millis, row,
    sql::{Engine, SqlServer},
    state, store_test, with,
};
use tokio::io::{AsyncBufReadExt, BufReader};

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

/// Inserts 20,000 dead letters of two sinks, 50 for each second, that end an hour ago.
async fn insert_dead_letters(fixture: &Fixture) {
    let now = now_millis();
    let rows = (0..20_000).map(|n| {
        let at = DateTime::from_millis(now - (3600 + n / 50) * 1000);
        let route = ["till/*", "shop/*"][n as usize % 2];
        with(event(EVENT, doc! {}), state::dead_fields_at([route], at))
    });
    fixture.insert_all(rows.collect()).await;
}

/// The options of `list` that select a page of dead letters.
const DEAD_PAGES: [&str; 4] = ["", "--newest", "--sink till", "--sink till --newest"];

#[store_test(mongodb, core)]
async fn page_of_dead_letters_examines_few_documents() {
    let fixture = Fixture::new().await;
    insert_dead_letters(&fixture).await;
    let database = fixture.mongo();
    let profile = database.collection::<Document>("system.profile");

    for options in DEAD_PAGES {
        database.run_command(doc! { "profile": 2 }).await.unwrap();
        let list = format!("list --json --state dead {options}");
        assert_eq!(fixture.run(&list).await.json().len(), 100);
        database.run_command(doc! { "profile": 0 }).await.unwrap();

        let filter = doc! { "ns": fixture.collection().namespace().to_string() };
        let cursor = profile.find(filter).await.unwrap();
        let queries: Vec<Document> = cursor.try_collect().await.unwrap();
        for field in ["keysExamined", "docsExamined"] {
            let counts = queries.iter().filter_map(|query| query.get_i32(field).ok());
            let total: i32 = counts.sum();
            assert!((100..4000).contains(&total), "{options}: {total} {field}");
        }
        profile.drop().await.unwrap();
    }
}

#[store_test(postgres, nightly)]
async fn page_of_dead_letters_reads_few_blocks() {
    let options = ["--shared_preload_libraries=pg_stat_statements"];
    let server = SqlServer::start_with(Engine::Postgres, &options).await;
    let fixture = Fixture::on_sql_server(&server).await.init().await;
    fixture.execute("CREATE EXTENSION pg_stat_statements").await;
    insert_dead_letters(&fixture).await;

    let reset = "DO $$ BEGIN PERFORM pg_stat_statements_reset(); END $$";
    let blocks = "SELECT sum(shared_blks_hit + shared_blks_read)::bigint FROM pg_stat_statements \
        WHERE query LIKE 'SELECT row_id,%'";
    for options in DEAD_PAGES {
        fixture.execute(reset).await;
        let list = format!("list --json --state dead {options}");
        assert_eq!(fixture.run(&list).await.json().len(), 100);
        let blocks = fixture.sql().count(blocks).await;
        assert!(blocks < 2000, "{options}: {blocks} blocks");
    }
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

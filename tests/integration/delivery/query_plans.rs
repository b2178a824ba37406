//! The cost of a poll on MongoDB does not depend on the rows that it does not return.

use bson::{Bson, DateTime, Document, doc};
use futures::TryStreamExt;
use test_support::{features::delivery::created_rows, is_soak, now_millis, state, store_test};

use super::{RecordingSink, library};
use crate::common::{Library, Service};

/// Number of polls to profile.
const POLLS: usize = 5;

async fn seed_with(fixture: &Library, count: usize, fields: Document) {
    for start in (0..count).step_by(10_000) {
        let rows = created_rows(fixture, (count - start).min(10_000));
        fixture.insert_with(rows, fields.clone()).await;
    }
}

/// Polls under the profiler, and returns the entries that match `filter`.
async fn profile(
    fixture: &Library,
    outbox: &Service,
    polls: usize,
    filter: Document,
) -> Vec<Document> {
    let database = fixture.mongo();
    database.run_command(doc! { "profile": 2 }).await.unwrap();
    for _ in 0..polls {
        outbox.run_once().await.unwrap();
    }
    database.run_command(doc! { "profile": 0 }).await.unwrap();
    let cursor = database.collection("system.profile").find(filter).await;
    cursor.unwrap().try_collect().await.unwrap()
}

/// An idle poll examines no documents. A busy poll is one index scan, with no sort or merge.
#[store_test(mongodb)]
async fn poll_examines_only_returned_rows() {
    let mut fixture = library().await.with_broker().await;
    fixture.open().await.shutdown().await;

    let published = if is_soak() { 2_000_000 } else { 50_000 };
    seed_with(
        &fixture,
        published,
        state::published_fields(DateTime::now()),
    )
    .await;
    let outbox = fixture.builder_without_polls().await.open().await.unwrap();
    // Queries with a projection come from the metrics gauges.
    let namespace = fixture.collection().namespace().to_string();
    let filter =
        doc! { "ns": namespace, "op": "query", "command.projection": { "$exists": false } };
    let idle = profile(&fixture, &outbox, POLLS, filter).await;
    outbox.shutdown().await;
    let examined: Vec<_> = idle
        .iter()
        .map(|query| query.get_i32("docsExamined").unwrap())
        .collect();
    // Each poll makes two queries: for rows without `deliveries`, and for the broker's outstanding
    // deliveries. The startup poll may be profiled too.
    assert!(
        (POLLS * 2..=POLLS * 2 + 2).contains(&examined.len()),
        "{idle:#?}"
    );
    assert!(
        examined.iter().all(|examined| *examined == 0),
        "{examined:?}"
    );

    let due = if is_soak() { 1_000_000 } else { 100_000 };
    seed_with(&fixture, due, doc! {}).await;
    let mut filters = idle
        .iter()
        .filter_map(|it| it.get_document("command").ok()?.get_document("filter").ok());
    let is_for_new_rows = |it: &&Document| it.get("deliveries") == Some(&Bson::Null);
    let find = doc! { "find": &fixture.outbox, "filter": filters.find(is_for_new_rows).unwrap() };
    let explain = doc! { "explain": find, "verbosity": "executionStats" };
    let plan = fixture.mongo().run_command(explain).await.unwrap();
    let stages = plan_stages(&plan);
    assert!(stages.contains(&"IXSCAN".into()), "{plan}");
    for stage in ["SORT", "SORT_MERGE", "COLLSCAN", "OR"] {
        assert!(!stages.contains(&stage.into()), "{stage} in {plan}");
    }
    let stats = plan.get_document("executionStats").unwrap();
    let stat = |name: &str| f64::from(stats.get_i32(name).unwrap());
    let returned = stat("nReturned");
    assert_eq!(returned, due as f64);
    assert_eq!(stat("totalDocsExamined"), returned);
    assert!(
        stat("totalKeysExamined") <= returned + 2.0 * 128.0,
        "{stats}"
    );
    println!(
        "due {due}: {} keys, {} documents examined",
        stat("totalKeysExamined"),
        stat("totalDocsExamined"),
    );
}

fn plan_stages(plan: &Document) -> Vec<String> {
    let mut names = Vec::new();
    for (key, value) in plan {
        match value {
            Bson::String(stage) if key == "stage" => names.push(stage.clone()),
            Bson::Document(inner) => names.extend(plan_stages(inner)),
            Bson::Array(inner) => {
                let documents = inner.iter().filter_map(Bson::as_document);
                names.extend(documents.flat_map(plan_stages));
            }
            _ => {}
        }
    }
    names
}

/// A poll must not examine rows that are in backoff or whose label this instance does not serve.
#[store_test(mongodb)]
async fn poll_skips_undeliverable_rows() {
    let mut fixture = library().await.with_broker().await.with_long_lease();
    let builder =
        fixture
            .builder_without_polls()
            .await
            .sink("well", &["*"], RecordingSink::accepting());
    let outbox = builder.open().await.unwrap();
    let tomorrow = DateTime::from_millis(now_millis() + 86_400_000);
    let count = if is_soak() { 500_000 } else { 20_000 };
    seed_with(
        &fixture,
        count,
        state::retrying_fields("well/created", tomorrow),
    )
    .await;
    seed_with(&fixture, 1000, state::outstanding_fields(["well/priced"])).await;
    let (filter, max_keys) = state::retry_poll_filter(&fixture.collection());
    let queries = profile(&fixture, &outbox, 3, filter).await;
    assert!(queries.len() >= 3, "{queries:?}");
    for query in &queries {
        assert_eq!(query.get_i32("docsExamined").unwrap(), 0, "{query}");
        assert!(
            query.get_i32("keysExamined").unwrap() <= max_keys,
            "{query}"
        );
    }
    outbox.shutdown().await;
}

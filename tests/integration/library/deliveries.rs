//! Retries, dead letters and orphaned routes with large numbers of rows.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bson::{DateTime, Document, doc};
use futures::TryStreamExt;
use mongodb::Collection;
use test_support::{
    eventually,
    state::{self, FailedDelivery},
};
use toa_outbox::{
    BatchError, Builder, Component, Label, Message, Outbox, Outcome, RetryPolicy, Sink, SinkOptions,
};

use crate::library::fixture::{Fixture, TIMEOUT, build_rows, is_soak};

struct AcceptingSink;

impl Sink for AcceptingSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        Ok(vec![Outcome::Delivered; batch.len()])
    }
}

struct RejectingSink;

impl Sink for RejectingSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        Ok(vec![Outcome::Reject("not on the list".into()); batch.len()])
    }
}

/// A poll must not examine rows that are in backoff or whose label this instance does not serve.
#[tokio::test]
async fn poll_skips_undeliverable_rows() {
    let fixture = Fixture::shared().await.with_long_lease();
    let with_sink =
        |builder: Builder<mongodb::Database>| builder.sink("well", ["*"], AcceptingSink);
    let outbox = fixture.open_manual(with_sink).await;
    let tomorrow = DateTime::from_millis(DateTime::now().timestamp_millis() + 86_400_000);
    let count = if is_soak() { 500_000 } else { 20_000 };
    for _ in (0..count).step_by(10_000) {
        let rows = build_rows(10_000, |_, _| {});
        state::insert_retrying(&fixture.rows(), rows, "well/created", tomorrow).await;
    }
    fixture
        .seed(1000, |row, _| {
            row.extend(state::outstanding_fields(["well/priced"]))
        })
        .await;
    fixture
        .database
        .run_command(doc! { "profile": 2 })
        .await
        .unwrap();
    let profile: Collection<Document> = fixture.database.collection("system.profile");
    let (filter, max_keys) = state::retry_poll_filter(&fixture.rows());
    for _ in 0..3 {
        outbox.run_once().await.unwrap();
    }
    fixture
        .database
        .run_command(doc! { "profile": 0 })
        .await
        .unwrap();
    let queries: Vec<Document> = profile
        .find(filter)
        .await
        .unwrap()
        .try_collect()
        .await
        .unwrap();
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

/// Every rejected delivery becomes a dead letter, and the broker still receives each row once.
#[tokio::test]
async fn rejecting_sink_does_not_block_others() {
    let mut fixture = Fixture::shared().await.with_long_lease();
    fixture.settings.interval = Duration::from_millis(200);
    let created = fixture.consume("created").await;
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let builder = builder.sink("no", ["*.created"], RejectingSink);
    let outbox = builder.open().await.unwrap();
    let count = if is_soak() { 20_000 } else { 2000 };
    fixture.seed(count, |_, _| {}).await;
    outbox.wake();
    created.wait_for(count as usize, TIMEOUT * 2).await;
    eventually(TIMEOUT * 2, "every row is marked published", async || {
        fixture.count(doc! { "published": false }).await == 0
    })
    .await;
    state::expire(&fixture.rows()).await;
    let dead = state::dead(&fixture.rows()).await;
    assert_eq!(dead.len(), count as usize);
    let is_intact = |dead: &FailedDelivery| dead.attempts == 1 && dead.event.contains_key("state");
    assert!(dead.iter().all(is_intact));
    assert!(created.duplicates().is_empty());
    outbox.shutdown().await;
}

/// Without `dead_letter_ttl`, a dead letter is kept until an operator discards it.
#[tokio::test]
async fn dead_letter_retention_is_per_sink() {
    let mut fixture = Fixture::shared().await;
    fixture.settings.amqp.clear();
    let short_retention =
        SinkOptions::new().retry(RetryPolicy::backoff().dead_letter_ttl(Duration::from_secs(1)));
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let builder = builder
        .sink("for-ever", ["*.created"], RejectingSink)
        .sink_with("briefly", ["*.created"], RejectingSink, short_retention);
    let outbox = builder.open().await.unwrap();
    fixture.seed(20, |_, _| {}).await;
    fixture.drained().await;
    // Dead-letter expiry runs once a minute.
    let dead = eventually(TIMEOUT * 4, "dead letters with a TTL expire", async || {
        let dead = state::dead(&fixture.rows()).await;
        let is_kept = |dead: &FailedDelivery| dead.route == "for-ever/created";
        dead.iter().all(is_kept).then_some(dead)
    })
    .await;
    assert_eq!(dead.len(), 20);
    outbox.shutdown().await;
}

/// The labels of a row are handled sequentially, and the sink timeout applies to each separately.
#[tokio::test]
async fn slow_handler_gets_each_label_once() {
    let mut fixture = Fixture::shared().await.with_long_lease();
    fixture.settings.sink_timeout = Duration::from_secs(1);
    let namespace = fixture.namespace().to_owned();
    fixture.component =
        Component::new(namespace, "pots").labels(["first", "second", "third"].map(Label::new));
    let handled: Arc<Mutex<BTreeMap<(String, String), u32>>> = Arc::default();
    let counts = handled.clone();
    let handler = move |message: Message| {
        let handled = counts.clone();
        async move {
            let key = (message.row_id().to_owned(), message.label().to_owned());
            *handled.lock().unwrap().entry(key).or_default() += 1;
            // One call fits in the timeout, but three together do not.
            tokio::time::sleep(Duration::from_millis(600)).await;
            Ok(())
        }
    };
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let outbox = builder.consume("slow", "*", handler).open().await.unwrap();
    fixture.seed(20, |_, _| {}).await;
    outbox.wake();
    eventually(TIMEOUT, "every row is marked published", async || {
        fixture.count(doc! { "published": false }).await == 0
    })
    .await;
    let handled = handled.lock().unwrap().clone();
    assert_eq!(handled.len(), 60);
    assert!(handled.values().all(|count| *count == 1), "{handled:?}");
    outbox.shutdown().await;
}

/// A consumer registers again while another instance is dead-lettering its orphaned backlog. The
/// remaining rows must stay outstanding.
#[tokio::test]
async fn reregistering_consumer_stops_orphan_expiry() {
    let mut fixture = Fixture::shared().await;
    fixture.settings.interval = Duration::from_millis(200);
    const ROWS: u64 = 20_000;
    fixture
        .seed(ROWS as i64, |row, _| {
            row.extend(state::outstanding_fields(["billing/created"]));
        })
        .await;
    // Routes expire in order, so the cleanup of `mailing` shows that `billing` was processed.
    for route in ["billing/created", "mailing/created"] {
        state::register(&fixture.rows(), route, true).await;
    }
    let outbox = fixture.open().await;
    eventually(TIMEOUT, "orphan expiry has started", async || {
        state::has_dead(&fixture.rows()).await
    })
    .await;
    state::reregister(&fixture.rows(), "billing/created").await;
    eventually(TIMEOUT, "the second route has expired", async || {
        state::is_cleaned_up(&fixture.rows(), "mailing").await
    })
    .await;
    let dead = state::dead(&fixture.rows()).await.len() as u64;
    let outstanding = state::count_outstanding(&fixture.rows(), &["billing/created"]).await;
    assert!(
        dead < ROWS && outstanding == ROWS - dead,
        "{dead} {outstanding}"
    );
    outbox.shutdown().await;
}

/// The orphan's declaration is unknown, so its `updated` may match a creation. A route for named
/// events never does.
#[tokio::test]
async fn orphan_expiry_dead_letters_every_route_that_may_match() {
    let mut fixture = Fixture::shared().await;
    fixture.settings.interval = Duration::from_millis(200);
    let routes = ["billing/created", "mailing/updated", "search/*"];
    fixture
        .seed(3, |row, _| row.extend(state::outstanding_fields(routes)))
        .await;
    for route in routes {
        state::register(&fixture.rows(), route, true).await;
    }
    let outbox = fixture.open().await;
    for sink in ["billing", "mailing", "search"] {
        eventually(TIMEOUT, &format!("{sink} has expired"), async || {
            state::is_cleaned_up(&fixture.rows(), sink).await
        })
        .await;
    }
    let dead = state::dead(&fixture.rows()).await;
    let mut routes: Vec<&str> = dead.iter().map(|dead| dead.route.as_str()).collect();
    routes.sort_unstable();
    assert_eq!(
        routes,
        [["billing/created"; 3], ["mailing/updated"; 3]].concat()
    );
    outbox.shutdown().await;
}

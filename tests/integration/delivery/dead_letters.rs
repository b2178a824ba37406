//! Dead letters and abandoned handlers with large numbers of rows.

use std::time::Duration;

use bson::{DateTime, Document, doc};
use test_support::{
    Fixture, TIMEOUT, eventually,
    features::delivery::{created_rows, seed},
    is_soak,
    state::{self, FailedDelivery},
    store_test,
};
use toa_outbox::{Outcome, RetryPolicy, SinkOptions};

use super::{RecordingSink, library};

fn rejecting_sink() -> RecordingSink {
    RecordingSink::new(Outcome::Reject("not on the list".into()))
}

/// Registers a handler that no instance runs, and whose grace period is zero.
async fn register_absent_handler(fixture: &Fixture, sink: &str, label: &str) {
    fixture.register(&format!("{sink}/{label}")).await;
    edit_registration(fixture, sink, doc! { "abandonAfter": 0_i64 }).await;
}

async fn edit_registration(fixture: &Fixture, sink: &str, fields: Document) {
    let id = fixture.registration_id(sink);
    let edit = |record: &mut Document| record.extend(fields.clone());
    fixture.store.edit_record(&id, &edit).await;
}

async fn is_abandoned(fixture: &Fixture, sink: &str) -> bool {
    let record = fixture.store.record(&fixture.registration_id(sink)).await;
    record.unwrap().contains_key("abandoned")
}

/// Every rejected delivery becomes a dead letter, and the broker still receives each row once.
#[store_test(mongodb, sql)]
async fn rejecting_sink_does_not_block_others() {
    let mut fixture = library().await.with_broker().await.with_long_lease();
    fixture.settings.interval = Duration::from_millis(200);
    let created = fixture.consumer("created").await;
    let builder = fixture.builder().sink("no", &["*"], rejecting_sink());
    let outbox = builder.open().await.unwrap();
    let count = if is_soak() { 20_000 } else { 2000 };
    let rows = created_rows(&fixture, count);
    let event = rows[0].get_document("event").unwrap().clone();
    fixture.insert_all(rows).await;
    outbox.wake();
    fixture.wait_published().await;
    created.wait_for(count, TIMEOUT).await;
    fixture.expire_rows().await;
    let dead = fixture.dead().await;
    assert_eq!(dead.len(), count);
    assert!(dead.iter().all(|it| it.attempts == 1 && it.event == event));
    assert!(created.duplicates().is_empty());
    outbox.shutdown().await;
}

/// Without `dead_letter_ttl`, a dead letter is kept until an operator discards it.
#[store_test(mongodb, sql)]
async fn dead_letter_retention_is_per_sink() {
    let fixture = library().await;
    let short_retention =
        SinkOptions::new().retry(RetryPolicy::backoff().dead_letter_ttl(Duration::from_secs(1)));
    let builder = fixture
        .builder()
        .sink("for-ever", &["*"], rejecting_sink())
        .sink_with("briefly", &["*"], rejecting_sink(), short_retention);
    let outbox = builder.open().await.unwrap();
    seed(&fixture, 20).await;
    fixture.wait_published().await;
    // Dead-letter expiry runs once a minute.
    let dead = eventually(TIMEOUT * 2, "dead letters with a TTL expire", async || {
        let dead = fixture.dead().await;
        let is_kept = |dead: &FailedDelivery| dead.route.starts_with("for-ever/");
        dead.iter().all(is_kept).then_some(dead)
    })
    .await;
    assert_eq!(dead.len(), 20);
    outbox.shutdown().await;
}

/// A handler registers again while another instance is dead-lettering its backlog. The remaining
/// rows must stay outstanding.
///
/// Seeding this many deliveries on a SQL store takes minutes.
#[store_test(mongodb)]
async fn returning_handler_stops_its_abandonment() {
    const ROWS: usize = 20_000;
    let mut fixture = library().await.with_broker().await;
    fixture.settings.interval = Duration::from_millis(200);
    let billing = "billing/created";
    let fields = state::outstanding_fields([billing]);
    fixture
        .insert_with(created_rows(&fixture, ROWS), fields)
        .await;
    // Handlers are processed in order, so `mailing` shows when `billing` is done.
    for sink in ["billing", "mailing"] {
        register_absent_handler(&fixture, sink, "created").await;
    }
    let outbox = fixture.open().await;
    eventually(TIMEOUT, "dead-lettering has started", async || {
        fixture.unpublished().await < ROWS as u64
    })
    .await;

    let routes = [doc! { "route": billing, "at": DateTime::now() }];
    let returned = doc! { "abandonAfter": 3_600_000_i64, "routes": routes.to_vec() };
    edit_registration(&fixture, "billing", returned).await;
    eventually(TIMEOUT, "the second handler is abandoned", async || {
        is_abandoned(&fixture, "mailing").await
    })
    .await;

    assert!(!is_abandoned(&fixture, "billing").await);
    let dead = fixture.dead().await.len();
    let outstanding = fixture.count_outstanding(&[billing]).await;
    assert!(
        (1..ROWS).contains(&dead) && outstanding == ROWS - dead,
        "{dead} {outstanding}"
    );
    outbox.shutdown().await;
}

/// The handler's declaration is unknown, so its `updated` may match a creation. A route for named
/// events never does.
#[store_test(mongodb)]
async fn abandonment_dead_letters_every_route_that_may_match() {
    let mut fixture = library().await.with_broker().await;
    fixture.settings.interval = Duration::from_millis(200);
    let routes = ["billing/created", "mailing/updated", "search/*"];
    let fields = state::outstanding_fields(routes);
    fixture.insert_with(created_rows(&fixture, 3), fields).await;
    for route in routes {
        let (sink, label) = route.split_once('/').unwrap();
        register_absent_handler(&fixture, sink, label).await;
    }
    let outbox = fixture.open_mongo().await;
    for sink in ["billing", "mailing", "search"] {
        eventually(TIMEOUT, &format!("{sink} is abandoned"), async || {
            is_abandoned(&fixture, sink).await
        })
        .await;
    }
    let dead = fixture.dead().await;
    let mut routes: Vec<&str> = dead.iter().map(|dead| dead.route.as_str()).collect();
    routes.sort_unstable();
    assert_eq!(
        routes,
        [["billing/created"; 3], ["mailing/updated"; 3]].concat()
    );
    outbox.shutdown().await;
}

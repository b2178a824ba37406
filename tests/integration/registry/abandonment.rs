//! A handler that no instance runs for its grace period.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use bson::{Document, doc};
use test_support::{
    TIMEOUT, event, eventually,
    features::issues::{issue, wait_issue, wait_no_issue},
    state, store_test,
};
use toa_outbox::Event;

use super::issues::run_remedy;
use crate::common::{Library, MockSink, Service};

const ABANDONED: &str = "--sink billing --state skipped --reason abandoned";

type Received = Arc<Mutex<Vec<i32>>>;

async fn open_worker(library: &Library, received: &Received) -> Service {
    let (pattern, received) = (library.exchange("placed"), received.clone());
    let builder = library
        .builder()
        .consume("billing", &pattern, move |message| {
            let received = received.clone();
            async move {
                received.lock().unwrap().push(message.payload()?);
                Ok(())
            }
        });
    builder.open().await.unwrap()
}

async fn emit(service: &Service, name: &'static str, order: i32) {
    let event = Event::named(name, order);
    service.commit(vec![event]).await.unwrap();
}

/// Returns a library whose handler `billing` is stopped, with the orders 0 to 2 as its backlog.
async fn with_stopped_handler() -> Library {
    let mut library = Library::new().await;
    library.component = library.bare_component();
    library.settings.consumer_grace = Some(Duration::from_secs(3));
    let worker = open_worker(&library, &Received::default()).await;
    worker.shutdown().await;

    let backlog = (0..3).map(|order| event("placed", order));
    library.insert_all(backlog.collect()).await;
    library
}

async fn wait_abandoned(library: &Library) {
    eventually(TIMEOUT, "the handler is abandoned", async || {
        let status = library.try_run("status --json").await.json();
        status.iter().any(|line| line["isAbandoned"] == true)
    })
    .await;
}

/// Emits the orders 3 to 12 and an unselected event, and asserts that retention applies to them.
async fn assert_later_rows_are_skipped(library: &Library, services: &[&Service]) {
    for (order, service) in (3..13).zip(services.iter().cycle()) {
        emit(service, "placed", order).await;
    }
    emit(services[0], "paid", 13).await;
    library.wait_published().await;

    let rows = library.rows().await;
    assert_eq!(rows.len(), 14);
    assert_eq!(rows.iter().filter_map(state::published_at).count(), 11);
    assert_eq!(library.list(ABANDONED).await.len(), 10);

    let dead = library.dead().await;
    assert_eq!(dead.len(), 3);
    assert!(dead[0].error.contains("for its grace period"), "{dead:?}");

    let issue = wait_issue(library, "billing", "abandoned").await;
    let cause = issue["cause"].as_str().unwrap();
    assert!(cause.starts_with("10 rows were skipped"), "{cause}");
}

/// Starts the handler again, and asserts that two replays send it each order once.
async fn assert_replayable(library: &Library) {
    let received = Received::default();
    let worker = open_worker(library, &received).await;
    let issue = wait_issue(library, "billing", "abandoned").await;
    run_remedy(library, issue["remedy"].as_str().unwrap()).await;
    library.run("replay --sink billing --state dead").await;

    library.wait_finished().await;
    wait_no_issue(library, "billing", "abandoned").await;
    assert_eq!(library.sink_status("billing").await["isAbandoned"], false);
    worker.shutdown().await;
    received.lock().unwrap().sort();
    assert_eq!(*received.lock().unwrap(), Vec::from_iter(0..13));
}

/// Runs a service with another sink until the handler has dead letters and skipped rows.
async fn abandon_beside_another_sink() -> Library {
    let library = with_stopped_handler().await;
    let service = library.service(&[("log", &MockSink::default())]).await;
    wait_abandoned(&library).await;
    assert_later_rows_are_skipped(&library, &[&service]).await;
    service.shutdown().await;
    library
}

#[store_test(mongodb, sql, every_store)]
async fn returning_handler_can_replay_its_rows() {
    assert_replayable(&abandon_beside_another_sink().await).await;
}

/// The abandonment of `retired` shows that the relay has looked for absent handlers.
#[store_test(mongodb, sql, every_store)]
async fn rows_wait_for_an_absent_handler_by_default() {
    let mut library = Library::new().await;
    library.component = library.bare_component();
    let received = Received::default();
    open_worker(&library, &received).await.shutdown().await;

    // As an earlier release left it, once its default grace period had passed.
    let id = library.registration_id("billing");
    let record = library.store.record(&id).await.unwrap();
    assert!(!record.contains_key("abandonAfter"), "{record}");
    let edit = |record: &mut Document| record.extend(doc! { "grace": 0_i64, "abandoned": true });
    library.store.edit_record(&id, &edit).await;

    let mut limited = library.clone();
    limited.settings.consumer_grace = Some(Duration::from_secs(3));
    let pattern = library.exchange("paid");
    let retired = limited
        .builder()
        .consume("retired", &pattern, |_| async { Ok(()) });
    retired.open().await.unwrap().shutdown().await;

    let service = library.service(&[("log", &MockSink::default())]).await;
    emit(&service, "placed", 0).await;
    eventually(TIMEOUT, "the other handler is abandoned", async || {
        library.sink_status("retired").await["isAbandoned"] == true
    })
    .await;
    emit(&service, "placed", 1).await;

    let issue = wait_issue(&library, "billing", "unserved").await;
    let cause = issue["cause"].as_str().unwrap();
    assert!(cause.ends_with("kept for it"), "{cause}");
    service.shutdown().await;

    let worker = open_worker(&library, &received).await;
    library.wait_finished().await;
    worker.shutdown().await;
    let received: BTreeSet<_> = received.lock().unwrap().iter().copied().collect();
    assert_eq!(received, [0, 1].into());
}

#[store_test(mongodb, sql)]
async fn discard_dismisses_abandoned_rows() {
    let library = abandon_beside_another_sink().await;
    library.run(&format!("discard {ABANDONED} --limit 0")).await;
    assert_eq!(issue(&library, "billing", "abandoned").await, None);
    assert!(library.list(ABANDONED).await.is_empty());
    assert_eq!(library.dead().await.len(), 3);
}

#[store_test(mongodb)]
async fn writer_keeps_rows_for_abandoned_handler() {
    let library = with_stopped_handler().await;
    let writer = library.without_sinks().open().await;
    wait_abandoned(&library).await;
    library.store.restore_registry(Vec::new()).await;
    wait_abandoned(&library).await;

    // This one has never seen the handler run.
    let restarted = library.without_sinks().open().await;
    assert_later_rows_are_skipped(&library, &[&writer, &restarted]).await;
    assert_replayable(&library).await;
}

#[store_test(mongodb)]
async fn removing_abandoned_handler_stops_the_rows() {
    let library = with_stopped_handler().await;
    let writer = library.without_sinks().open().await;
    wait_abandoned(&library).await;

    library.remove_sink("billing").await;
    assert_eq!(issue(&library, "billing", "unserved").await, None);
    eventually(TIMEOUT, "the writer omits rows", async || {
        let before = library.rows().await.len();
        emit(&writer, "placed", 0).await;
        library.rows().await.len() == before
    })
    .await;
}

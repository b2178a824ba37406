//! The operator API, on a handler that only the library serves.

use std::{
    fmt::Display,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bson::{Document, doc};
use test_support::{Store, TIMEOUT, eventually, store_test};
use toa_outbox::{
    Error, Event, Result, RetryPolicy, RowId, SinkOptions,
    admin::{ActionLimits, Admin, DeliveryState, Filter, SinkState, StateFilter},
};

use crate::common::{Library, Service};

const SINK: &str = "billing";
const FAILURE: &str = "the ledger is locked";

#[derive(Default)]
struct Handler {
    is_failing: AtomicBool,
    /// The ids of the rows that it accepted.
    handled: Mutex<Vec<String>>,
    /// The id of a row that it never accepts.
    poison: Option<&'static str>,
    failures: AtomicUsize,
    /// Whether it has key order and retries forever. Otherwise its first failure is a dead letter.
    is_ordered: bool,
    /// Counts the messages of a second handler, which accepts all.
    sibling: Option<Arc<AtomicUsize>>,
}

impl Handler {
    fn handled(&self) -> Vec<String> {
        self.handled.lock().unwrap().clone()
    }

    /// Opens the outbox with this handler as its sink.
    async fn open(self: &Arc<Self>, library: &Library) -> Service {
        let (mut builder, handler) = (library.builder(), self.clone());
        let options = if self.is_ordered {
            SinkOptions::key_order().retry(RetryPolicy::forever())
        } else {
            SinkOptions::new().retry(RetryPolicy::backoff().max_attempts(1))
        };
        if let Some(count) = self.sibling.clone() {
            builder = builder.consume("shipping", "*", move |_| {
                count.fetch_add(1, Relaxed);
                async { Ok(()) }
            });
        }
        let builder = builder.consume(SINK, "*", move |message| {
            let handler = handler.clone();
            async move {
                if handler.is_failing.load(Relaxed) || handler.poison == Some(message.row_id()) {
                    handler.failures.fetch_add(1, Relaxed);
                    return Err(FAILURE.into());
                }
                let id = message.row_id().to_owned();
                handler.handled.lock().unwrap().push(id);
                Ok(())
            }
        });
        builder.handler_options(SINK, options).open().await.unwrap()
    }
}

/// Returns a library whose component has neither labels nor a default sink.
async fn library() -> Library {
    let mut library = Library::new().await;
    library.component = library.bare_component();
    let variable = format!("TOA_EVENTS_{}_POTS", library.name.to_uppercase());
    library.settings.events = [(variable, Vec::new())].into();
    library.settings.heartbeat = Duration::from_millis(500);
    library
}

fn event(id: impl ToString) -> Event {
    Event::named("boiled", doc! {}).id(RowId::Text(id.to_string()))
}

/// Commits one event for each of `ids`, in one transaction.
async fn emit(service: &Service, ids: &[impl Display]) {
    let events = ids.iter().map(event).collect();
    service.commit(events).await.unwrap();
}

fn dead() -> Filter {
    Filter::new().state(StateFilter::Dead)
}

fn delivered() -> Filter {
    Filter::new().state(StateFilter::Delivered)
}

async fn wait_listed(admin: &Admin, filter: Filter, count: usize) {
    eventually(TIMEOUT, "every row is listed", async || {
        admin.list(filter.clone()).await.unwrap().rows.len() == count
    })
    .await;
}

/// Returns the state of the row's only delivery.
async fn state(admin: &Admin, id: &str) -> DeliveryState {
    let row = admin.show(id).await.unwrap().unwrap();
    let deliveries = Vec::from_iter(row.deliveries());
    assert_eq!(deliveries.len(), 1, "{deliveries:?}");
    deliveries[0].state()
}

async fn wait_delivered(admin: &Admin, id: &str) {
    eventually(TIMEOUT, "the row is delivered", async || {
        state(admin, id).await == DeliveryState::Delivered
    })
    .await;
}

#[track_caller]
fn assert_refused<T>(result: Result<T>, expected: &str) {
    let error = result.map(drop).unwrap_err();
    assert!(matches!(error, Error::Setting { .. }), "{error}");
    let text = error.to_string();
    assert!(text.contains(expected), "{text}");
    assert!(
        !text.contains("--") && !text.contains("toa-outbox"),
        "{text}"
    );
}

#[store_test(mongodb, sql, core)]
async fn dead_letters_are_listed_replayed_and_discarded() {
    let (library, handler) = (library().await, Arc::new(Handler::default()));
    let service = handler.open(&library).await;
    let admin = service.admin();
    handler.is_failing.store(true, Relaxed);
    emit(&service, &["a", "b"]).await;
    wait_listed(&admin, dead(), 2).await;
    handler.is_failing.store(false, Relaxed);

    let first = admin.list(dead().limit(1)).await.unwrap();
    assert_eq!(first.rows.len(), 1);
    let cursor = first.next.unwrap().to_string().parse().unwrap();
    let second = admin.list_after(dead().limit(1), &cursor).await.unwrap();
    assert_eq!((second.rows.len(), second.next), (1, None));
    let listed = admin.list(dead().id("a")).await.unwrap().rows.remove(0);
    assert_eq!(listed.name.as_deref(), Some("boiled"));
    let shown = admin.show("a").await.unwrap().unwrap();
    for delivery in [&listed.undelivered[0], shown.deliveries().next().unwrap()] {
        assert_eq!((delivery.sink(), delivery.event()), (SINK, "boiled"));
        assert_eq!(delivery.state(), DeliveryState::Dead);
        assert_eq!(delivery.attempts(), 1);
        assert!(delivery.error().unwrap().contains(FAILURE), "{delivery:?}");
    }
    assert!(admin.show("unknown").await.unwrap().is_none());
    assert_eq!(admin.status().await.unwrap().sink(SINK).unwrap().dead, 2);

    for action in [admin.replay(dead()), admin.discard(dead())] {
        assert_eq!(action.dry_run(true).await.unwrap().deliveries, 2);
    }
    assert_eq!(admin.list(dead()).await.unwrap().rows.len(), 2);

    let replayed = admin.replay(dead().id("a")).await.unwrap();
    assert_eq!((replayed.rows, replayed.deliveries), (1, 1));
    wait_delivered(&admin, "a").await;
    let repeated = admin.replay(dead().id("a")).await.unwrap();
    assert_eq!((repeated.deliveries, repeated.warnings.len()), (0, 1));

    let discarded = admin.discard(Filter::new().sink(SINK)).await.unwrap();
    assert_eq!(discarded.deliveries, 1);
    let shown = admin.show("b").await.unwrap().unwrap();
    let reasons = Vec::from_iter(shown.deliveries().map(|it| it.skip_reason()));
    assert_eq!(reasons, [Some("discarded")]);
    let status = admin.status().await.unwrap();
    assert_eq!((status.backlog, status.sink(SINK).unwrap().dead), (0, 0));
    assert_eq!(handler.handled(), ["a"]);
    service.shutdown().await;
}

#[store_test(mongodb, sql, core)]
async fn status_reports_the_dead_letters_of_an_unregistered_sink() {
    let (library, handler) = (library().await, Arc::new(Handler::default()));
    let service = handler.open(&library).await;
    for (route, count) in [("billing/*", 1), ("gone/*", 2)] {
        let rows = (0..count).map(|n| test_support::event("boiled", n));
        library.insert_dead(rows.collect(), route).await;
    }
    let status = service.admin().status().await.unwrap();
    let issues = Vec::from_iter(status.issues.iter().map(ToString::to_string));
    let stray = Vec::from_iter(issues.iter().filter(|it| it.contains("is not registered")));
    assert_eq!(stray.len(), 1, "{issues:#?}");
    for text in ["has 2 dead letters", "--sink gone --outbox "] {
        assert!(stray[0].contains(text), "{issues:#?}");
    }
}

#[store_test(mongodb, sql, core)]
async fn outbox_without_sinks_pauses_and_resumes_a_handler() {
    let (library, handler) = (library().await, Arc::new(Handler::default()));
    handler.open(&library).await.shutdown().await;
    let writer = library.open().await;
    let admin = writer.admin().with_actor("anna");
    let pause = admin.pause(SINK, "migrating").await.unwrap();
    assert_eq!(admin.pause(SINK, "again").await.unwrap(), pause);

    // An instance that starts now cannot have missed the pause.
    let service = handler.open(&library).await;
    emit(&writer, &["a", "b"]).await;
    service.run_once().await.unwrap();
    let status = admin.status().await.unwrap();
    let sink = status.sink(SINK).unwrap();
    assert_eq!((status.backlog, sink.backlog), (2, 2));
    assert_eq!(sink.state, SinkState::Paused);
    assert_eq!(sink.pause.as_ref().unwrap().reason, "migrating");
    assert_eq!(state(&admin, "a").await, DeliveryState::Pending);
    assert!(handler.handled().is_empty());

    let stale = admin.resume(SINK, "stale", ActionLimits::new()).await;
    assert_refused(stale, "different circuit id");
    let limited = admin.resume(SINK, &pause.circuit, ActionLimits::new().max_rows(1));
    assert_refused(limited.await, "ActionLimits::max_rows");
    let discarded = admin.discard(Filter::new().id("b").sink(SINK)).await;
    assert_eq!(discarded.unwrap().deliveries, 1);
    let audit_log = match &library.store {
        Store::Mongo(_) => library.store.rows("outbox_actions").await,
        Store::Sql(database) => database.meta("actions").await.unwrap(),
    };
    let is_discard = |entry: &&Document| {
        let affected = entry
            .get_document("result")
            .and_then(|it| it.get_i64("affected"));
        let text = |field| entry.get_str(field).unwrap();
        (text("actor"), text("action"), affected.ok()) == ("anna", "discard", Some(1))
    };
    assert_eq!(
        audit_log.iter().filter(is_discard).count(),
        1,
        "{audit_log:?}"
    );

    for was_paused in [true, false] {
        let resumed = admin
            .resume(SINK, &pause.circuit, ActionLimits::new())
            .await;
        assert_eq!(resumed.unwrap(), was_paused);
    }
    wait_delivered(&admin, "a").await;
    assert_eq!(handler.handled(), ["a"]);
    service.shutdown().await;
    writer.shutdown().await;
}

#[store_test(mongodb, sql, core)]
async fn unsafe_actions_are_refused() {
    let (library, handler) = (library().await, Arc::new(Handler::default()));
    let service = handler.open(&library).await;
    let admin = service.admin();
    let ids = Vec::from_iter((0..101).map(|number| format!("row{number}")));
    emit(&service, &ids).await;
    wait_listed(&admin, delivered().limit(1000), ids.len()).await;
    service.shutdown().await;

    assert_refused(admin.discard(Filter::new()).await, "pass row ids");
    assert_refused(admin.replay(Filter::new().key("7")).await, "pass row ids");
    assert_refused(admin.discard(delivered()).await, "Filter::state");
    assert_refused(admin.discard(dead().limit(0)).await, "Filter::limit");
    let no_ids = dead().sink(SINK).ids(Vec::<String>::new());
    assert_refused(admin.discard(no_ids).await, "Filter::ids");
    let unknown = "unknown sink; expected one of billing";
    assert_refused(admin.list(dead().sink("biling")).await, unknown);
    assert_refused(admin.discard(dead().sink("biling")).await, unknown);
    assert_refused(admin.pause("biling", "typo").await, unknown);
    assert_refused(
        admin.resume("biling", "id", ActionLimits::new()).await,
        unknown,
    );
    let replay_all = || admin.replay(delivered());
    assert_refused(replay_all().await, "101 rows requires approval");
    let invalid = ActionLimits::new().approval("two\nlines");
    assert_refused(replay_all().limits(invalid).await, "ActionLimits::approval");

    let page = admin.list(delivered()).await.unwrap();
    assert_eq!((page.rows.len(), page.next.is_some()), (100, true));
    let preview = admin.replay(delivered()).dry_run(true).await.unwrap();
    assert_eq!((preview.rows, preview.truncated), (101, false));
    let preview = admin.replay(delivered().limit(100)).dry_run(true);
    let preview = preview.await.unwrap();
    assert_eq!((preview.rows, preview.truncated), (100, true));
    assert_eq!(preview.remaining, None);
    let approved = replay_all().limits(ActionLimits::new().approval("OPS-17"));
    assert_eq!(approved.await.unwrap().rows, 101);
}

#[store_test(mongodb, sql, core)]
async fn delivered_rows_are_replayed_by_time_range_to_one_sink() {
    let sibling = Arc::new(AtomicUsize::new(0));
    let handler = Arc::new(Handler {
        sibling: Some(sibling.clone()),
        ..Handler::default()
    });
    let library = library().await;
    let service = handler.open(&library).await;
    let admin = service.admin();
    for (index, id) in ["a", "b", "c"].into_iter().enumerate() {
        // Gives each row a millisecond of its own.
        tokio::time::sleep(Duration::from_millis(5)).await;
        emit(&service, &[id]).await;
        wait_listed(&admin, delivered(), index + 1).await;
    }
    let rows = admin.list(delivered()).await.unwrap().rows;
    let (since, until) = (rows[1].finished_at.unwrap(), rows[2].finished_at.unwrap());
    let range = delivered().sink(SINK).since(since).until(until);

    let replayed = admin.replay(range.clone()).await.unwrap();
    assert_eq!((replayed.rows, replayed.deliveries), (1, 1));
    wait_listed(&admin, delivered(), 3).await;
    assert_eq!(handler.handled(), ["a", "b", "c", "b"]);
    assert_eq!(sibling.load(Relaxed), 3);

    // The row has left the range.
    assert_eq!(admin.replay(range).await.unwrap().rows, 0);
    let other_event = admin.replay(delivered().event("unknown")).await.unwrap();
    assert_eq!(other_event.rows, 0);
    let unknown = admin.replay(Filter::new().ids(["unknown"])).await.unwrap();
    assert_eq!((unknown.rows, unknown.warnings.len()), (0, 1));
    service.shutdown().await;
}

#[store_test(mongodb, sql, core, every_store)]
async fn dead_letters_of_one_batch_are_paged_and_replayed_once() {
    let (library, handler) = (library().await, Arc::new(Handler::default()));
    let service = handler.open(&library).await;
    let admin = service.admin();
    handler.is_failing.store(true, Relaxed);
    let ids = Vec::from_iter((10..40).map(|number| format!("row{number}")));
    emit(&service, &ids).await;
    wait_listed(&admin, dead(), ids.len()).await;
    service.shutdown().await;

    let mut listed = Vec::new();
    let mut page = admin.list(dead().limit(4)).await.unwrap();
    loop {
        listed.extend(page.rows.into_iter().map(|row| row.id));
        let Some(cursor) = page.next else { break };
        page = admin.list_after(dead().limit(4), &cursor).await.unwrap();
    }
    listed.sort();
    assert_eq!(listed, ids);

    let replay = || admin.replay(dead().ids(&ids)).into_future();
    let (first, second) = tokio::join!(replay(), replay());
    assert_eq!(first.unwrap().deliveries + second.unwrap().deliveries, 30);
    assert_eq!(admin.list(Filter::new()).await.unwrap().rows.len(), 30);
}

#[store_test(mongodb, sql, core)]
async fn discarding_a_blocking_row_unblocks_its_key() {
    let handler = Arc::new(Handler {
        poison: Some("a"),
        is_ordered: true,
        ..Handler::default()
    });
    let mut library = library().await;
    library.component = library.bare_component().ordered(true);
    let service = handler.open(&library).await;
    let admin = service.admin();
    let events = vec![event("a").key(7), event("b").key(7)];
    service.commit(events).await.unwrap();
    eventually(TIMEOUT, "the first row fails", async || {
        handler.failures.load(Relaxed) > 0
    })
    .await;
    assert!(handler.handled().is_empty());

    // Neither an id nor a sink alone takes an outstanding delivery.
    for filter in [Filter::new().id("a"), Filter::new().sink(SINK)] {
        assert_eq!(admin.discard(filter).await.unwrap().deliveries, 0);
    }
    let discarded = admin.discard(Filter::new().id("a").sink(SINK)).await;
    assert_eq!(discarded.unwrap().deliveries, 1);
    wait_delivered(&admin, "b").await;
    assert_eq!(state(&admin, "a").await, DeliveryState::Skipped);
    service.shutdown().await;
}

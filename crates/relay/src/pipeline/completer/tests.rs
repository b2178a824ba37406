//! Completer tests against a real MongoDB server, with slow or blocked updates.

use bson::{Document, doc};
use futures::FutureExt;
use mongodb::Collection;
use test_support::{TIMEOUT, event, eventually, row, shared_mongo, unique, with};

use toa_outbox_core::{
    error::Error,
    model::{row::RowId, transition::RegisteredRoute},
    routing::{
        component::Component,
        label::Label,
        routes::fixtures::routes,
        selector::{Selector, build_routes},
    },
};
use toa_outbox_mongodb::{MongoDatabase, MongoStore, rows::update::RowUpdate};
use tokio::sync::oneshot;

use super::*;
use crate::{
    pipeline::{
        completion::{
            Chain, Written,
            tests::{awaited, completion, dead, failed},
        },
        in_flight::{Claimant, Source},
    },
    registry::{Registry, snapshot::REGISTRY_MAX_AGE},
};

async fn outbox_with(row: Document) -> (Collection<Document>, MongoStore) {
    let client = shared_mongo().await.client().await;
    let database = client.database(&unique("completer"));
    let rows = database.collection("pots_outbox");
    rows.insert_one(row).await.unwrap();
    (rows, MongoStore::new(&database, "pots_outbox"))
}

/// Makes the server reject every update of the row `id`, and of no other.
async fn reject(rows: &Collection<Document>, id: &str) {
    let command = doc! { "collMod": rows.name(), "validator": { "_id": { "$ne": id } } };
    let database = rows.client().database(&rows.namespace().db);
    database.run_command(command).await.unwrap();
}

async fn assert_published(rows: &Collection<Document>) {
    let published = rows.count_documents(doc! { "published": true });
    assert_eq!(published.await.unwrap(), 1);
}

async fn completer(
    wrap_store: impl FnOnce(MongoStore) -> MongoStore,
) -> (Completer, Arc<InFlight>) {
    let database = shared_mongo()
        .await
        .client()
        .await
        .database(&unique("completer"));
    let pots = Component::new("tea", "pots").labels([Label::created()]);
    let routes = build_routes(&pots, [("hook", &Selector::all())]).unwrap();
    let in_flight = InFlight::new(10 * BATCH_SIZE);

    let completer = Completer {
        store: Arc::new(wrap_store(MongoStore::new(&database, "pots_outbox"))),
        routes: Arc::new(routes),
        registry: RegistryCache::open(Registry::new(&MongoDatabase::shared(&database)))
            .await
            .unwrap(),
        in_flight: in_flight.clone(),
        linger: Duration::ZERO,
        sparse_linger: None,
        flush_rx: watch::channel(false).1,
        timer: Arc::default(),
        sinks: Vec::new(),
        operation: Default::default(),
        rejections: Default::default(),
    };
    (completer, in_flight)
}

/// Claims `rows` new rows and reports them as delivered.
fn deliver(
    rows: usize,
    in_flight: &Arc<InFlight>,
    sender: &mpsc::UnboundedSender<Vec<Completion>>,
) {
    let attempts = Attempts::first(RouteSet::single(0));
    for _ in 0..rows {
        let row = RowRef::any(RowId::new());
        let read = in_flight.begin_read();
        in_flight.lock().claim(
            &row,
            &attempts,
            Source::Pump(&read),
            Claimant::LaneOwner,
            |free| free,
        );
        let mut completion = Completion::new(row.clone(), attempts.clone());
        completion.record(0, Some(DeliveryUpdate::Delivered));
        sender.send(vec![completion]).unwrap();
    }
}

/// Otherwise a slow update would apply no backpressure, and completions would pile up.
#[tokio::test]
#[ignore = "needs MongoDB"]
async fn completions_during_update_count_as_unwritten() {
    let hang = |_: RowUpdate| std::future::pending::<RowUpdate>().boxed();
    let (completer, in_flight) = completer(|store| store.with_interceptor(Arc::new(hang))).await;
    let (sender, receiver) = mpsc::unbounded_channel();
    let task = tokio::spawn(completer.run(receiver, CancellationToken::new()));

    let rows = 5 * BATCH_SIZE;
    deliver(rows, &in_flight, &sender);
    let result = in_flight.wait_until(|counts| counts.unwritten == rows);
    let result = tokio::time::timeout(Duration::from_secs(10), result).await;

    assert!(result.is_ok(), "{:?}", in_flight.counts());
    task.abort();
}

#[tokio::test]
#[ignore = "needs MongoDB"]
async fn full_batches_are_written_concurrently() {
    // Unlike a barrier, this lets an update pass that is repeated for a stale snapshot.
    let started = watch::Sender::new(0);
    let meet = move |update: RowUpdate| {
        started.send_modify(|count| *count += 1);
        let mut started = started.subscribe();
        let overlap = async move { started.wait_for(|it| *it >= CONCURRENCY).await.is_ok() };
        overlap.map(|_| update).boxed()
    };
    let (completer, in_flight) = completer(|store| store.with_interceptor(Arc::new(meet))).await;

    let (sender, mut receiver) = mpsc::unbounded_channel();
    let rows = CONCURRENCY * BATCH_SIZE;
    let mut batch = Batch::default();
    deliver(rows, &in_flight, &sender);
    drop(sender);
    while let Some(completion) = receiver.recv().await {
        completer.enqueue(&mut batch, completion);
    }

    let completions = batch.take_due(Duration::ZERO, Duration::ZERO).unwrap();
    let write = tokio::time::timeout(Duration::from_secs(60), completer.write(completions));
    write.await.expect("the updates should overlap");
    assert_eq!(in_flight.counts(), Default::default());
}

#[tokio::test]
#[ignore = "needs MongoDB"]
async fn completions_are_written_after_workers_stop() {
    let (mut completer, in_flight) = completer(|store| store).await;
    completer.linger = Duration::from_secs(3600);
    let (sender, receiver) = mpsc::unbounded_channel();
    deliver(3, &in_flight, &sender);
    drop(sender);

    let drained = CancellationToken::new();
    drained.cancel();
    let result =
        tokio::time::timeout(Duration::from_secs(10), completer.run(receiver, drained)).await;

    assert!(result.is_ok(), "{:?}", in_flight.counts());
    assert_eq!(in_flight.counts().unwritten, 0);
}

/// A change stream makes a row due, and the pump delivers it before that update is acknowledged.
#[tokio::test]
#[ignore = "needs MongoDB"]
async fn stream_update_keeps_pump_claim() {
    let (started, mut updates) = mpsc::unbounded_channel();
    let gated = move |update: RowUpdate| {
        let (proceed, gate) = oneshot::channel::<()>();
        started.send(proceed).unwrap();
        gate.map(|_| update).boxed()
    };
    let (completer, in_flight) = completer(|store| store.with_interceptor(Arc::new(gated))).await;
    let (sender, receiver) = mpsc::unbounded_channel();
    let task = tokio::spawn(completer.run(receiver, CancellationToken::new()));
    let row = RowRef::any(RowId::new());
    let attempts = Attempts::first(RouteSet::single(0));
    let claim = || {
        let read = in_flight.begin_read();
        in_flight.lock().claim(
            &row,
            &attempts,
            Source::Pump(&read),
            Claimant::LaneOwner,
            |free| free,
        )
    };

    let (ack, mut acked) = Ack::new(1);
    let mut postponed = Completion::new(row.clone(), attempts.clone());
    let update = DeliveryUpdate::Postponed {
        attempt: Default::default(),
        delay: Duration::ZERO,
        error: "missed by the stream".into(),
        is_sent: false,
    };
    postponed.record(0, Some(update));
    postponed.ack = Some(ack);
    sender.send(vec![postponed]).unwrap();
    let first_update = updates.recv().await.unwrap();

    assert_eq!(claim(), attempts.routes);
    let mut delivered = Completion::new(row.clone(), attempts.clone());
    delivered.record(0, Some(DeliveryUpdate::Delivered));
    sender.send(vec![delivered]).unwrap();
    in_flight.wait_until(|counts| counts.unwritten == 1).await;

    // The stream's update is retried if its registry snapshot expires, so release every attempt.
    drop(first_update);
    loop {
        tokio::select! {
            biased;
            acked = &mut acked => break assert_eq!(acked, Ok(Written::Outstanding)),
            update = updates.recv() => drop(update),
        }
    }
    assert!(claim().is_empty(), "the pump can send the row again");
    task.abort();
}

#[test]
fn completions_of_one_id_are_written_in_sequence() {
    let completions = ["a", "b", "a", "c", "a", "b"]
        .map(|id| Completion::new(RowRef::any(RowId::Text(id.into())), Attempts::default()));
    let ids = |round: &Vec<&Completion>| round.iter().map(|it| it.row.to_string()).collect();
    let rounds: Vec<String> = rounds(&completions).iter().map(ids).collect();
    assert_eq!(rounds, ["abc", "ab", "a"]);
}

#[test]
fn run_is_never_written_ahead_of_its_start() {
    let new = |id: usize, ack: Option<&Ack>| {
        let mut completion = completion(&id.to_string(), &[]);
        completion.ack = ack.cloned();
        completion
    };
    let (run, _) = Ack::new(BATCH_SIZE + 1);
    // The row 0 has an earlier completion, which moves it to the second round.
    let rows = (0..=BATCH_SIZE).map(|id| new(id, Some(&run)));
    let completions = Vec::from_iter([new(0, None)].into_iter().chain(rows));

    let sizes = |round: &Vec<&Completion>| Vec::from_iter(chunks(round).map(<[_]>::len));
    let rounds: Vec<_> = rounds(&completions).iter().map(sizes).collect();
    assert_eq!(rounds, [[1], [BATCH_SIZE + 1]]);
}

#[tokio::test]
#[ignore = "needs MongoDB"]
async fn cheap_update_finishes_only_the_start_of_a_run() {
    let (completer, _) = completer(|store| store).await;
    let (run, _) = Ack::new(3);
    let snapshot = completer.registry.snapshot();
    let registry = snapshot.registered_routes(completer.store.outbox(), &completer.routes);
    let routes: Vec<_> = (0..completer.routes.list.len())
        .map(|route| (route, DeliveryUpdate::Delivered))
        .collect();
    let rows = ["a", "b", "c"].map(|id| {
        let mut completion = completion(id, &routes);
        completion.ack = Some(run.clone());
        completion.outcome.is_routed = id == "b";
        completion
    });

    let (finished, others) = completer.group(&rows.each_ref(), RouteSet::all(), &registry);
    assert_eq!([finished[0].rows.len(), others[0].rows.len()], [1, 2]);
}

/// Marks the first route of row `x` as delivered.
async fn complete(completer: &Completer) {
    let row = RowRef::any(RowId::Text("x".into()));
    let mut completion = Completion::new(row.clone(), Attempts::first(RouteSet::single(0)));
    completion.record(0, Some(DeliveryUpdate::Delivered));

    let batch = [&completion];
    let result = completer.complete(&batch);
    let result = tokio::time::timeout(Duration::from_secs(10), result).await;
    assert!(result.is_ok(), "update was retried indefinitely");
}

#[tokio::test]
#[ignore = "needs MongoDB"]
async fn slow_update_is_not_repeated() {
    let mut row = row(doc! { "material": "clay" });
    let deliveries = ["hook", "other"].map(|sink| doc! { "sink": sink, "label": "created" });
    row.extend(doc! { "_id": "x", "deliveries": deliveries.to_vec() });
    let (rows, store) = outbox_with(row).await;

    // Make the update outlast the registry snapshot's maximum age.
    let slow_down = |mut update: RowUpdate| {
        let sleep = "function() { sleep(500); return true; }";
        update.filter.insert("$where", sleep);
        std::future::ready(update).boxed()
    };
    let (completer, _) = completer(|_| store.with_interceptor(Arc::new(slow_down))).await;

    complete(&completer).await;
    let filter = doc! { "deliveries.sink": { "$eq": "other", "$ne": "hook" } };
    assert_eq!(rows.count_documents(filter).await.unwrap(), 1);
}

/// Otherwise the row would block every other row in its batch.
#[tokio::test]
#[ignore = "needs MongoDB"]
async fn row_with_malformed_dead_field_completes() {
    let mut row = row(doc! { "material": "clay" });
    row.extend(doc! { "_id": "x", "dead": false });
    let (rows, store) = outbox_with(row).await;
    let (completer, _) = completer(|_| store).await;

    complete(&completer).await;
    let filter = doc! { "published": true, "dead": { "$exists": false } };
    assert_eq!(rows.count_documents(filter).await.unwrap(), 1);
}

/// The instance serves `hook/*:b*` and `hook/*:p*`, and the registry has one more route.
#[tokio::test]
#[ignore = "needs MongoDB"]
async fn foreign_route_is_finished_only_if_it_needs_no_message_of_its_own() {
    use DeliveryUpdate::{Delivered, Unselected};

    let (mut completer, _) = completer(|store| store).await;
    completer.routes = Arc::new(routes(&[("hook", &["b*", "p*"])]));
    let boiled = &Some(EventKey::Named("boiled".into()));
    let change = &Some(EventKey::Change);
    for (event, own, foreign, is_finished, update) in [
        (boiled, Delivered, "log/*", false, None),
        (boiled, Delivered, "log/*:p*", true, Some(Unselected)),
        (boiled, Delivered, "log/created", true, Some(Unselected)),
        (boiled, Delivered, "hook/*", true, Some(Delivered)),
        (boiled, dead(), "hook/*", false, Some(dead())),
        (boiled, dead(), "log/*", false, None),
        (boiled, failed(), "log/*:p*", false, Some(Unselected)),
        (change, Delivered, "log/*", true, None),
        (change, Delivered, "log/created", false, None),
        (&None, Delivered, "log/*:p*", false, None),
    ] {
        let case = format!("{event:?}, {own:?}, {foreign}");
        // A route that does not match the event is reported as delivered.
        let mut completion = completion("a", &[(0, own), (1, Delivered)]);
        completion.outcome.event.clone_from(event);
        let route = RouteId::parse(foreign).unwrap();
        let mut registry = RegisteredRoutes::default();
        registry.routes.push(RegisteredRoute {
            route: route.clone(),
            has_cursor: false,
            is_remote: false,
        });

        let (finished, others) = completer.group(&[&completion], RouteSet::all(), &registry);

        assert_eq!(finished.len(), usize::from(is_finished), "{case}");
        let mut updates = finished.into_iter().chain(others).flat_map(|it| it.updates);
        assert_eq!(
            updates.find(|it| it.0 == route).map(|it| it.1),
            update,
            "{case}"
        );
    }
}

#[tokio::test]
#[ignore = "needs MongoDB"]
async fn rejected_row_blocks_no_other_and_completes_once_it_is_allowed() {
    let named = |id: &str| with(event("boiled", 1), doc! { "_id": id });
    let (rows, store) = outbox_with(named("a")).await;
    rows.insert_many(["b", "c", "d"].map(named)).await.unwrap();
    reject(&rows, "b").await;
    let (completer, _) = completer(|_| store).await;
    let invalid = completer.rejections.invalid.clone();
    let oversized = completer.rejections.oversized.clone();

    let (sender, receiver) = mpsc::unbounded_channel();
    let [a, mut b, c, d] = ["a", "b", "c", "d"].map(|id| {
        let (ack, acked) = Ack::new(1);
        let mut completion = completion(id, &[(1, DeliveryUpdate::Delivered)]);
        completion.ack = Some(ack);
        sender.send(vec![completion]).unwrap();
        acked
    });
    let task = tokio::spawn(completer.run(receiver, CancellationToken::new()));

    for acked in [a, c, d] {
        let written = tokio::time::timeout(TIMEOUT, acked).await.unwrap();
        assert_eq!(written, Ok(Written::Finished));
    }
    let outstanding = async || rows.distinct("_id", doc! { "published": false }).await;
    assert_eq!(outstanding().await.unwrap(), ["b".into()]);
    assert!(b.try_recv().is_err() && invalid.is_failing() && !oversized.is_failing());

    reject(&rows, "none").await;
    eventually(TIMEOUT, "the error is cleared", async || {
        !invalid.is_failing()
    })
    .await;
    assert_eq!(b.try_recv(), Ok(Written::Finished));
    assert_eq!(outstanding().await.unwrap(), []);
    task.abort();
}

#[tokio::test]
#[ignore = "needs MongoDB"]
async fn rows_behind_a_rejected_row_of_their_key_stay_outstanding() {
    let named = |id: &str| with(event("boiled", 1), doc! { "_id": id });
    let (rows, store) = outbox_with(named("a")).await;
    rows.insert_many(["b", "c", "d"].map(named)).await.unwrap();
    reject(&rows, "b").await;
    let (completer, _) = completer(|_| store).await;

    // "c" shares the write of the rejected row, and "d" comes later.
    let chain = Chain::default();
    for ids in [&["a", "b", "c"][..], &["d"]] {
        let completions = ids.iter().map(|id| {
            let (mut ack, _) = Ack::new(1);
            ack.follow(chain.clone());
            let mut completion = completion(id, &[(1, DeliveryUpdate::Delivered)]);
            completion.ack = Some(ack);
            completion
        });
        completer.write(completions.collect()).await;
    }

    let outstanding = rows.distinct("_id", doc! { "published": false }).await;
    assert_eq!(outstanding.unwrap(), ["b", "c", "d"].map(bson::Bson::from));
}

#[tokio::test]
#[ignore = "needs MongoDB"]
async fn update_from_a_stale_snapshot_is_repeated() {
    let (rows, store) = outbox_with(with(row(doc! {}), doc! { "_id": "x" })).await;
    let (completer, _) = completer(|_| store).await;
    completer.registry.inject_stale(Arc::default());
    complete(&completer).await;
    assert_published(&rows).await;
}

#[tokio::test]
#[ignore = "needs MongoDB"]
async fn new_row_is_published_by_one_update_and_a_routed_row_by_two() {
    for is_routed in [false, true] {
        let (rows, store) = outbox_with(with(row(doc! {}), doc! { "_id": "x" })).await;
        let (started, updates) = mpsc::unbounded_channel();
        let count = move |update: RowUpdate| {
            started.send(()).unwrap();
            std::future::ready(update).boxed()
        };
        let (completer, _) = completer(|_| store.clone().with_interceptor(Arc::new(count))).await;
        let mut snapshot = (*completer.registry.snapshot()).clone();
        // Keep the snapshot fresh even if the test runs slowly.
        snapshot.read_at += 60_000;

        if is_routed {
            let registry = snapshot.registered_routes(rows.name(), &completer.routes);
            let store: StoreRef = Arc::new(store);
            let row = completion("x", &[]).row;
            route_rows(&store, &[row], &registry).await.unwrap();
        }

        completer.registry.inject_stale(Arc::new(snapshot));
        let mut delivered = completion("x", &[(0, DeliveryUpdate::Delivered)]);
        delivered.outcome.event = Some(EventKey::Change);

        completer.complete(&[&delivered]).await;

        assert_published(&rows).await;
        assert_eq!(updates.len(), 1 + usize::from(is_routed));
    }
}

#[tokio::test]
#[ignore = "needs MongoDB"]
async fn error_that_no_row_causes_is_reported_and_retried() {
    let (rows, store) = outbox_with(with(row(doc! {}), doc! { "_id": "x" })).await;
    let first = std::sync::Once::new();
    let fail_once = move |mut update: RowUpdate| {
        first.call_once(|| update.filter = doc! { "$unknown": 1 });
        std::future::ready(update).boxed()
    };
    let (completer, _) = completer(|_| store.with_interceptor(Arc::new(fail_once))).await;

    complete(&completer).await;
    assert_published(&rows).await;
    assert!(completer.operation.is_failing() && !completer.rejections.invalid.is_failing());
}

/// An overloaded server ends a large update at its timeout, or finds its snapshot expired.
#[tokio::test]
#[ignore = "needs MongoDB"]
async fn update_that_is_too_slow_for_the_server_is_written_in_parts() {
    const MAX_ROWS: usize = 3;

    for has_expired in [false, true] {
        let ids: Vec<_> = (0..10).map(|number| format!("row-{number}")).collect();
        let new_row = |id: &String| with(row(doc! {}), doc! { "_id": id });
        let (rows, store) = outbox_with(new_row(&ids[0])).await;
        rows.insert_many(ids[1..].iter().map(new_row))
            .await
            .unwrap();

        let overload = move |mut update: RowUpdate| {
            let selected = update.filter.get_document("_id").unwrap();
            let is_large = selected.get_array("$in").unwrap().len() > MAX_ROWS;
            let respond = async move {
                if is_large && has_expired {
                    tokio::time::sleep(REGISTRY_MAX_AGE).await;
                } else if is_large {
                    update.filter = doc! { "$unknown": 1 };
                }
                update
            };
            respond.boxed()
        };
        let (completer, _) = completer(|_| store.with_interceptor(Arc::new(overload))).await;

        let delivered: Vec<_> = ids
            .iter()
            .map(|id| completion(id, &[(0, DeliveryUpdate::Delivered)]))
            .collect();
        let batch: Vec<_> = delivered.iter().collect();
        let write = tokio::time::timeout(TIMEOUT, completer.complete(&batch));
        assert_eq!(write.await.expect("the rows should be written"), []);

        let published = rows.count_documents(doc! { "published": true });
        assert_eq!(published.await.unwrap(), 10);
    }
}

#[tokio::test]
#[ignore = "needs MongoDB"]
async fn retry_reports_only_the_rejections_that_remain() {
    let (rows, store) = outbox_with(with(row(doc! {}), doc! { "_id": "x" })).await;
    reject(&rows, "x").await;
    let (completer, _) = completer(|_| store).await;
    let Rejections { invalid, oversized } = &completer.rejections;
    oversized.fail(&Error::unsupported("discarded", "no room"), "");
    let results = [("discarded", true), ("x", false)].map(|(id, is_oversized)| Rejected {
        completion: awaited(completion(id, &[(0, DeliveryUpdate::Delivered)])),
        is_oversized,
    });
    let mut queue = RejectedQueue::default();
    queue.extend(results.into());

    completer.retry(&mut queue).await;

    assert!(queue.retry_at().is_some() && invalid.is_failing() && !oversized.is_failing());
}

#[tokio::test]
#[ignore = "needs MongoDB"]
async fn unattempted_route_wakes_the_pump_before_and_after_the_update() {
    let (completer, in_flight) = completer(|store| store).await;
    let mut partial = completion("x", &[(0, DeliveryUpdate::Delivered)]);
    partial.attempts.routes.insert(1);
    in_flight.lock().claim(
        &partial.row,
        &partial.attempts,
        Source::Commit,
        Claimant::LaneOwner,
        |free| free,
    );
    let mut batch = Batch::default();
    let mut wakeups = completer.timer.subscribe().wakeups;

    completer.enqueue(&mut batch, [partial]);
    assert!(wakeups.borrow_and_update().has_changed());
    completer.write(batch.ready).await;
    assert!(wakeups.borrow_and_update().has_changed());
}

//! Completer tests against a real MongoDB server, with slow or blocked updates.

use bson::{Document, doc};
use futures::FutureExt;
use mongodb::Collection;
use test_support::{row, shared_mongo, unique};

use super::*;
use crate::{
    RowId,
    registry::Registry,
    relay::{
        pipeline::{completion::Written, in_flight::Source},
        upkeep::cleanup::expire_route,
    },
    routing::{
        component::Component,
        label::Label,
        selector::{Selector, build_routes},
    },
    store::mongo::{MongoDatabase, MongoStore, rows::update::RowUpdate},
};

async fn outbox_with(row: Document) -> (Collection<Document>, MongoStore) {
    let client = shared_mongo().await.client().await;
    let database = client.database(&unique("completer"));
    let rows = database.collection("pots_outbox");
    rows.insert_one(row).await.unwrap();
    (rows, MongoStore::new(&database, "pots_outbox"))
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
    let routes = build_routes(&pots, &[], [("hook", &Selector::all())]).unwrap();
    let in_flight = InFlight::new(10 * BATCH_SIZE);
    let completer = Completer {
        store: Arc::new(wrap_store(MongoStore::new(&database, "pots_outbox"))),
        routes: Arc::new(routes),
        registry: RegistryCache::open(Registry::new(&MongoDatabase::shared(&database)))
            .await
            .unwrap(),
        in_flight: in_flight.clone(),
        linger: Duration::ZERO,
        flush_rx: watch::channel(false).1,
        timer: Arc::default(),
        sinks: Vec::new(),
        operation: Default::default(),
        rejections: Default::default(),
    };
    (completer, in_flight)
}

/// Claims `rows` new rows and reports them as delivered.
fn deliver(rows: usize, in_flight: &Arc<InFlight>, sender: &mpsc::UnboundedSender<Completion>) {
    let attempts = Attempts::first(RouteSet::single(0));
    for _ in 0..rows {
        let (row, read) = (RowRef::any(RowId::new()), in_flight.begin_read());
        in_flight.claim(&row, &attempts, Source::Pump(&read), true, |free| free);
        let mut completion = Completion::new(&row, attempts.clone());
        completion.record(0, Some(DeliveryUpdate::Delivered));
        sender.send(completion).unwrap();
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
    let barrier = Arc::new(tokio::sync::Barrier::new(CONCURRENCY));
    let meet = move |update: RowUpdate| {
        let barrier = barrier.clone();
        async move { barrier.wait().map(|_| update).await }.boxed()
    };
    let (completer, in_flight) = completer(|store| store.with_interceptor(Arc::new(meet))).await;
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let (rows, mut batch) = (CONCURRENCY * BATCH_SIZE, Batch::default());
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
    let (completer, in_flight) = completer(|store| store).await;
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
    let (row, attempts) = (
        RowRef::any(RowId::new()),
        Attempts::first(RouteSet::single(0)),
    );
    let claim = || {
        let read = in_flight.begin_read();
        in_flight.claim(&row, &attempts, Source::Pump(&read), true, |free| free)
    };

    let (ack, mut acked) = oneshot::channel();
    let mut postponed = Completion::new(&row, attempts.clone());
    let update = DeliveryUpdate::Postponed {
        attempt: Default::default(),
        delay: Duration::ZERO,
        error: "missed by the stream".into(),
    };
    postponed.record(0, Some(update));
    postponed.ack = Some(ack);
    sender.send(postponed).unwrap();
    let first_update = updates.recv().await.unwrap();

    assert_eq!(claim(), attempts.routes);
    let mut delivered = Completion::new(&row, attempts.clone());
    delivered.record(0, Some(DeliveryUpdate::Delivered));
    sender.send(delivered).unwrap();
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

/// A busy outbox always has new rows, which are outstanding for every registered route.
#[tokio::test]
#[ignore = "needs MongoDB"]
async fn orphaned_route_expires_under_constant_writes() {
    let (rows, store) = outbox_with(row(doc! { "material": "clay" })).await;
    let (completer, _) = completer(|_| store).await;
    let mut snapshot = (*completer.registry.snapshot()).clone();
    // Keep the snapshot fresh even if the test runs slowly.
    snapshot.read_at += 60_000;
    let route = &completer.routes.list[0].id;
    let database = rows.client().database(&rows.namespace().db);
    let registry = Registry::new(&MongoDatabase::shared(&database));
    let has_more = expire_route(
        &completer.store,
        &completer.routes,
        route,
        &snapshot,
        &registry,
    )
    .await;
    assert!(!has_more.unwrap());
    let filter = doc! { "dead.sink": &*route.sink, "dead.label": &*route.label };
    assert_eq!(rows.count_documents(filter).await.unwrap(), 1);
}

#[test]
fn completions_of_one_id_are_written_in_sequence() {
    let completions = ["a", "b", "a", "c", "a", "b"]
        .map(|id| Completion::new(&RowRef::any(RowId::Text(id.into())), Attempts::default()));
    let ids = |round: &Vec<&Completion>| round.iter().map(|it| it.row.to_string()).collect();
    let rounds: Vec<String> = rounds(&completions).iter().map(ids).collect();
    assert_eq!(rounds, ["abc", "ab", "a"]);
}

/// Marks the first route of row `x` as delivered.
async fn complete(completer: &Completer) {
    let row = RowRef::any(RowId::Text("x".into()));
    let mut completion = Completion::new(&row, Attempts::first(RouteSet::single(0)));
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

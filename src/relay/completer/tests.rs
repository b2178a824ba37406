//! What the settler does while MongoDB takes its time.

use bson::{Document, doc};
use futures::FutureExt;
use mongodb::Collection;

use super::*;
use crate::{
    relay::in_flight::BroughtBy,
    routing::{component::Component, label::Label},
    store::state::Transition,
    support::{row, shared_mongo, unique},
};

/// A collection with this row, and its store.
async fn written(row: Document) -> (Collection<Document>, Store) {
    let client = shared_mongo().await.client().await;
    let database = client.database(&unique("settler"));
    let rows = database.collection("pots_outbox");
    rows.insert_one(row).await.unwrap();
    (rows, Store::new(&database, "pots_outbox"))
}

/// One for a collection without rows, and the rows that are in flight.
async fn settler(store: impl FnOnce(Store) -> Store) -> (Settler, Arc<InFlight>) {
    let database = shared_mongo()
        .await
        .client()
        .await
        .database(&unique("settler"));
    let pots = Component::new("tea", "pots").labels([Label::created()]);
    let mut routes = pots.routes(Some(&[])).unwrap();
    let to_hook = pots.routes_to(&"hook".into(), &["*".into()]);
    routes.all.extend(to_hook);
    let in_flight = InFlight::new(10 * MOST);
    let settler = Settler {
        store: store(Store::new(&database, "pots_outbox")),
        routes: Arc::new(routes),
        registry: RegistryCache::open(Registry::new(&database)).await.unwrap(),
        in_flight: in_flight.clone(),
        linger: Duration::ZERO,
        is_hurried: watch::channel(false).1,
        timer: Arc::default(),
        sinks: Vec::new(),
        errors: Default::default(),
    };
    (settler, in_flight)
}

/// So many rows are taken, and accepted by their sink.
fn accept(rows: usize, in_flight: &Arc<InFlight>, answers: &mpsc::UnboundedSender<Answered>) {
    let wanted = Attempts::first(RouteSet::of(0));
    for _ in 0..rows {
        let (row, read) = (RowId::new(), in_flight.read());
        in_flight.take(&row, &wanted, BroughtBy::Read(&read), true, |free| free);
        let mut answered = Answered::new(&row, wanted.clone());
        answered.add(0, Some(Fate::Done));
        answers.send(answered).unwrap();
    }
}

/// Else sources would go on for as long as an update takes, and all that was answered would pile up.
#[tokio::test]
async fn what_is_answered_during_an_update_counts_as_unwritten() {
    let never = |_: Transition| std::future::pending::<Transition>().boxed();
    let (settler, in_flight) = settler(|store| store.carried_by(Arc::new(never))).await;
    let (answers, inbox) = mpsc::unbounded_channel();
    let settling = tokio::spawn(settler.run(inbox, CancellationToken::new()));
    let rows = 5 * MOST;
    accept(rows, &in_flight, &answers);
    let counted = in_flight.until(|counts| counts.unwritten == rows);
    let counted = tokio::time::timeout(Duration::from_secs(10), counted).await;
    assert!(counted.is_ok(), "{:?}", in_flight.counts());
    settling.abort();
}

#[tokio::test]
async fn what_the_last_worker_answered_is_written_after_it_has_gone() {
    let (settler, in_flight) = settler(|store| store).await;
    let (answers, inbox) = mpsc::unbounded_channel();
    accept(3, &in_flight, &answers);
    drop(answers);
    let over = CancellationToken::new();
    over.cancel();
    let written = tokio::time::timeout(Duration::from_secs(10), settler.run(inbox, over)).await;
    assert!(written.is_ok(), "{:?}", in_flight.counts());
    assert_eq!(in_flight.counts().unwritten, 0);
}

/// A change stream makes a row due, and the pump delivers it before that update is acknowledged.
#[tokio::test]
async fn stream_update_keeps_pump_claim() {
    let (started, mut updates) = mpsc::unbounded_channel();
    let gated = move |update: Transition| {
        let (proceed, gate) = oneshot::channel::<()>();
        started.send(proceed).unwrap();
        gate.map(|_| update).boxed()
    };
    let (settler, in_flight) = settler(|store| store.carried_by(Arc::new(gated))).await;
    let (answers, inbox) = mpsc::unbounded_channel();
    let settling = tokio::spawn(settler.run(inbox, CancellationToken::new()));
    let (row, wanted) = (RowId::new(), Attempts::first(RouteSet::of(0)));
    let claim = || {
        let read = in_flight.read();
        in_flight.take(&row, &wanted, BroughtBy::Read(&read), true, |free| free)
    };

    let (ack, mut acked) = oneshot::channel();
    let mut made_due = Answered::new(&row, wanted.clone());
    let fate = Fate::Postponed {
        attempt: Default::default(),
        after: Duration::ZERO,
        error: "missed by the stream".into(),
    };
    made_due.add(0, Some(fate));
    made_due.waits = Some(ack);
    answers.send(made_due).unwrap();
    let first_update = updates.recv().await.unwrap();

    assert_eq!(claim(), wanted.routes);
    let mut delivered = Answered::new(&row, wanted.clone());
    delivered.add(0, Some(Fate::Done));
    answers.send(delivered).unwrap();
    in_flight.until(|counts| counts.unwritten == 1).await;

    // The stream's update is retried if its registry snapshot expires, so release every attempt.
    drop(first_update);
    loop {
        tokio::select! {
            biased;
            acked = &mut acked => break acked.unwrap(),
            update = updates.recv() => drop(update),
        }
    }
    assert!(claim().is_empty(), "the pump can send the row again");
    settling.abort();
}

/// A busy collection always has rows that were just written, and owe every route that is registered.
#[tokio::test]
async fn a_route_that_nobody_serves_ends_while_rows_are_written() {
    let (rows, store) = written(row(doc! { "material": "clay" })).await;
    let (settler, _) = settler(|_| store).await;
    let known = settler.registry.known();
    let mut known = known.registrations("pots_outbox", &settler.routes);
    // So that the server does not refuse the update where this test is slow.
    known.read += 60_000;
    let route = &settler.routes.all[0].id;
    let registry = Registry::new(&rows.client().database(&rows.namespace().db));
    let are_more = abandon(&settler.store, &settler.routes, route, &known, &registry).await;
    assert!(!are_more.unwrap());
    let dead = doc! { "dead.sink": &*route.sink, "dead.label": &*route.label };
    assert_eq!(rows.count_documents(dead).await.unwrap(), 1);
}

/// Writes down that the row `x` is done by the first route.
async fn settle(settler: &Settler) {
    let outcome = Outcome {
        done: RouteSet::of(0),
        ..Outcome::default()
    };
    let row = [RowId::Text("x".into())];
    let settled = settler.settle(&row, &outcome);
    let settled = tokio::time::timeout(Duration::from_secs(10), settled).await;
    assert!(settled.is_ok(), "the update is repeated for ever");
}

#[tokio::test]
async fn an_update_that_applied_is_not_repeated_because_it_took_long() {
    let mut row = row(doc! { "material": "clay" });
    let owed = ["hook", "other"].map(|sink| doc! { "sink": sink, "label": "created" });
    row.extend(doc! { "_id": "x", "owed": owed.to_vec() });
    let (rows, store) = written(row).await;
    // Longer than what was read of the registry may be acted upon.
    let slowly = |mut update: Transition| {
        let sleep = "function() { sleep(500); return true; }";
        update.filter_mut().insert("$where", sleep);
        std::future::ready(update).boxed()
    };
    let (settler, _) = settler(|_| store.carried_by(Arc::new(slowly))).await;
    settle(&settler).await;
    let left = doc! { "owed.sink": { "$eq": "other", "$ne": "hook" } };
    assert_eq!(rows.count_documents(left).await.unwrap(), 1);
}

/// Else it would keep all rows that are written with it from being settled.
#[tokio::test]
async fn a_row_with_nonsense_for_dead_letters_is_settled() {
    let mut row = row(doc! { "material": "clay" });
    row.extend(doc! { "_id": "x", "dead": false });
    let (rows, store) = written(row).await;
    let (settler, _) = settler(|_| store).await;
    settle(&settler).await;
    let done = doc! { "published": true, "dead": { "$exists": false } };
    assert_eq!(rows.count_documents(done).await.unwrap(), 1);
}

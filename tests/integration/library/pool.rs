//! The relay leaves the application's connection pool to the application.

use std::{
    collections::HashSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bson::doc;
use futures::future::join_all;
use mongodb::{
    Client,
    event::{EventHandler, cmap::CmapEvent, command::CommandEvent},
    options::ClientOptions,
};
use test_support::{eventually, shared_mongo, state, unique};
use toa_outbox::{
    BatchError, Component, Event, Message, Outbox, Outcome, Settings, Sink, SinkOptions,
};

use crate::library::fixture::TIMEOUT;

/// The default size of the driver's pool.
const OUTBOXES: usize = 10;

#[derive(Clone, Default)]
struct Counter(Arc<AtomicUsize>);

impl Sink for Counter {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        self.0.fetch_add(batch.len(), Relaxed);
        Ok(vec![Outcome::Delivered; batch.len()])
    }
}

/// Each outbox has three change streams: for key order, commit order and a subscription.
#[tokio::test(flavor = "multi_thread")]
async fn idle_change_streams_hold_no_connections() {
    let in_use = Arc::new(AtomicUsize::new(0));
    let cursors = Arc::new(Mutex::new(HashSet::new()));
    let uri = shared_mongo().await.uri();
    let mut options = ClientOptions::parse(uri).await.unwrap();
    let (count, seen) = (in_use.clone(), cursors.clone());
    options.cmap_event_handler = Some(EventHandler::callback(move |event| {
        match event {
            CmapEvent::ConnectionCheckedOut(_) => count.fetch_add(1, Relaxed),
            CmapEvent::ConnectionCheckedIn(_) => count.fetch_sub(1, Relaxed),
            _ => 0,
        };
    }));
    options.command_event_handler = Some(EventHandler::callback(move |event| {
        if let CommandEvent::Started(started) = event {
            let cursor = started.command.get_i64("getMore").ok();
            seen.lock().unwrap().extend(cursor);
        }
    }));
    let database = Client::with_options(options)
        .unwrap()
        .database(&unique("tea"));
    state::create_groups(&database, ["keyed", "commit"]).await;
    let (sink, mut outboxes, mut subscriptions) = (Counter::default(), Vec::new(), Vec::new());
    for number in 0..OUTBOXES {
        let component = Component::new("tea", format!("pots{number}")).ordered(true);
        let outbox = Outbox::builder(&database, component, Settings::default())
            .sink_with("keyed", ["*"], sink.clone(), SinkOptions::key_order())
            .sink_with("commit", ["*"], sink.clone(), SinkOptions::commit_order());
        let outbox = outbox.open().await.unwrap();
        subscriptions.push(outbox.subscribe("*").await.unwrap());
        outboxes.push(outbox);
    }
    eventually(TIMEOUT, "every stream is open", async || {
        cursors.lock().unwrap().len() >= 3 * OUTBOXES
    })
    .await;

    eventually(TIMEOUT, "the pool is nearly idle", async || {
        let mut samples = Vec::new();
        for _ in 0..100 {
            // Spreads the samples over a second.
            tokio::time::sleep(Duration::from_millis(10)).await;
            samples.push(in_use.load(Relaxed));
        }
        samples.sort_unstable();
        let is_idle = samples[samples.len() / 2] <= 2;
        is_idle.then_some(()).ok_or(format!("in use: {samples:?}"))
    })
    .await;

    for outbox in &outboxes {
        let event = || Event::named("boiled", doc! {}).key(7);
        let write = outbox.transaction(async move |tx| tx.emit(event()).await);
        write.await.unwrap();
    }
    eventually(TIMEOUT, "both sinks get every event", async || {
        sink.0.load(Relaxed) >= 2 * OUTBOXES
    })
    .await;
    join_all(outboxes.iter().map(Outbox::shutdown)).await;
}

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
use sqlx::postgres::PgPoolOptions;
use test_support::{Fixture, TIMEOUT, eventually, store_test};
use toa_outbox::{Component, Event, Outbox, Settings, SinkOptions, SqlOutbox};

use crate::common::Collector;

/// The default size of the driver's pool.
const OUTBOXES: usize = 10;

/// Each outbox has three change streams: for key order, commit order and a subscription.
#[store_test(mongodb, workers = 2)]
async fn idle_change_streams_hold_no_connections() {
    let in_use = Arc::new(Mutex::new(HashSet::new()));
    let cursors = Arc::new(Mutex::new(HashSet::new()));
    let fixture = Fixture::empty().await;
    let mut options = ClientOptions::parse(&fixture.url).await.unwrap();
    let (connections, seen) = (in_use.clone(), cursors.clone());
    options.cmap_event_handler = Some(EventHandler::callback(move |event| {
        let mut connections = connections.lock().unwrap();
        match event {
            CmapEvent::ConnectionCheckedOut(it) => {
                connections.insert((it.address, it.connection_id))
            }
            CmapEvent::ConnectionCheckedIn(it) => {
                connections.remove(&(it.address, it.connection_id))
            }
            _ => false,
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
        .database(&fixture.name);
    let (sink, mut outboxes, mut subscriptions) = (Collector::default(), Vec::new(), Vec::new());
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
            samples.push(in_use.lock().unwrap().len());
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
        sink.messages().len() >= 2 * OUTBOXES
    })
    .await;
    join_all(outboxes.iter().map(Outbox::shutdown)).await;
}

#[store_test(postgres)]
async fn transactional_handlers_share_half_of_the_pool() {
    let fixture = Fixture::empty().await;
    let pool = PgPoolOptions::new().max_connections(4);
    let pool = pool.connect_lazy(&fixture.url).unwrap();
    let counts = Arc::new([0; 3].map(AtomicUsize::new));
    let mut builder = SqlOutbox::builder(&pool, Component::new("tea", "pots"), Settings::default());
    for name in ["billing", "search"] {
        let counts = counts.clone();
        builder = builder.consume_once(name, "*", move |_, _| {
            let counts = counts.clone();
            Box::pin(async move {
                let [running, peak, handled] = &*counts;
                peak.fetch_max(running.fetch_add(1, Relaxed) + 1, Relaxed);
                // Lets the calls overlap.
                tokio::time::sleep(Duration::from_millis(50)).await;
                running.fetch_sub(1, Relaxed);
                handled.fetch_add(1, Relaxed);
                Ok(())
            })
        });
    }
    let outbox = builder.open().await.unwrap();
    let mut tx = pool.begin().await.unwrap();
    for _ in 0..10 {
        let event = Event::named("boiled", doc! {});
        outbox.emit(&mut tx, event).await.unwrap();
    }
    tx.commit().await.unwrap();
    let [_, peak, handled] = &*counts;
    eventually(TIMEOUT, "both handlers get every event", async || {
        handled.load(Relaxed) >= 20
    })
    .await;
    assert!(peak.load(Relaxed) <= 2, "{peak:?}");
    outbox.shutdown().await;
}

#[store_test(postgres, every_store)]
async fn relays_of_one_pool_share_its_budget() {
    let fixture = Fixture::empty().await;
    let pool = sqlx::PgPool::connect_lazy(&fixture.url).unwrap();
    let handled = Arc::new(AtomicUsize::new(0));
    let open = async |number: u32| {
        let (component, handled) = (
            Component::new("tea", format!("pots{number}")),
            handled.clone(),
        );
        let mut settings = Settings::default();
        settings.max_connections = 2;
        let builder = SqlOutbox::builder(&pool, component, settings);
        let builder = builder.consume("counter", format!("tea.pots{number}.*"), move |_| {
            handled.fetch_add(1, Relaxed);
            async { Ok(()) }
        });
        let outbox = builder.open().await.unwrap();
        fixture
            .sibling(&format!("tea_pots{number}_outbox"))
            .write(1)
            .await;
        outbox
    };
    let mut outboxes = Vec::new();
    for number in 0..5 {
        outboxes.push(open(number).await);
    }
    // Only the relay's statements start like this.
    let sessions = "SELECT count(*) FROM pg_stat_activity \
                    WHERE datname = current_database() AND query LIKE 'SET TRANS%'";
    eventually(TIMEOUT, "all rows are handled", async || {
        assert!(fixture.sql().count(sessions).await <= 2);
        handled.load(Relaxed) >= 5
    })
    .await;
}

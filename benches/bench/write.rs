//! Write overhead: inserts an entity and its row in a transaction, through the library and
//! through the bare driver.

use std::time::{Duration, Instant};

use bson::{Document, oid::ObjectId};
use futures::future::try_join_all;
use mongodb::Collection;
use toa_outbox::{Builder, Component, Event, Label, Outbox, Settings};

use crate::{
    Scale,
    fixture::{BenchDb, Fixture, own_cpu_time, row, state},
    report::{Goal, Metric},
};

/// Number of concurrent writers.
const TASKS: usize = 8;

/// A poll interval longer than any run, so deferred rows are never published.
const NEVER: Duration = Duration::from_secs(3600);

/// Measures writes alone, with delivery deferred indefinitely.
pub async fn run(size: &Scale) -> Vec<Metric> {
    let settings = Settings {
        defer: true,
        interval: NEVER,
        ..Settings::default()
    };
    let fixture = Fixture::new().await;
    let db = fixture.create_db().await;
    // Create the baseline's outbox with the same indexes, and all collections ahead of the writes.
    db.prepare("manual").await;
    for entities in ["pots", "manual"] {
        let name = format!("{}_{entities}", db.namespace);
        db.database.create_collection(name).await.unwrap();
    }
    let outbox = open(&fixture, &db, settings).await;
    let seconds = size.seconds(4, 10);
    let (mut pairs, mut costs) = (Vec::new(), [[Duration::ZERO; 3]; 2]);
    let mut counts = [0.0; 2];
    for round in 0..=size.pairs() {
        let mut rates = [0.0; 2];
        for side in 0..2 {
            let ([mongo, broker], own_cpu) = (fixture.cpu_time(), own_cpu_time());
            let (count, elapsed) = match side {
                0 => run_writers(seconds, async || library_write(&outbox, state()).await).await,
                _ => run_writers(seconds, async || manual_write(&db).await).await,
            };
            rates[side] = count as f64 / elapsed.as_secs_f64();
            let ([mongo_after, broker_after], own_after) = (fixture.cpu_time(), own_cpu_time());
            let cpu = [
                mongo_after - mongo,
                broker_after - broker,
                own_after - own_cpu,
            ];
            (0..3).for_each(|index| costs[side][index] += cpu[index]);
            counts[side] += count as f64;
        }
        // Round 0 is a warm-up.
        if round > 0 {
            pairs.push((rates[0], rates[1]));
        }
    }
    let cost = |side: usize| {
        let micros = costs[side].map(|cpu| cpu.as_secs_f64() * 1e6 / counts[side]);
        format!(
            "MongoDB {:.0}, broker {:.0}, client {:.0}",
            micros[0], micros[1], micros[2]
        )
    };
    outbox.shutdown().await;
    let metric = Metric::from_pairs("write", "tx/s", &pairs)
        .goal(Goal::AtLeast(0.95))
        .note(format!("CPU µs per transaction: {}", cost(0)))
        .note(format!("baseline: {}", cost(1)));
    vec![metric]
}

/// Compares an ordered outbox with an unordered one. Every transaction writes a new key.
pub async fn ordered(size: &Scale) -> Vec<Metric> {
    let fixture = Fixture::new().await;
    let mut outboxes = Vec::new();
    for is_ordered in [true, false] {
        let db = fixture.create_db().await;
        let settings = Settings {
            amqp: vec![fixture.rabbit.uri()],
            defer: true,
            interval: NEVER,
            ..Settings::default()
        };
        let component = Component::new(&db.namespace, "pots").ordered(is_ordered);
        let outbox = Outbox::open(&db.database, component, settings);
        let outbox = outbox.await.unwrap();
        outbox.run_once().await.unwrap();
        outboxes.push(outbox);
    }
    let mut pairs = Vec::new();
    for _ in 0..=size.pairs() {
        let mut rates = Vec::new();
        for outbox in &outboxes {
            let write = async || {
                let mut pot = state();
                pot.insert("_id", ObjectId::new());
                library_write(outbox, pot).await
            };
            let (count, elapsed) = run_writers(size.seconds(4, 10), write).await;
            rates.push(count as f64 / elapsed.as_secs_f64());
        }
        pairs.push((rates[0], rates[1]));
    }
    for outbox in &outboxes {
        outbox.shutdown().await;
    }
    // The first round is a warm-up.
    vec![Metric::from_pairs("keyed-write", "tx/s", &pairs[1..])]
}

/// Compares writes while the broker is unreachable with writes while it is up.
pub async fn outage(size: &Scale) -> Vec<Metric> {
    let fixture = Fixture::new().await;
    let mut pairs = Vec::new();
    for _ in 0..=size.pairs() {
        let mut rates = Vec::new();
        // The first URI names a closed port.
        for uri in ["amqp://127.0.0.1:1".to_owned(), fixture.rabbit.uri()] {
            let db = fixture.create_db().await;
            let entities = format!("{}_pots", db.namespace);
            db.database.create_collection(entities).await.unwrap();
            let settings = Settings {
                amqp: vec![uri],
                ..Settings::default()
            };
            let component = Component::new(&db.namespace, "pots").labels([Label::created()]);
            let outbox = Outbox::open(&db.database, component, settings);
            let outbox = outbox.await.unwrap();
            let write = async || library_write(&outbox, state()).await;
            let (count, elapsed) = run_writers(size.seconds(4, 10), write).await;
            rates.push(count as f64 / elapsed.as_secs_f64());
            outbox.shutdown().await;
        }
        pairs.push((rates[0], rates[1]));
    }
    // The first round is a warm-up.
    vec![Metric::from_pairs("outage-write", "tx/s", &pairs[1..]).goal(Goal::AtLeast(0.5))]
}

/// Opens the `pots` outbox and waits until it owns all lanes.
pub async fn open(fixture: &Fixture, db: &BenchDb, settings: Settings) -> Outbox {
    open_with(fixture, db, settings, |builder| builder).await
}

/// Like [`open`], but `configure` can add sinks to the builder.
pub async fn open_with(
    fixture: &Fixture,
    db: &BenchDb,
    settings: Settings,
    configure: impl FnOnce(Builder) -> Builder,
) -> Outbox {
    let settings = Settings {
        amqp: vec![fixture.rabbit.uri()],
        ..settings
    };
    let component = Component::new(&db.namespace, "pots").labels([Label::created()]);
    let builder = Outbox::builder(&db.database, component, settings);
    let outbox = configure(builder).open().await.unwrap();
    outbox.run_once().await.unwrap();
    outbox
}

/// Runs `TASKS` writers for `seconds`, and returns the transaction count and the elapsed time.
async fn run_writers(
    seconds: u64,
    write: impl AsyncFn() -> mongodb::error::Result<()>,
) -> (usize, Duration) {
    let start = Instant::now();
    let deadline = start + Duration::from_secs(seconds);
    let tasks = (0..TASKS).map(|_| async {
        let mut count = 0;
        while Instant::now() < deadline {
            write().await?;
            count += 1;
        }
        Ok::<_, mongodb::error::Error>(count)
    });
    let counts: Vec<usize> = try_join_all(tasks).await.unwrap();
    (counts.iter().sum(), start.elapsed())
}

async fn library_write(outbox: &Outbox, pot: Document) -> mongodb::error::Result<()> {
    let future = outbox.transaction(async move |tx| {
        tx.entities().insert_one(&pot).session(tx.session()).await?;
        tx.emit(Event::created(&pot)).await
    });
    future.await.map_err(mongodb::error::Error::custom)
}

/// Performs the same two inserts as [`library_write`] with the bare driver.
pub async fn manual_write(db: &BenchDb) -> mongodb::error::Result<()> {
    let name = format!("{}_manual", db.namespace);
    let entities: Collection<Document> = db.database.collection(&name);
    let rows: Collection<Document> = db.database.collection(&format!("{name}_outbox"));
    let mut session = db.database.client().start_session().await?;
    session.start_transaction().await?;
    entities.insert_one(state()).session(&mut session).await?;
    rows.insert_one(row()).session(&mut session).await?;
    session.commit_transaction().await
}

//! The backlog limit refuses new writes and never evicts existing rows.

use std::sync::Arc;

use bson::{Document, doc};
use futures::future::join_all;
use test_support::{Mongo, eventually, servers, state};
use toa_outbox::{BacklogLimit, Error, Event, Outbox, RowId, Settings};
use tokio::sync::Semaphore;

use crate::library::fixture::{Fixture, TIMEOUT, build_rows};

/// Returns a fixture whose broker is unreachable, so every row stays in the backlog.
async fn stalled_fixture(limit: BacklogLimit) -> Fixture {
    let mut fixture = Fixture::shared().await;
    stall(&mut fixture, limit);
    fixture
}

fn stall(fixture: &mut Fixture, limit: BacklogLimit) {
    fixture.settings = Settings {
        // A closed port.
        amqp: vec!["amqp://127.0.0.1:1".into()],
        backlog_limit: Some(limit),
        ..fixture.settings.clone()
    };
}

async fn create(outbox: &Outbox, size: usize) -> toa_outbox::Result<Document> {
    let entity = doc! { "clay": "x".repeat(size) };
    outbox.create(entity, 1).await
}

/// Writes until the backlog limit refuses a write.
async fn fill(outbox: &Outbox, size: usize) {
    for _ in 0..5000 {
        if !is_accepted(create(outbox, size).await) {
            return;
        }
    }
    panic!("the backlog limit was never reached");
}

fn is_accepted(result: toa_outbox::Result<Document>) -> bool {
    match result {
        Ok(_) => true,
        Err(Error::BacklogFull { .. }) => false,
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test]
async fn concurrent_writers_overshoot_within_bound() {
    const LIMIT: u64 = 64;
    const INSTANCES: u64 = 4;
    const TASKS: u64 = 4;

    let fixture = stalled_fixture(BacklogLimit::Rows(LIMIT)).await;
    let instances = join_all((0..INSTANCES).map(|_| fixture.open())).await;
    let writers = instances
        .iter()
        .flat_map(|outbox| vec![outbox; TASKS as usize]);
    join_all(writers.map(|outbox| fill(outbox, 1))).await;
    eventually(TIMEOUT, "every instance refuses writes", async || {
        for outbox in &instances {
            if is_accepted(create(outbox, 1).await) {
                return false;
            }
        }
        fixture.count(doc! {}).await >= LIMIT
    })
    .await;
    let rows = fixture.count(doc! {}).await;
    // Each instance may fill the capacity it last saw, and a count misses uncommitted rows.
    let max_rows = INSTANCES * (LIMIT + TASKS);
    assert!(rows <= max_rows, "{rows}");
    let entities = instances[0].entities();
    assert_eq!(entities.count_documents(doc! {}).await.unwrap(), rows);
}

#[tokio::test]
async fn writes_resume_when_backlog_shrinks() {
    let fixture = stalled_fixture(BacklogLimit::Rows(20)).await;
    let outbox = fixture.open().await;
    fill(&outbox, 1).await;
    assert_eq!(fixture.count(doc! { "published": false }).await, 20);
    let ids = fixture.ids(doc! {}).await;
    let update = doc! { "$set": state::published_fields(bson::DateTime::now()) };
    fixture.rows().update_one(doc! {}, update).await.unwrap();
    eventually(TIMEOUT, "a write is accepted again", async || {
        is_accepted(create(&outbox, 1).await)
    })
    .await;
    assert!(!is_accepted(create(&outbox, 1).await));
    assert!(
        fixture.ids(doc! {}).await.is_superset(&ids),
        "existing rows must not be evicted"
    );
}

#[tokio::test]
async fn dead_letters_count_toward_limit() {
    let fixture = stalled_fixture(BacklogLimit::Rows(4)).await;
    let rows = fixture.rows();
    state::insert_dead(&rows, build_rows(2, |_, _| {}), "till/created").await;
    // A retrying row counts once, like any other outstanding row.
    let tomorrow = bson::DateTime::now().timestamp_millis() + 86_400_000;
    let tomorrow = bson::DateTime::from_millis(tomorrow);
    state::insert_retrying(&rows, build_rows(1, |_, _| {}), "till/created", tomorrow).await;
    let outbox = fixture.open().await;
    assert!(is_accepted(create(&outbox, 1).await));
    assert!(!is_accepted(create(&outbox, 1).await));
    state::discard(&rows, &state::dead(&rows).await[0]).await;
    eventually(TIMEOUT, "a write is accepted again", async || {
        is_accepted(create(&outbox, 1).await)
    })
    .await;
}

#[tokio::test]
async fn byte_limit_uses_average_row_size() {
    const LIMIT: u64 = 3 << 20;
    let fixture = stalled_fixture(BacklogLimit::Bytes(LIMIT)).await;
    let padding = |index: i64| "x".repeat(if index % 3 == 0 { 3000 } else { 300 });
    fixture
        .seed(2000, |row, index| {
            row.insert("event", doc! { "state": { "clay": padding(index) } });
        })
        .await;
    let outbox = fixture.open().await;
    fill(&outbox, 1000).await;
    let sum = doc! { "$group": { "_id": null, "bytes": { "$sum": { "$bsonSize": "$$ROOT" } } } };
    let mut sums = fixture.rows().aggregate([sum]).await.unwrap();
    assert!(sums.advance().await.unwrap());
    let bytes = sums.deserialize_current().unwrap();
    let bytes = u64::try_from(bytes.get_i32("bytes").unwrap()).unwrap();
    // The average is sampled. Allow 1/16 of the standard deviation of the row size (1273 bytes) for
    // each of about 2600 rows.
    assert!(bytes.abs_diff(LIMIT) < 2600 * 1273 / 16, "{bytes}");
}

#[tokio::test]
async fn full_outbox_accepts_only_duplicate_appends() {
    let fixture = stalled_fixture(BacklogLimit::Rows(1)).await;
    let outbox = fixture.open().await;
    let id = RowId::new();
    let append = async |id: &RowId| {
        let mut session = fixture.database.client().start_session().await.unwrap();
        session.start_transaction().await.unwrap();
        let event = Event::created(doc! { "_id": "secret" }).id(id.clone());
        let result = outbox.append(&mut session, event).await;
        // A refused append does not abort the transaction.
        session.commit_transaction().await.unwrap();
        result
    };
    append(&id).await.unwrap();
    assert!(append(&id).await.unwrap().is_some());
    let Err(error) = append(&RowId::new()).await else {
        panic!("the append should have been refused");
    };
    assert!(matches!(
        &error, Error::BacklogFull { limit } if limit == "1 rows"
    ));
    assert!(
        error.is_retryable() && !error.to_string().contains("secret"),
        "{error}"
    );
    assert_eq!(fixture.count(doc! {}).await, 1);
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn limit_fails_open_on_count_error() {
    let (_guard, set, mut fixture) = crate::library::write::fail_point_fixture().await;
    stall(&mut fixture, BacklogLimit::Rows(1));
    set.fail_command(doc! {
        "mode": "alwaysOn",
        "data": { "failCommands": ["aggregate"], "errorCode": 96 },
    })
    .await;
    let outbox = fixture.open().await;
    let mut results = Vec::new();
    for _ in 0..3 {
        results.push(create(&outbox, 1).await);
    }
    set.clear_fail_point().await;
    assert!(results.into_iter().all(is_accepted));
    let is_reported = || format!("{:?}", outbox.health()).contains("limit is not enforced");
    assert!(is_reported());
    eventually(TIMEOUT, "the limit is enforced again", async || {
        !is_accepted(create(&outbox, 1).await)
    })
    .await;
    assert!(!is_reported());
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn limit_is_ignored_on_standalone_server() {
    let mongo = Mongo::standalone().await;
    let mut fixture = Fixture::new(&mongo.uri(), &servers().await.rabbit.uri()).await;
    fixture.settings.backlog_limit = Some(BacklogLimit::Rows(1));
    let outbox = fixture.open().await;
    for _ in 0..3 {
        assert!(is_accepted(create(&outbox, 1).await));
    }
}

/// The handler emits one row for each row of a full backlog. Refusing these would deadlock.
#[tokio::test]
async fn handler_emits_bypass_limit() {
    let mut fixture = Fixture::shared().await;
    fixture.settings.amqp.clear();
    fixture.settings.backlog_limit = Some(BacklogLimit::Rows(4));
    let gate = Arc::new(Semaphore::new(0));
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let builder = builder.consume_once("billing", fixture.exchange("created"), {
        let gate = gate.clone();
        move |tx, _| {
            let gate = gate.clone();
            Box::pin(async move {
                drop(gate.acquire().await?);
                tx.emit(Event::named("billed", 1)).await?;
                Ok(())
            })
        }
    });
    let outbox = builder.open().await.unwrap();
    fill(&outbox, 1).await;
    let count = fixture.count(doc! {}).await;
    gate.add_permits(1);
    fixture.drained().await;
    assert_eq!(fixture.count(doc! { "event.name": "billed" }).await, count);
    outbox.shutdown().await;
}

//! The backlog limit refuses new writes and never evicts existing rows.

use std::{collections::HashSet, sync::Arc};

use bson::{DateTime, Document, doc};
use futures::future::join_all;
use test_support::{
    EVENT, Fixture, TIMEOUT, event, eventually, exclusive_mongo, id, now_millis, row, state,
    store_test,
};
use toa_outbox::{BacklogLimit, Error, Event, Outbox, Result, RowId};
use tokio::sync::Semaphore;

use super::count;
use crate::common::{Library, Service};

/// Returns a library whose broker is unreachable, so every row stays in the backlog.
async fn stalled(base: &Fixture, limit: BacklogLimit) -> Library {
    let mut fixture = Library::on(base).with_broker_at("amqp://127.0.0.1:1").await;
    fixture.settings.backlog_limit = Some(limit);
    // A count that times out admits every write, which a busy machine must not cause.
    fixture.settings.backlog_count_timeout = TIMEOUT;
    fixture
}

async fn stalled_fixture(limit: BacklogLimit) -> Library {
    stalled(&Fixture::empty().await, limit).await
}

/// Writes a small event, on MongoDB with an entity. Returns `false` if the backlog is full.
async fn try_write(outbox: &Service) -> bool {
    let state = doc! { "clay": "x" };
    let result = match outbox {
        Service::Mongo(outbox) => outbox.create(state, 1).await.map(drop),
        _ => outbox.commit(vec![Event::named(EVENT, state)]).await,
    };
    match result {
        Ok(()) => true,
        Err(Error::BacklogFull { .. }) => false,
        Err(error) => panic!("{error}"),
    }
}

/// Changes one row, as a relay or an operator would.
async fn edit_row(fixture: &Fixture, row_id: &str, edit: impl Fn(&mut Document) + Sync) {
    fixture
        .edit_rows(&|row| {
            if id(row) == row_id {
                edit(row);
            }
        })
        .await;
}

/// Writes until the backlog limit refuses a write.
async fn fill(outbox: &Service) {
    for _ in 0..5000 {
        if !try_write(outbox).await {
            return;
        }
    }
    panic!("the backlog limit was never reached");
}

#[store_test(mongodb, postgres, mysql, mariadb, core)]
async fn concurrent_writers_overshoot_within_bound() {
    const LIMIT: u64 = 64;
    const INSTANCES: u64 = 4;
    const TASKS: u64 = 4;

    let fixture = stalled_fixture(BacklogLimit::Rows(LIMIT)).await;
    let instances = join_all((0..INSTANCES).map(|_| fixture.open())).await;
    let writers = instances
        .iter()
        .flat_map(|outbox| vec![outbox; TASKS as usize]);
    join_all(writers.map(fill)).await;
    eventually(TIMEOUT, "every instance refuses writes", async || {
        for outbox in &instances {
            if try_write(outbox).await {
                return false;
            }
        }
        fixture.unpublished().await >= LIMIT
    })
    .await;
    let rows = fixture.unpublished().await;
    // Each instance may fill the capacity it last saw, and a count misses uncommitted rows.
    let max_rows = INSTANCES * (LIMIT + TASKS);
    let health = Vec::from_iter(instances.iter().map(Service::health));
    assert!(rows <= max_rows, "{rows}: {health:#?}");
    if let Service::Mongo(outbox) = &instances[0] {
        assert_eq!(
            outbox.entities().count_documents(doc! {}).await.unwrap(),
            rows
        );
    }
}

#[store_test(mongodb, sql, core)]
async fn writes_resume_when_backlog_shrinks() {
    let fixture = stalled_fixture(BacklogLimit::Rows(20)).await;
    let outbox = fixture.open().await;
    fill(&outbox).await;
    assert_eq!(fixture.unpublished().await, 20);
    let ids = async || HashSet::<String>::from_iter(fixture.rows().await.iter().map(id));
    let before = ids().await;
    let published = state::published_fields(DateTime::now());
    edit_row(&fixture, before.iter().next().unwrap(), |row| {
        row.extend(published.clone())
    })
    .await;
    eventually(TIMEOUT, "a write is accepted again", async || {
        try_write(&outbox).await
    })
    .await;
    assert!(!try_write(&outbox).await);
    assert!(ids().await.is_superset(&before), "rows were evicted");
}

#[store_test(mongodb, sql, core, every_store)]
async fn dead_letters_count_toward_limit() {
    let fixture = stalled_fixture(BacklogLimit::Rows(4)).await;
    fixture.run(&["init", &fixture.outbox]).await;
    let dead = fixture
        .insert_dead(vec![event(EVENT, 1), event(EVENT, 2)], "till/*")
        .await;
    // A retrying row counts once, like any other outstanding row.
    let tomorrow = DateTime::from_millis(now_millis() + 86_400_000);
    let retrying = state::retrying_fields("till/*", tomorrow);
    fixture.insert_with(vec![event(EVENT, 3)], retrying).await;
    let outbox = fixture.open().await;
    assert!(try_write(&outbox).await);
    assert!(!try_write(&outbox).await);
    let discard = |row: &mut Document| {
        row.remove("dead");
        row.insert("publishedAt", DateTime::now());
    };
    edit_row(&fixture, &dead[0], discard).await;
    eventually(TIMEOUT, "a write is accepted again", async || {
        try_write(&outbox).await
    })
    .await;
}

#[store_test(mongodb, core)]
async fn byte_limit_uses_average_row_size() {
    // The sample consists of the lowest lanes, so each lane gets the same mix of sizes.
    let rows = (0..2100).map(|index: i32| {
        let size = if index % 3 == 0 { 3000 } else { 300 };
        let mut row = row(doc! { "clay": "x".repeat(size) });
        row.insert("lane", index / 3 % 128);
        row
    });
    let rows = Vec::from_iter(rows);
    let sizes = rows.iter().map(|row| row.to_vec().unwrap().len() as u64);
    let bytes: u64 = sizes.sum();

    let base = Fixture::empty().await;
    let above = stalled(&base, BacklogLimit::Bytes(bytes + bytes / 50)).await;
    let below = stalled(&base, BacklogLimit::Bytes(bytes - bytes / 50)).await;
    above.insert_all(rows).await;

    assert!(admits(&above, &above.open().await).await);

    // A count that times out admits everything, until the next one.
    let outbox = below.open().await;
    eventually(TIMEOUT, "a write is refused", async || {
        !admits(&below, &outbox).await
    })
    .await;
}

/// Returns `true` if a MongoDB outbox accepts a small event. Leaves the backlog unchanged.
async fn admits(fixture: &Fixture, outbox: &Service) -> bool {
    let Service::Mongo(outbox) = outbox else {
        panic!("expected a MongoDB outbox");
    };

    let mut session = fixture.mongo().client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();
    let result = outbox.append(&mut session, Event::named(EVENT, 1)).await;
    session.abort_transaction().await.unwrap();

    match result {
        Ok(_) => true,
        Err(Error::BacklogFull { .. }) => false,
        Err(error) => panic!("{error}"),
    }
}

/// Emits `event`. On MongoDB it commits even after a refusal, which must not abort the transaction.
async fn append(fixture: &Fixture, outbox: &Service, event: Event) -> Result<()> {
    let Service::Mongo(outbox) = outbox else {
        return outbox.commit(vec![event]).await;
    };
    let mut session = fixture.mongo().client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();
    let result = outbox.append(&mut session, event).await;
    session.commit_transaction().await.unwrap();
    result.map(|staged| assert!(staged.is_some()))
}

#[store_test(mongodb, sql, core, every_store)]
async fn full_outbox_accepts_only_duplicate_appends() {
    let fixture = stalled_fixture(BacklogLimit::Rows(1)).await;
    let outbox = fixture.open().await;
    let id = RowId::new();
    let append = |id: &RowId| {
        let event = Event::named(EVENT, "secret").id(id.clone());
        append(&fixture, &outbox, event)
    };
    append(&id).await.unwrap();
    append(&id).await.unwrap();
    let error = append(&RowId::new()).await.unwrap_err();
    assert!(matches!(
        &error, Error::BacklogFull { limit, .. } if limit == "1 row"
    ));
    assert!(
        error.is_retryable() && !error.to_string().contains("secret"),
        "{error}"
    );
    assert_eq!(fixture.rows().await.len(), 1);
}

#[store_test(mongodb)]
async fn limit_fails_open_on_count_error() {
    let set = exclusive_mongo().await;
    let fixture = stalled(&Fixture::on_mongo(&set.uri()).await, BacklogLimit::Rows(1)).await;
    set.fail_command(doc! {
        "mode": "alwaysOn",
        "data": { "failCommands": ["aggregate"], "errorCode": 96 },
    })
    .await;
    let outbox = fixture.open().await;
    for _ in 0..3 {
        assert!(try_write(&outbox).await);
    }
    set.clear_fail_point().await;
    let is_reported = || format!("{:?}", outbox.health()).contains("limit is not enforced");
    assert!(is_reported());
    eventually(TIMEOUT, "the limit is enforced again", async || {
        !try_write(&outbox).await
    })
    .await;
    assert!(!is_reported());
}

/// The handler emits one row for each row of a full backlog. Refusing these would deadlock.
#[store_test(mongodb, core)]
async fn handler_emits_bypass_limit() {
    let mut fixture = Library::new().await;
    fixture.settings.backlog_limit = Some(BacklogLimit::Rows(4));
    let gate = Arc::new(Semaphore::new(0));
    let (component, settings) = (fixture.component.clone(), fixture.settings.clone());
    let builder = Outbox::builder(fixture.mongo(), component, settings);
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
    let outbox = Service::Mongo(builder.open().await.unwrap());
    fill(&outbox).await;
    let written = count(&fixture, doc! {}).await;
    gate.add_permits(1);
    fixture.wait_published().await;
    assert_eq!(
        count(&fixture, doc! { "event.name": "billed" }).await,
        written
    );
    outbox.shutdown().await;
}

//! Writing in the caller's sqlx transaction.

use std::time::{Duration, SystemTime};

use serde_json::json;
use sqlx::{AssertSqlSafe, Executor, Pool};
use test_support::{sql::Engine, store_test};
use toa_outbox::{Cancellation, Error, Event, RowId, Settings, SqlDatabase, SqlOutbox};

use crate::common::{Library, with_pool};

async fn writer<DB: SqlDatabase>(fixture: &Library, pool: &Pool<DB>) -> SqlOutbox<DB> {
    let writer = SqlOutbox::writer(pool, fixture.bare_component(), Settings::default());
    writer.await.unwrap()
}

fn id(text: &str) -> RowId {
    RowId::Text(text.into())
}

#[store_test(sql, every_store)]
async fn writer_emits_in_the_callers_transaction() {
    async fn test<DB: SqlDatabase>(fixture: &Library, pool: Pool<DB>) {
        let component = fixture.bare_component().ordered(true).integrity(true);
        let outbox = SqlOutbox::writer(&pool, component, Settings::default())
            .await
            .unwrap();
        let event = |total: u64| Event::named("placed", json!({ "total": total })).key("k");

        let mut tx = pool.begin().await.unwrap();
        outbox.emit(&mut tx, event(0)).await.unwrap();
        tx.rollback().await.unwrap();

        // Neither a repeat nor an error aborts the transaction or uses up a sequence number.
        let mut tx = pool.begin().await.unwrap();
        for _ in 0..2 {
            outbox
                .emit(&mut tx, event(1).id(id("first")))
                .await
                .unwrap();
        }
        let result = outbox.emit(&mut tx, event(2).id(id("first"))).await;
        assert!(matches!(result, Err(Error::IdTaken { .. })), "{result:?}");
        let result = outbox
            .emit(&mut tx, Event::created(json!({ "_id": 1 })))
            .await;
        assert!(
            matches!(result, Err(Error::Unsupported { .. })),
            "{result:?}"
        );
        let second = outbox
            .emit(&mut tx, event(2).header("tenant", "t1"))
            .await
            .unwrap();
        tx.commit().await.unwrap();

        let rows = fixture.rows().await;
        let numbers: Vec<_> = rows.iter().map(|row| row.get_i64("seq").unwrap()).collect();
        assert_eq!(numbers, [1, 2]);
        assert!(rows.iter().all(|row| row.contains_key("digest")));

        // A writer does not hold SQLite's relay lock.
        let _sidecar = fixture.start_with(&fixture.sink("hook", ""));
        fixture
            .wait_received("hook", &["first", &second.to_string()])
            .await;
        outbox.shutdown().await;
    }
    with_pool!(test);
}

#[store_test(sql, every_store)]
async fn cancel_deletes_only_rows_that_are_not_due() {
    async fn test<DB: SqlDatabase>(fixture: &Library, pool: Pool<DB>) {
        let outbox = writer(fixture, &pool).await;
        let event = |name| Event::named("reminder", 1).id(id(name));
        let mut tx = pool.begin().await.unwrap();
        for (name, seconds) in [("far", 3600), ("near", 80)] {
            let time = SystemTime::now() + Duration::from_secs(seconds);
            outbox
                .emit(&mut tx, event(name).not_before(time))
                .await
                .unwrap();
        }
        outbox.emit(&mut tx, event("due")).await.unwrap();
        tx.commit().await.unwrap();

        let mut tx = pool.begin().await.unwrap();
        outbox.cancel(&mut tx, &id("far")).await.unwrap();
        tx.rollback().await.unwrap();

        let mut tx = pool.begin().await.unwrap();
        for name in ["far", "near"] {
            let result = outbox.cancel(&mut tx, &id(name)).await.unwrap();
            assert_eq!(result, Cancellation::Cancelled, "{name}");
        }
        for name in ["near", "due", "unknown"] {
            let result = outbox.cancel(&mut tx, &id(name)).await.unwrap();
            assert_eq!(result, Cancellation::MayBeDelivered, "{name}");
        }
        tx.commit().await.unwrap();
        assert_eq!(fixture.list_ids("--state all").await, ["due"]);
    }
    with_pool!(test);
}

#[store_test(mysql, mariadb, every_store)]
async fn emit_sees_a_cancellation_after_its_snapshot() {
    let fixture = &Library::new().await;
    let pool = sqlx::MySqlPool::connect_lazy(&fixture.url).unwrap();
    let outbox = writer(fixture, &pool).await;
    let later = SystemTime::now() + Duration::from_secs(3600);
    let event = Event::named("reminder", 1).id(id("r")).not_before(later);
    let mut tx = pool.begin().await.unwrap();
    outbox.emit(&mut tx, event.clone()).await.unwrap();
    tx.commit().await.unwrap();

    let mut stale = pool.begin().await.unwrap();
    let read = format!("SELECT id FROM {}", fixture.outbox);
    stale.execute(AssertSqlSafe(read)).await.unwrap();
    let mut tx = pool.begin().await.unwrap();
    outbox.cancel(&mut tx, &id("r")).await.unwrap();
    tx.commit().await.unwrap();
    outbox.emit(&mut stale, event).await.unwrap();
    stale.commit().await.unwrap();
    assert_eq!(fixture.list_ids("--state all").await, ["r"]);
}

/// An explicit `ROLLBACK` leaves sqlx as unaware as a deadlock or a full disk does.
#[store_test(sqlite, mysql, mariadb, every_store)]
async fn writes_fail_after_the_database_rolled_back() {
    async fn test<DB: SqlDatabase>(fixture: &Library, pool: Pool<DB>)
    where
        for<'c> &'c mut DB::Connection: Executor<'c, Database = DB>,
    {
        let outbox = writer(fixture, &pool).await;
        let later = SystemTime::now() + Duration::from_secs(3600);
        let scheduled = Event::named("due", 1).id(id("kept")).not_before(later);
        let mut tx = pool.begin().await.unwrap();
        outbox.emit(&mut tx, scheduled).await.unwrap();
        tx.commit().await.unwrap();

        let mut tx = pool.begin().await.unwrap();
        tx.execute("ROLLBACK").await.unwrap();
        let emitted = outbox.emit(&mut tx, Event::named("placed", 1)).await;
        let cancelled = outbox.cancel(&mut tx, &id("kept")).await;
        for error in [emitted.unwrap_err(), cancelled.unwrap_err()] {
            assert!(error.to_string().contains("rolled back"), "{error}");
        }
        let rows = fixture.rows().await;
        assert_eq!(Vec::from_iter(rows.iter().map(test_support::id)), ["kept"]);
    }
    with_pool!(test);
}

/// Reading a missing id would abort one transaction on PostgreSQL, and block it on MySQL.
#[store_test(postgres, mysql, mariadb, every_store)]
async fn serializable_writers_with_their_own_ids_do_not_conflict() {
    async fn test<DB: SqlDatabase>(fixture: &Library, pool: Pool<DB>) {
        let outbox = writer(fixture, &pool).await;
        let begin = match fixture.sql().engine {
            Engine::Postgres => "BEGIN ISOLATION LEVEL SERIALIZABLE",
            _ => "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; BEGIN",
        };
        let mut first = pool.begin_with(begin).await.unwrap();
        let mut second = pool.begin_with(begin).await.unwrap();
        let event = |name| Event::named("placed", json!(1)).id(id(name));
        for (left, right) in [("a", "b"), ("c", "d")] {
            outbox.emit(&mut first, event(left)).await.unwrap();
            outbox.emit(&mut second, event(right)).await.unwrap();
        }
        first.commit().await.unwrap();
        second.commit().await.unwrap();
        assert_eq!(fixture.rows().await.len(), 4);
    }
    with_pool!(test);
}

//! The Rust API, with the caller's sqlx transaction.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use futures::future::join_all;
use serde_json::json;
use sqlx::{Executor, Pool};
use test_support::{TIMEOUT, eventually, sql::Engine, store_test};
use toa_outbox::{
    Cancellation, Component, Error, Event, RowId, Settings, SqlDatabase, SqlInbox, SqlOutbox,
};

use crate::fixture::{Fixture, count, engine, insert_into, wait_count};

/// Calls a generic function with a new fixture and a pool of the selected engine.
macro_rules! with_pool {
    ($test:ident) => {{
        let fixture = Fixture::empty().await;
        let url = &fixture.url;
        match engine() {
            Engine::Postgres => $test(&fixture, sqlx::PgPool::connect_lazy(url).unwrap()).await,
            Engine::Sqlite => $test(&fixture, sqlx::SqlitePool::connect_lazy(url).unwrap()).await,
            _ => $test(&fixture, sqlx::MySqlPool::connect_lazy(url).unwrap()).await,
        }
    }};
}

fn pots() -> Component {
    Component::new("tea", "pots")
}

fn id(text: &str) -> RowId {
    RowId::Text(text.into())
}

#[store_test(sql)]
#[tokio::test]
async fn writer_emits_in_the_callers_transaction() {
    async fn test<DB: SqlDatabase>(fixture: &Fixture, pool: Pool<DB>) {
        let component = pots().ordered(true).integrity(true);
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

        let rows = fixture.database.rows("tea_pots_outbox").await.unwrap();
        let numbers: Vec<_> = rows.iter().map(|row| row.get_i64("seq").unwrap()).collect();
        assert_eq!(numbers, [1, 2]);
        assert!(rows.iter().all(|row| row.contains_key("digest")));

        // A writer does not hold SQLite's relay lock.
        let _sidecar = fixture.start();
        fixture.wait_received("hook", "first").await;
        fixture.wait_received("hook", &second.to_string()).await;
        outbox.shutdown().await;
    }
    with_pool!(test);
}

#[store_test(sql)]
#[tokio::test]
async fn cancel_deletes_only_rows_that_are_not_due() {
    async fn test<DB: SqlDatabase>(fixture: &Fixture, pool: Pool<DB>) {
        let outbox = SqlOutbox::writer(&pool, pots(), Settings::default())
            .await
            .unwrap();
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
        assert_eq!(fixture.list("--state all").await, ["due"]);
    }
    with_pool!(test);
}

#[store_test(mysql, mariadb)]
#[tokio::test]
async fn emit_sees_a_cancellation_after_its_snapshot() {
    let fixture = Fixture::empty().await;
    let pool = sqlx::MySqlPool::connect_lazy(&fixture.url).unwrap();
    let outbox = SqlOutbox::writer(&pool, pots(), Settings::default())
        .await
        .unwrap();
    let later = SystemTime::now() + Duration::from_secs(3600);
    let event = Event::named("reminder", 1).id(id("r")).not_before(later);
    let mut tx = pool.begin().await.unwrap();
    outbox.emit(&mut tx, event.clone()).await.unwrap();
    tx.commit().await.unwrap();

    let mut stale = pool.begin().await.unwrap();
    stale
        .execute("SELECT id FROM tea_pots_outbox")
        .await
        .unwrap();
    let mut tx = pool.begin().await.unwrap();
    outbox.cancel(&mut tx, &id("r")).await.unwrap();
    tx.commit().await.unwrap();
    outbox.emit(&mut stale, event).await.unwrap();
    stale.commit().await.unwrap();
    assert_eq!(fixture.list("--state all").await, ["r"]);
}

/// The handler writes, but fails on its first attempt. The row is later replayed.
#[store_test(sql)]
#[tokio::test]
async fn consume_once_applies_effects_once() {
    async fn test<DB: SqlDatabase>(fixture: &Fixture, pool: Pool<DB>)
    where
        for<'c> &'c mut DB::Connection: Executor<'c, Database = DB>,
    {
        let database = &fixture.database;
        database.execute("CREATE TABLE bills (total int)").await;
        let attempts = Arc::new(AtomicU32::new(0));
        let counter = attempts.clone();
        let builder = SqlOutbox::builder(&pool, pots(), Settings::default());
        let builder = builder.consume_once("billing", "tea.pots.placed", move |tx, _| {
            let attempt = counter.fetch_add(1, Relaxed);
            Box::pin(async move {
                (&mut **tx).execute("INSERT INTO bills VALUES (7)").await?;
                match attempt {
                    0 => Err("the first attempt fails".into()),
                    _ => Ok(()),
                }
            })
        });
        let outbox = builder.open().await.unwrap();

        let mut tx = pool.begin().await.unwrap();
        outbox
            .emit(&mut tx, Event::named("placed", 7).id(id("order")))
            .await
            .unwrap();
        tx.commit().await.unwrap();
        outbox.nudge();
        wait_count(database, "tea_pots_outbox WHERE state = 3", 1).await;
        fixture.run(&["replay", "order"]).await;
        outbox.wake();
        wait_count(database, "tea_pots_outbox WHERE state = 3", 1).await;

        assert_eq!(
            (count(database, "bills").await, attempts.load(Relaxed)),
            (1, 2)
        );
        outbox.shutdown().await;
    }
    with_pool!(test);
}

#[store_test(sql)]
#[tokio::test]
async fn inbox_admits_one_of_concurrent_duplicates() {
    async fn test<DB: SqlDatabase>(fixture: &Fixture, pool: Pool<DB>) {
        let inbox = SqlInbox::open(&pool).await.unwrap();
        let claim = async |consumer: &str, row: &str| {
            let mut tx = pool.begin().await.unwrap();
            let message = ("tea.pots", row, "placed");
            let is_first = inbox.claim(&mut tx, consumer, &message).await.unwrap();
            tx.commit().await.unwrap();
            is_first
        };
        // Default collations would treat some of these ids as equal.
        for row in ["a", "A", "a ", "á", "🫖", "🍵"] {
            let claims = join_all((0..4).map(|_| claim("billing", row))).await;
            assert_eq!(
                claims.iter().filter(|is_first| **is_first).count(),
                1,
                "{row:?}"
            );
        }

        let mut tx = pool.begin().await.unwrap();
        assert!(
            inbox
                .claim(&mut tx, "mail", &("tea.pots", "a", "placed"))
                .await
                .unwrap()
        );
        tx.rollback().await.unwrap();
        assert!(claim("mail", "a").await);

        let age = "UPDATE inbox SET handled_at = 0 WHERE message_key = 'mail/tea.pots/placed/a'";
        fixture.database.execute(age).await;
        inbox.prune(Duration::from_secs(3600)).await.unwrap();
        assert!(claim("mail", "a").await);
        assert!(!claim("billing", "a").await);
    }
    with_pool!(test);
}

/// An explicit `ROLLBACK` leaves sqlx as unaware as a deadlock or a full disk does.
#[store_test(sqlite, mysql, mariadb)]
#[tokio::test]
async fn writes_fail_after_the_database_rolled_back() {
    async fn test<DB: SqlDatabase>(fixture: &Fixture, pool: Pool<DB>)
    where
        for<'c> &'c mut DB::Connection: Executor<'c, Database = DB>,
    {
        let outbox = SqlOutbox::writer(&pool, pots(), Settings::default());
        let outbox = outbox.await.unwrap();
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
        let rows = fixture.database.rows("tea_pots_outbox").await.unwrap();
        assert_eq!(Vec::from_iter(rows.iter().map(test_support::id)), ["kept"]);
    }
    with_pool!(test);
}

/// Reading a missing id would abort one transaction on PostgreSQL, and block it on MySQL.
#[store_test(postgres, mysql, mariadb)]
#[tokio::test]
async fn serializable_writers_with_their_own_ids_do_not_conflict() {
    async fn test<DB: SqlDatabase>(fixture: &Fixture, pool: Pool<DB>) {
        let outbox = SqlOutbox::writer(&pool, pots(), Settings::default()).await;
        let outbox = outbox.unwrap();
        let begin = match engine() {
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
        assert_eq!(count(&fixture.database, "tea_pots_outbox").await, 4);
    }
    with_pool!(test);
}

#[store_test(postgres)]
#[tokio::test]
async fn relays_of_one_pool_share_its_budget() {
    let fixture = Fixture::empty().await;
    let pool = sqlx::PgPool::connect_lazy(&fixture.url).unwrap();
    let handled = Arc::new(AtomicU32::new(0));
    let open = async |number: u32| {
        let (component, handled) = (
            Component::new("tea", format!("pots{number}")),
            handled.clone(),
        );
        let settings = Settings {
            max_connections: 2,
            ..Settings::default()
        };
        let builder = SqlOutbox::builder(&pool, component, settings);
        let builder = builder.consume("counter", format!("tea.pots{number}.*"), move |_| {
            handled.fetch_add(1, Relaxed);
            async { Ok(()) }
        });
        let outbox = builder.open().await.unwrap();
        let insert = insert_into(&format!("tea_pots{number}_outbox"), "first");
        fixture.database.execute(&insert).await;
        outbox
    };
    let mut outboxes = Vec::new();
    for number in 0..5 {
        outboxes.push(open(number).await);
    }
    // Only the relay's statements start like this.
    let sessions =
        "pg_stat_activity WHERE datname = current_database() AND query LIKE 'SET TRANS%'";
    eventually(TIMEOUT, "all rows are handled", async || {
        assert!(count(&fixture.database, sessions).await <= 2);
        handled.load(Relaxed) >= 5
    })
    .await;
}

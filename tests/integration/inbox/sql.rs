//! The inbox and the transactional handlers on the SQL stores.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::future::join_all;
use sqlx::{Executor, Pool};
use test_support::store_test;
use toa_outbox::{Event, RowId, Settings, SqlDatabase, SqlInbox, SqlOutbox};

use crate::common::{Library, with_pool};

/// The handler writes, but fails on its first attempt. The row is later replayed.
#[store_test(sql, every_store)]
async fn consume_once_applies_effects_once() {
    async fn test<DB: SqlDatabase>(fixture: &Library, pool: Pool<DB>)
    where
        for<'c> &'c mut DB::Connection: Executor<'c, Database = DB>,
    {
        let database = fixture.sql();
        database.execute("CREATE TABLE bills (total int)").await;
        let attempts = Arc::new(AtomicU32::new(0));
        let counter = attempts.clone();
        let builder = SqlOutbox::builder(&pool, fixture.bare_component(), Settings::default());
        let builder = builder.consume_once("billing", fixture.exchange("placed"), move |tx, _| {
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
            .emit(
                &mut tx,
                Event::named("placed", 7).id(RowId::Text("order".into())),
            )
            .await
            .unwrap();
        tx.commit().await.unwrap();
        outbox.nudge();
        fixture.wait_published().await;
        fixture.run(&["replay", "order"]).await;
        outbox.wake();
        fixture.wait_published().await;

        assert!(fixture.dead().await.is_empty());
        let bills = database.count("SELECT count(*) FROM bills").await;
        assert_eq!((bills, attempts.load(Relaxed)), (1, 2));
        outbox.shutdown().await;
    }
    with_pool!(test);
}

#[store_test(sql, every_store)]
async fn inbox_admits_one_of_concurrent_duplicates() {
    async fn test<DB: SqlDatabase>(fixture: &Library, pool: Pool<DB>) {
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
        fixture.sql().execute(age).await;
        inbox.prune(Duration::from_secs(3600)).await.unwrap();
        assert!(claim("mail", "a").await);
        assert!(!claim("billing", "a").await);
    }
    with_pool!(test);
}

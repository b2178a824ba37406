//! MongoDB transactions are atomic without sinks, and transient errors are retried even when the
//! service wraps them in its own error type.

use std::{ops::Deref, time::Duration};

use bson::{Document, doc};
use mongodb::Collection;
use test_support::store_test;
use toa_outbox::{Error, Event, Outbox, Transaction};
use tokio::task::JoinSet;

use super::open;
use crate::common::Library;

/// A service's own error type.
#[derive(Debug, thiserror::Error)]
enum ServiceError {
    #[error("database error")]
    Database(#[from] mongodb::error::Error),
    #[error(transparent)]
    Outbox(#[from] Error),
    /// Hides its cause.
    #[error("internal error")]
    Internal,
    #[error("sold out")]
    SoldOut,
}

/// Dereferences to an error without being one, like `anyhow::Error`.
#[derive(Debug)]
struct Report(ServiceError);

impl Deref for Report {
    type Target = dyn std::error::Error + Send + Sync;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl From<Error> for Report {
    fn from(error: Error) -> Self {
        Self(error.into())
    }
}

/// Opens an outbox with one entity, which has `count` items in stock.
async fn open_stocked(fixture: &Library, count: i32) -> (Outbox, Collection<Document>) {
    let outbox = open(fixture).await.mongo().clone();
    let stock = seed_stock(&outbox, count).await;
    (outbox, stock)
}

async fn seed_stock(outbox: &Outbox, count: i32) -> Collection<Document> {
    let stock = outbox.entities().clone();
    let item = doc! { "_id": "clay", "count": count };
    stock.insert_one(item).await.unwrap();
    stock
}

async fn stock_count(stock: &Collection<Document>) -> i32 {
    let item = stock.find_one(doc! { "_id": "clay" }).await.unwrap();
    item.unwrap().get_i32("count").unwrap()
}

/// Decrements the stock directly through the MongoDB driver.
async fn decrement(tx: &mut Transaction) -> Result<(), mongodb::error::Error> {
    let stock = tx.entities();
    let update = stock.update_one(doc! { "_id": "clay" }, doc! { "$inc": { "count": -1 } });
    update.session(tx.session()).await.map(drop)
}

/// Decrements the stock. If `conflict` is set, a write outside the transaction conflicts with it.
async fn decrement_contended(
    tx: &mut Transaction,
    stock: &Collection<Document>,
    conflict: bool,
) -> Result<(), mongodb::error::Error> {
    stock.find_one(doc! {}).session(tx.session()).await?;
    if conflict {
        let update = stock.update_one(doc! {}, doc! { "$inc": { "count": -1 } });
        update.await?;
    }
    decrement(tx).await
}

#[store_test(mongodb, core)]
async fn transaction_is_atomic_without_sinks() {
    let fixture = Library::new().await.without_sinks();
    let outbox = fixture.open_mongo().await;
    let stock = seed_stock(&outbox, 1).await;
    let result = outbox.transaction(async |tx| {
        decrement(tx).await?;
        tx.emit(Event::created(doc! { "_id": 1 })).await?;
        Err::<(), _>(Error::abort("sold out"))
    });
    assert!(matches!(result.await, Err(Error::Aborted(_))));
    assert_eq!(
        stock_count(&stock).await,
        1,
        "the aborted write should have been rolled back"
    );

    outbox
        .transaction(async |tx| Ok::<_, Error>(decrement(tx).await?))
        .await
        .unwrap();
    assert_eq!(stock_count(&stock).await, 0);
    let has_outbox = fixture.store.tables().await.contains(&fixture.outbox);
    assert!(!has_outbox, "no outbox collection should exist");
}

/// A hundred concurrent transactions decrement the same document.
#[store_test(mongodb, core)]
async fn conflict_in_custom_error_is_retried() {
    let mut fixture = Library::new().await;
    // The conflicts serialize the transactions, which is slow on a busy machine.
    fixture.settings.transaction_timeout = Duration::from_secs(120);
    let (outbox, stock) = open_stocked(&fixture, 100).await;
    let mut tasks = JoinSet::new();
    for _ in 0..100 {
        let outbox = outbox.clone();
        tasks.spawn(async move {
            outbox
                .transaction(async move |tx| {
                    decrement(tx).await?;
                    Ok::<_, ServiceError>(tx.emit(Event::created(doc! {})).await?)
                })
                .await
        });
    }
    for result in tasks.join_all().await {
        result.unwrap();
    }
    assert_eq!(stock_count(&stock).await, 0);
    assert_eq!(
        fixture.rows().await.len(),
        100,
        "expected one row per transaction"
    );
    outbox.shutdown().await;
}

#[store_test(mongodb, core)]
async fn conflict_in_refused_error_is_retried() {
    let (outbox, stock) = open_stocked(&Library::new().await, 2).await;
    let mut runs = 0;
    let result = outbox.transaction(async |tx| {
        runs += 1;
        decrement_contended(tx, &stock, runs == 1)
            .await
            .map_err(|error| Error::abort(ServiceError::from(error)))
    });
    result.await.unwrap();
    assert_eq!((runs, stock_count(&stock).await), (2, 0));
    outbox.shutdown().await;
}

/// Eight conflicts exceed the retry limit for opaque errors, so the driver error must be found.
#[store_test(mongodb, core)]
async fn conflict_in_error_report_is_retried() {
    let (outbox, stock) = open_stocked(&Library::new().await, 9).await;
    let mut runs = 0;
    let result = outbox.transaction(async |tx| {
        runs += 1;
        let result = decrement_contended(tx, &stock, runs <= 8).await;
        result.map_err(|error| Report::from(Error::from(error)))
    });
    result.await.unwrap();
    assert_eq!((runs, stock_count(&stock).await), (9, 0));
    outbox.shutdown().await;
}

/// The server aborts both transactions, and the opaque error hides whether the cause is transient.
#[store_test(mongodb, core)]
async fn opaque_error_has_bounded_retries() {
    let (outbox, stock) = open_stocked(&Library::new().await, 2).await;
    let mut runs = 0;
    let result = outbox.transaction(async |tx| {
        runs += 1;
        let result = decrement_contended(tx, &stock, runs == 1).await;
        result.map_err(|_| ServiceError::Internal)
    });
    result.await.unwrap();
    assert_eq!((runs, stock_count(&stock).await), (2, 0));

    runs = 0;
    let result = outbox.transaction(async |tx| {
        runs += 1;
        let duplicate = stock.insert_one(doc! { "_id": "clay" });
        let result = duplicate.session(tx.session()).await;
        result.map(drop).map_err(|_| ServiceError::Internal)
    });
    assert!(matches!(result.await, Err(ServiceError::Internal)));
    assert!(runs < 10, "{runs}");
    outbox.shutdown().await;
}

#[store_test(mongodb, core)]
async fn permanent_error_is_not_retried() {
    let (outbox, stock) = open_stocked(&Library::new().await, 1).await;
    let mut runs = 0;
    let result = outbox.transaction(async |tx| {
        runs += 1;
        decrement(tx).await?;
        Err::<(), _>(ServiceError::SoldOut)
    });
    assert!(matches!(result.await, Err(ServiceError::SoldOut)));
    let result = outbox.transaction(async |tx| {
        runs += 1;
        // The server echoes the key in its error message, where it must not be mistaken for a
        // label.
        let duplicate = doc! { "_id": "labels: {\"TransientTransactionError\"}" };
        stock.insert_one(&duplicate).session(tx.session()).await?;
        Ok(stock
            .insert_one(&duplicate)
            .session(tx.session())
            .await
            .map(drop)?)
    });
    let result = result.await;
    let Err(ServiceError::Database(error)) = result else {
        panic!("{result:?}");
    };
    assert!(error.to_string().contains("E11000"), "{error}");
    assert_eq!((runs, stock_count(&stock).await), (2, 1));
    outbox.shutdown().await;
}

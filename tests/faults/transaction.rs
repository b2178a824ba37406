//! A transaction is one whatever is consumed, and is run again when the server says so, whatever error the service returns.

use std::{ops::Deref, time::Duration};

use bson::{Document, doc};
use mongodb::Collection;
use toa_outbox::{Error, Event, Outbox, Transaction};
use tokio::task::JoinSet;

use crate::rig::Rig;

/// A service's own error type.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("database error")]
    Database(#[from] mongodb::error::Error),
    #[error(transparent)]
    Outbox(#[from] Error),
    /// Hides its cause.
    #[error("internal error")]
    Unwell,
    #[error("sold out")]
    SoldOut,
}

/// Dereferences to an error without being one, like `anyhow::Error`.
#[derive(Debug)]
struct Report(Refusal);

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

async fn stocked(pots: &Outbox, count: i32) -> Collection<Document> {
    let stock = pots.entities().clone();
    let item = doc! { "_id": "clay", "count": count };
    stock.insert_one(item).await.unwrap();
    stock
}

async fn left(stock: &Collection<Document>) -> i32 {
    let item = stock.find_one(doc! { "_id": "clay" }).await.unwrap();
    item.unwrap().get_i32("count").unwrap()
}

/// Takes one of the stock by a plain call of the driver.
async fn take(tx: &mut Transaction) -> Result<(), mongodb::error::Error> {
    let stock = tx.entities();
    let taken = stock.update_one(doc! { "_id": "clay" }, doc! { "$inc": { "count": -1 } });
    taken.session(tx.session()).await.map(drop)
}

/// The same, perhaps after someone else took one within the time of the transaction.
async fn conflicting(
    tx: &mut Transaction,
    stock: &Collection<Document>,
    is_taken: bool,
) -> Result<(), mongodb::error::Error> {
    stock.find_one(doc! {}).session(tx.session()).await?;
    if is_taken {
        let other = stock.update_one(doc! {}, doc! { "$inc": { "count": -1 } });
        other.await?;
    }
    take(tx).await
}

#[tokio::test]
async fn a_transaction_is_one_where_nothing_is_consumed() {
    let mut rig = Rig::shared().await;
    let variable = format!("TOA_EVENTS_{}_POTS", rig.namespace().to_uppercase());
    rig.settings.events.insert(variable, Vec::new());
    let pots = rig.open().await;
    let stock = stocked(&pots, 1).await;
    let refused = pots.transaction(async |tx| {
        take(tx).await?;
        tx.emit(Event::created(doc! { "_id": 1 })).await?;
        Err::<(), _>(Error::refused("sold out"))
    });
    assert!(matches!(refused.await, Err(Error::Refused(_))));
    assert_eq!(
        left(&stock).await,
        1,
        "what was refused was done all the same"
    );

    pots.transaction(async |tx| Ok::<_, Error>(take(tx).await?))
        .await
        .unwrap();
    assert_eq!(left(&stock).await, 0);
    let names = rig.database.list_collection_names().await.unwrap();
    assert_eq!(names, [stock.name()], "only the row is left out");
}

/// A hundred at once take one each.
#[tokio::test]
async fn a_conflict_is_repeated_within_an_error_of_the_services_own() {
    let mut rig = Rig::shared().await;
    // They go one after the other, on a machine that may be busy.
    rig.settings.transaction_timeout = Duration::from_secs(120);
    let pots = rig.open().await;
    let stock = stocked(&pots, 100).await;
    let mut takers = JoinSet::new();
    for _ in 0..100 {
        let pots = pots.clone();
        takers.spawn(async move {
            pots.transaction(async move |tx| {
                take(tx).await?;
                Ok::<_, Refusal>(tx.emit(Event::created(doc! {})).await?)
            })
            .await
        });
    }
    let taken = takers.join_all().await;
    let failed: Vec<_> = taken
        .iter()
        .filter_map(|taken| taken.as_ref().err())
        .collect();
    assert!(
        failed.is_empty(),
        "{} failed: {:?}",
        failed.len(),
        failed[0]
    );
    assert_eq!(left(&stock).await, 0);
    assert_eq!(rig.count(doc! {}).await, 100, "one row each");
    pots.shutdown().await;
}

#[tokio::test]
async fn a_conflict_is_repeated_within_a_refusal() {
    let rig = Rig::shared().await;
    let pots = rig.open().await;
    let stock = stocked(&pots, 2).await;
    let mut runs = 0;
    let taken = pots.transaction(async |tx| {
        runs += 1;
        conflicting(tx, &stock, runs == 1)
            .await
            .map_err(|error| Error::refused(Refusal::from(error)))
    });
    taken.await.unwrap();
    assert_eq!((runs, left(&stock).await), (2, 0));
    pots.shutdown().await;
}

/// It is repeated more often than an error that hides the driver's.
#[tokio::test]
async fn a_conflict_is_repeated_within_a_report() {
    let rig = Rig::shared().await;
    let pots = rig.open().await;
    let stock = stocked(&pots, 9).await;
    let mut runs = 0;
    let taken = pots.transaction(async |tx| {
        runs += 1;
        let taken = conflicting(tx, &stock, runs <= 8).await;
        taken.map_err(|error| Report::from(Error::from(error)))
    });
    taken.await.unwrap();
    assert_eq!((runs, left(&stock).await), (9, 0));
    pots.shutdown().await;
}

/// The server has ended both, and says no more of it than that.
#[tokio::test]
async fn an_error_that_hides_the_drivers_is_repeated_but_not_for_ever() {
    let rig = Rig::shared().await;
    let pots = rig.open().await;
    let stock = stocked(&pots, 2).await;
    let mut runs = 0;
    let taken = pots.transaction(async |tx| {
        runs += 1;
        let taken = conflicting(tx, &stock, runs == 1).await;
        taken.map_err(|_| Refusal::Unwell)
    });
    taken.await.unwrap();
    assert_eq!((runs, left(&stock).await), (2, 0));

    runs = 0;
    let refused = pots.transaction(async |tx| {
        runs += 1;
        let twin = stock.insert_one(doc! { "_id": "clay" });
        let made = twin.session(tx.session()).await;
        made.map(drop).map_err(|_| Refusal::Unwell)
    });
    assert!(matches!(refused.await, Err(Refusal::Unwell)));
    assert!(runs < 10, "{runs}");
    pots.shutdown().await;
}

#[tokio::test]
async fn what_the_body_or_the_server_refuses_for_good_is_run_once() {
    let rig = Rig::shared().await;
    let pots = rig.open().await;
    let stock = stocked(&pots, 1).await;
    let mut runs = 0;
    let refused = pots.transaction(async |tx| {
        runs += 1;
        take(tx).await?;
        Err::<(), _>(Refusal::SoldOut)
    });
    assert!(matches!(refused.await, Err(Refusal::SoldOut)));
    let refused = pots.transaction(async |tx| {
        runs += 1;
        // The server repeats the name in what it says.
        let twin = doc! { "_id": "labels: {\"TransientTransactionError\"}" };
        stock.insert_one(&twin).session(tx.session()).await?;
        Ok(stock
            .insert_one(&twin)
            .session(tx.session())
            .await
            .map(drop)?)
    });
    let refused = refused.await;
    let Err(Refusal::Database(refused)) = refused else {
        panic!("{refused:?}");
    };
    assert!(refused.to_string().contains("E11000"), "{refused}");
    assert_eq!((runs, left(&stock).await), (2, 1));
    pots.shutdown().await;
}

//! Every committed row is delivered, whatever fails on the way, and at a bounded cost.

mod budgets;
mod completion;
mod crashes;
mod dead_letters;
mod idle;
mod inserts;
mod interactions;
mod named_events;
mod pump;
mod query_plans;
mod scheduled;
mod startup;
mod ttl_index;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bson::{Document, doc};
use futures::{StreamExt, stream};
use mongodb::{ClientSession, Collection};
use sqlx::{Any, AssertSqlSafe, Executor};
use test_support::{EVENT, Fixture, Store, event, eventually, features::delivery::seed, row, with};
use toa_outbox::{BatchError, Event, Message, Outcome, Sink};

use crate::common::{Library, Service};

/// A poll interval at which a row that is reserved for its writer becomes due after a minute.
const SLOW_INTERVAL: Duration = Duration::from_secs(20);

/// Half of the gap at [`SLOW_INTERVAL`].
const HALF_GAP: Duration = Duration::from_secs(30);

/// Returns a library that accepts rows before it is opened.
async fn library() -> Library {
    let library = Library::new().await;
    library.create_table().await;
    library
}

fn row_with_id(id: &str) -> Document {
    with(event(EVENT, doc! {}), doc! { "_id": id })
}

/// Writes rows like [`created_rows`] through the library, each in its own transaction.
async fn commit(outbox: &Service, count: usize) {
    let writers = if matches!(outbox, Service::Sqlite(..)) {
        1
    } else {
        8
    };
    let write = async |_| match outbox {
        Service::Mongo(outbox) => drop(outbox.create(doc! {}, doc! {}).await.unwrap()),
        _ => outbox
            .commit(vec![Event::named("created", 1)])
            .await
            .unwrap(),
    };
    stream::iter(0..count)
        .for_each_concurrent(writers, write)
        .await;
}

/// Inserts a row like [`created_rows`], on MongoDB in one transaction with its entity.
async fn commit_change(fixture: &Fixture) -> String {
    let Store::Mongo(database) = &fixture.store else {
        return seed(fixture, 1).await.remove(0);
    };
    let row = row(doc! {});
    let mut session = database.client().start_session().await.unwrap();
    // This retries transient errors: a starting sidecar locks the outbox to build its indexes.
    let transaction = session.start_transaction().and_run2(async |session| {
        for (name, document) in [("orders", &doc! {}), (&fixture.outbox, &row)] {
            let collection = database.collection::<Document>(name);
            collection
                .insert_one(document)
                .session(&mut *session)
                .await?;
        }
        Ok(())
    });
    transaction.await.unwrap();
    test_support::id(&row)
}

/// An application's open transaction on the outbox.
enum Transaction {
    Mongo(Box<ClientSession>, Collection<Document>),
    Sql(sqlx::Transaction<'static, Any>, String),
}

impl Transaction {
    async fn begin(fixture: &Fixture) -> Self {
        let outbox = fixture.outbox.clone();
        match &fixture.store {
            Store::Mongo(database) => {
                let mut session = database.client().start_session().await.unwrap();
                session.start_transaction().await.unwrap();
                Self::Mongo(session.into(), database.collection(&outbox))
            }
            Store::Sql(database) => Self::Sql(database.pool.begin().await.unwrap(), outbox),
        }
    }

    /// Inserts an event named [`EVENT`].
    async fn insert(&mut self, id: &str) {
        match self {
            Self::Mongo(session, rows) => {
                rows.insert_one(row_with_id(id))
                    .session(&mut **session)
                    .await
                    .unwrap();
            }
            Self::Sql(tx, outbox) => {
                let insert = format!(
                    "INSERT INTO {outbox} (event_id, name, payload) VALUES ('{id}', '{EVENT}', '1')"
                );
                tx.execute(AssertSqlSafe(insert)).await.unwrap();
            }
        }
    }

    async fn delete(&mut self, id: &str) {
        match self {
            Self::Mongo(session, rows) => {
                rows.delete_one(doc! { "_id": id })
                    .session(&mut **session)
                    .await
                    .unwrap();
            }
            Self::Sql(tx, outbox) => {
                let delete = format!("DELETE FROM {outbox} WHERE event_id = '{id}'");
                tx.execute(AssertSqlSafe(delete)).await.unwrap();
            }
        }
    }

    async fn commit(self) {
        match self {
            Self::Mongo(mut session, _) => session.commit_transaction().await.unwrap(),
            Self::Sql(tx, _) => tx.commit().await.unwrap(),
        }
    }

    async fn rollback(self) {
        match self {
            Self::Mongo(mut session, _) => session.abort_transaction().await.unwrap(),
            Self::Sql(tx, _) => tx.rollback().await.unwrap(),
        }
    }
}

/// Answers all messages alike, and counts how often each row was sent.
#[derive(Clone)]
struct RecordingSink {
    outcome: Outcome,
    /// The delay and the outcome of the next batch, if they differ.
    next: Arc<Mutex<Option<(Duration, Outcome)>>>,
    delay: Duration,
    counts: Arc<Mutex<BTreeMap<String, usize>>>,
}

impl RecordingSink {
    fn new(outcome: Outcome) -> Self {
        Self {
            outcome,
            next: Arc::default(),
            delay: Duration::ZERO,
            counts: Arc::default(),
        }
    }

    fn accepting() -> Self {
        Self::new(Outcome::Delivered)
    }

    /// Accepts everything but the first batch, which gets `outcome` after `delay`.
    fn with_first(delay: Duration, outcome: Outcome) -> Self {
        let next = Arc::new(Mutex::new(Some((delay, outcome))));
        Self {
            next,
            ..Self::accepting()
        }
    }

    /// Returns the number of sends per row id.
    fn counts(&self) -> BTreeMap<String, usize> {
        self.counts.lock().unwrap().clone()
    }

    /// Waits for `rows` distinct rows, for at most [`HALF_GAP`].
    async fn wait_for(&self, rows: usize) {
        eventually(HALF_GAP, "the sink has received the rows", async || {
            self.counts().len() >= rows
        })
        .await;
    }
}

impl Sink for RecordingSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        for message in batch {
            let mut counts = self.counts.lock().unwrap();
            *counts.entry(message.row_id().to_owned()).or_default() += 1;
        }
        let next = self.next.lock().unwrap().take();
        let (delay, outcome) = next.unwrap_or((self.delay, self.outcome.clone()));
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        Ok(vec![outcome; batch.len()])
    }
}

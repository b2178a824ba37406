//! A running service that stores pots and emits their events, on any store.

use bson::{Bson, Document, doc};
use mongodb::options::ReturnDocument;
use toa_outbox::{Error, Event, Outbox, Result, ShutdownReport, Subscription, Transaction};

use super::sql_instance::{SqlInstance, on_engine};

#[derive(Clone)]
pub enum Instance {
    Mongo(Outbox),
    Sql(SqlInstance),
}

/// One part of a transaction.
#[derive(Clone)]
pub enum Operation {
    /// Stores a pot and emits `created`.
    Create(Document),
    /// Adds 1 to the temperature of a pot and emits `updated`.
    Increment(String),
    Emit(Event),
    /// Emits an event whose id is taken, and continues after the error.
    EmitConflict(Event),
    Fail,
    Panic,
}

/// Calls a method that every outbox type has.
macro_rules! on_outbox {
    ($instance:expr, |$outbox:ident| $body:expr) => {
        match $instance {
            Instance::Mongo($outbox) => $body,
            Instance::Sql(sql) => on_engine!(SqlInstance, sql, |$outbox, _| $body),
        }
    };
}

impl Instance {
    pub fn mongo(&self) -> &Outbox {
        match self {
            Self::Mongo(outbox) => outbox,
            Self::Sql(_) => panic!("this step needs the tag @mongodb"),
        }
    }

    pub fn wake(&self) {
        on_outbox!(self, |outbox| outbox.wake());
    }

    pub async fn run_once(&self) {
        on_outbox!(self, |outbox| outbox.run_once().await.unwrap());
    }

    pub async fn subscribe(&self, pattern: &str) -> Result<Subscription> {
        on_outbox!(self, |outbox| outbox.subscribe(pattern).await)
    }

    pub async fn shutdown(&self) -> ShutdownReport {
        on_outbox!(self, |outbox| outbox.shutdown().await)
    }

    /// Returns the event for a new pot.
    pub fn created(&self, state: Document) -> Event {
        match self {
            Self::Mongo(_) => Event::created(state),
            Self::Sql(_) => SqlInstance::event("created", &state),
        }
    }

    /// Stores a pot at version 1. SQL stores ignore `input`, because named events have none.
    pub async fn create(&self, mut state: Document, input: Bson) -> Result<()> {
        match self {
            Self::Mongo(outbox) => outbox.create(state, input).await.map(drop),
            Self::Sql(sql) => {
                state.insert("_version", 1);
                sql.transaction(vec![Operation::Create(state)]).await
            }
        }
    }

    pub async fn transaction(self, operations: Vec<Operation>) -> Result<()> {
        match self {
            Self::Mongo(outbox) => {
                let future = outbox.transaction(async move |tx| {
                    for operation in operations.clone() {
                        apply(tx, operation).await?;
                    }
                    Ok(())
                });
                future.await
            }
            Self::Sql(sql) => sql.transaction(operations).await,
        }
    }
}

async fn apply(tx: &mut Transaction, operation: Operation) -> Result<()> {
    let pots = tx.entities();
    match operation {
        Operation::Create(state) => {
            pots.insert_one(&state).session(tx.session()).await?;
            tx.emit(Event::created(state)).await.map(drop)
        }
        Operation::Increment(pot) => {
            let origin = doc! { "_id": pot };
            let update = doc! { "$inc": { "temperature": 1 } };
            let query = pots.find_one_and_update(origin.clone(), update);
            let query = query.return_document(ReturnDocument::After);
            let state = query.session(tx.session()).await?.expect("the pot");
            tx.emit(Event::changed(origin, state)).await.map(drop)
        }
        Operation::Emit(event) => tx.emit(event).await.map(drop),
        Operation::EmitConflict(event) => {
            assert_conflict(tx.emit(event).await);
            Ok(())
        }
        Operation::Fail => Err(Error::abort("out of clay")),
        Operation::Panic => panic!("the pot was dropped"),
    }
}

pub fn assert_conflict<T: std::fmt::Debug>(result: Result<T>) {
    let error = result.unwrap_err();
    assert!(matches!(error, Error::IdTaken { .. }), "{error}");
    assert!(!error.is_retryable());
}

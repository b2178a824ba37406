//! A transaction of the caller's, which writes the rows of its events.

use std::{sync::Arc, time::Duration};

use bson::Document;
use futures::future::join_all;
use mongodb::{ClientSession, Collection, Database};

use super::{
    Event, Mode, Outbox, StagedRow,
    commit::{Session, TransactionContext, run_transaction, start_session},
};
use crate::{
    error::{AsStdError, Error, Result},
    model::row::{Row, RowId},
    relay::standalone,
};

/// What the body of [`Outbox::transaction`] works with.
pub struct Transaction {
    outbox: Outbox,
    session: Session,
    /// The ids of the rows, the same every time the body is repeated.
    row_ids: Vec<RowId>,
    /// How many rows this run of the body has emitted.
    emitted: usize,
    /// Whether it finishes a message of another row. The ceiling refuses none of its events, or that row would never leave.
    pub(super) bypass_limit: bool,
    /// With the outbox that publishes each.
    staged: Vec<(Outbox, StagedRow)>,
    /// What is published inline, where no rows are kept.
    inline_rows: Vec<(Outbox, Row)>,
}

impl Transaction {
    /// The driver's session; pass it to every operation that belongs to the transaction.
    pub fn session(&mut self) -> &mut ClientSession {
        &mut self.session
    }

    /// The database of the outbox.
    pub fn database(&self) -> &Database {
        &self.outbox.inner.database
    }

    /// The collection of the entities.
    pub fn entities(&self) -> Collection<Document> {
        self.outbox.inner.entities.clone()
    }

    /// Writes the row of `event` in this transaction. It is published once the commit has returned.
    ///
    /// # Errors
    ///
    /// [`Error::TooLarge`], [`Error::Unencodable`] and [`Error::Ceiling`] before anything is sent; [`Error::Store`] after,
    /// which the body must return for the transaction to be retried. [`Error::IdTaken`] if there is another event under the
    /// id that was chosen. On a standalone server, [`Error::Unfit`] for an event that is to be published later.
    pub async fn emit(&mut self, event: impl Into<Event>) -> Result<()> {
        let outbox = self.outbox.clone();
        self.emit_to(&outbox, event).await
    }

    /// The same for an event of another component, whose outbox was opened with the same [`Client`](mongodb::Client).
    ///
    /// # Errors
    ///
    /// As [`emit`](Self::emit).
    pub async fn emit_to(&mut self, outbox: &Outbox, event: impl Into<Event>) -> Result<()> {
        let event = event.into();
        let index = self.emitted;
        self.emitted += 1;
        if self.row_ids.len() == index {
            self.row_ids.push(RowId::new());
        }
        match outbox.inner.mode {
            Mode::Relayed(..) => {
                let id = self.row_ids[index].clone();
                let staged = outbox.write_row(&mut self.session, event, id, self.bypass_limit);
                let staged = staged.await?;
                self.staged
                    .extend(staged.map(|staged| (outbox.clone(), staged)));
            }
            Mode::Inline { .. } if event.delayed_until().is_some() => {
                let reason = "keeps no row that could be published later";
                return Err(Error::standalone(&outbox.inner.database, reason));
            }
            Mode::Inline { .. } => {
                let id = event.id.unwrap_or_else(RowId::new);
                let row = outbox.build_row(outbox.prepare_content(event.content)?, id, None);
                self.inline_rows.push((outbox.clone(), row));
            }
        }
        Ok(())
    }
}

impl TransactionContext for Transaction {
    fn session(&mut self) -> &mut Session {
        &mut self.session
    }

    /// What an earlier run wrote is gone, and is held no longer.
    fn reset(&mut self) {
        self.staged.clear();
        self.emitted = 0;
    }
}

impl Outbox {
    /// Runs `body` in a transaction and publishes the rows it emitted once the commit has returned.
    ///
    /// The body may be run several times, until it succeeds or the [time](crate::Settings::transaction_timeout) is over, so it must have no effects outside the transaction. Rows keep their ids when it is
    /// repeated. The commit has majority write concern whatever the connection string says. On any error
    /// the transaction is aborted explicitly; a panic of the body is passed on after that. Dropped before
    /// it resolves, the transaction is aborted in the background, unless the commit was on its way.
    ///
    /// The body owns what it captures (`async move`): the compiler cannot yet see that the future of an
    /// async closure that borrows its surroundings may move between threads, and refuses it within
    /// `tokio::spawn` as "not general enough" (rust-lang/rust#96865).
    ///
    /// The body may return any [error type](AsStdError) that converts from [`Error`]. It is retried
    /// after a transient error, such as a write conflict or an election, so a custom error should
    /// return the driver's error from [`source`](std::error::Error::source). If it does not and the
    /// server has aborted the transaction, the cause is unknown and the body is retried at most
    /// five times.
    ///
    /// Create the collections that the body inserts into beforehand. Concurrent transactions that
    /// create the same collection conflict, and may time out on a busy server.
    ///
    /// On a standalone server there are no transactions: the body runs once, and what it did stays done if it fails.
    ///
    /// ```no_run
    /// # use bson::doc;
    /// # use toa_outbox::{Event, Outbox, Result};
    /// # async fn example(pots: Outbox) -> Result<()> {
    /// pots.transaction(async move |tx| {
    ///     let pot = doc! { "_id": 1, "_version": 1, "material": "glass" };
    ///     tx.entities().insert_one(&pot).session(tx.session()).await?;
    ///     tx.emit(Event::created(pot)).await
    /// })
    /// .await
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// What the body returned; [`Error::Store`] if the transaction cannot be started or committed;
    /// [`Error::OutcomeUnknown`] if the commit was repeated until the deadline without an answer;
    /// on a standalone server [`Error::NotPublished`].
    pub async fn transaction<T, E, F, M>(&self, mut body: F) -> Result<T, E>
    where
        F: AsyncFnMut(&mut Transaction) -> Result<T, E>,
        E: From<Error> + AsStdError<M>,
    {
        let collection = self.inner.store.name();
        let mut tx = Transaction {
            outbox: self.clone(),
            session: start_session(self.inner.database.client(), &collection).await?,
            row_ids: Vec::new(),
            emitted: 0,
            bypass_limit: false,
            staged: Vec::new(),
            inline_rows: Vec::new(),
        };
        let timeout = self.inner.settings.transaction_timeout;
        if self.inner.is_transactional {
            let value = run_transaction(&collection, timeout, &mut tx, &mut body).await?;
            for (outbox, staged) in tx.staged {
                outbox.publish(staged);
            }
            return Ok(value);
        }
        let value = body(&mut tx).await?;
        publish_inline(tx.inline_rows, timeout).await?;
        Ok(value)
    }
}

/// Publishes these rows and waits until the sinks have all of their messages. One that fails keeps
/// none of the others back; the first failure is told.
async fn publish_inline(rows: Vec<(Outbox, Row)>, timeout: Duration) -> Result<()> {
    let deadline = tokio::time::Instant::now() + timeout;
    let sends = rows.into_iter().map(|(outbox, row)| async move {
        let Mode::Inline { workers, .. } = &outbox.inner.mode else {
            return Ok(());
        };
        standalone::deliver(workers, &outbox.inner.routes, &Arc::new(row), deadline)
            .await
            .map_err(|reason| Error::NotPublished {
                component: outbox.inner.component.id(),
                seconds: timeout.as_secs(),
                reason,
            })
    });
    join_all(sends).await.into_iter().collect()
}

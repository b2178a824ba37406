//! Transactions that commit application writes together with outbox rows.
//!
//! An [inline](super) outbox has no transactions, so it publishes the events once the body has
//! returned.

use std::{fmt, sync::Arc, time::Duration};

use bson::Document;
use futures::{
    FutureExt,
    future::{BoxFuture, join_all},
};
use mongodb::{ClientSession, Collection, Database};
use toa_outbox_core::{
    error::{AsStdError, Error, Result},
    model::row::{Row, RowId},
    store::Store,
};
use toa_outbox_relay::relay::standalone;

use super::{
    Mode, Outbox, StagedRow,
    commit::{Session, TransactionContext, run_transaction, start_session},
};
use crate::client::{
    backlog::LimitMode,
    event::{Cancellation, Event},
};
use toa_outbox_mongodb::error::standalone_error;

/// The handle passed to the body of [`Outbox::transaction`].
pub struct Transaction {
    outbox: Outbox,
    session: Session,
    /// Reused when the body is retried, so that rows keep their ids.
    row_ids: Vec<RowId>,
    /// Events emitted in the current attempt.
    emitted: usize,
    /// Only `consume_once` handlers may exceed the limit, because a full backlog cannot drain
    /// unless they finish.
    pub(in crate::client) limit_mode: LimitMode,
    /// Events for outboxes that have no sink. One may be registered before the commit.
    unwritten: Vec<(Outbox, Event, RowId)>,
    staged: Vec<(Outbox, StagedRow)>,
    /// Rows to publish inline on a standalone server.
    inline_rows: Vec<(Outbox, Row)>,
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction")
            .field("outbox", &self.outbox)
            .finish_non_exhaustive()
    }
}

impl Transaction {
    /// Returns the session, which must be passed to every operation in the transaction.
    ///
    /// To abort, return an error from the body. Do not start another transaction on this session:
    /// the driver does not reveal that, so the events of the aborted one would be published too.
    pub fn session(&mut self) -> &mut ClientSession {
        &mut self.session
    }

    /// Returns the outbox's database.
    pub fn database(&self) -> &Database {
        &self.outbox.inner.database
    }

    /// Returns the component's entity collection.
    pub fn entities(&self) -> Collection<Document> {
        self.outbox.inner.entities.clone()
    }

    /// Writes `event` to the outbox in this transaction, and returns its id. It is published after
    /// the commit.
    ///
    /// # Errors
    ///
    /// - [`Error::TooLarge`], [`Error::Unencodable`] or [`Error::BacklogFull`] before the insert.
    /// - [`Error::IdTaken`] if a different event has the same [id](Event::id).
    /// - [`Error::Store`] if MongoDB fails. Return it from the body so that it can be retried.
    /// - [`Error::Unsupported`] on a standalone server, for an event
    ///   [scheduled](Event::not_before) for the future.
    pub async fn emit(&mut self, event: impl Into<Event>) -> Result<RowId> {
        let outbox = self.outbox.clone();
        self.emit_to(&outbox, event).await
    }

    /// Writes `event` to another outbox, which must use the same [`Client`](mongodb::Client).
    ///
    /// # Errors
    ///
    /// See [`emit`](Self::emit). Also returns [`Error::Unsupported`] if only one of the two
    /// outboxes was opened on a standalone server.
    pub async fn emit_to(&mut self, outbox: &Outbox, event: impl Into<Event>) -> Result<RowId> {
        if outbox.is_inline() != self.outbox.is_inline() {
            let inline = if outbox.is_inline() {
                outbox
            } else {
                &self.outbox
            };
            let problem = format!(
                "{} was opened while the server was standalone, so it cannot share a transaction \
                 with an outbox on a replica set; open it again",
                inline.inner.component.id()
            );
            return Err(Error::unsupported(inline.inner.database.name(), problem));
        }

        let event = event.into();
        // `next_id` returns the same ids in the same order when the body is retried.
        let generated = self.next_id();
        let id = event.id.clone().unwrap_or(generated);

        match outbox.inner.mode {
            // Both modes store rows. A writer has no relay, so another process delivers them.
            Mode::Relayed(..) | Mode::Writer(_) => {
                // An outbox without sinks needs no row. So queue the event, and write the queue
                // only if there is a sink. It is checked again before the commit, in case a sink
                // has registered meanwhile. `None` means that no event is being cancelled.
                self.unwritten.push((outbox.clone(), event, id.clone()));
                if outbox.has_sinks() {
                    self.write_rows(None).await?;
                }
            }
            Mode::Inline { .. } if event.is_delayed() => {
                let reason = "stores no rows, so events cannot be scheduled";
                return Err(standalone_error(&outbox.inner.database, reason));
            }
            Mode::Inline { .. } => {
                let content = super::prepare_content(&outbox.inner.component, event.content)?;
                let row = outbox.build_row(content, id.clone(), None)?;
                self.inline_rows.push((outbox.clone(), row));
            }
        }

        Ok(id)
    }

    /// Returns an id for the next event. It is the one that this position had in earlier attempts.
    fn next_id(&mut self) -> RowId {
        let index = self.emitted;
        self.emitted += 1;
        if index == self.row_ids.len() {
            self.row_ids.push(RowId::new());
        }
        self.row_ids[index].clone()
    }

    /// Cancels the [scheduled](Event::not_before) event with this [id](Event::id), which may have
    /// been emitted in this transaction. A cancelled id can be emitted again.
    ///
    /// Deletes the row if it is not due yet, and otherwise changes nothing. The result is
    /// [`Cancellation::Cancelled`] only if the event is due later than any transaction can last: in
    /// more than 90 seconds by default. That margin is the server's
    /// `transactionLifetimeLimitSeconds`, plus half of it, up to a minute, for the server to notice
    /// the expiry. The limit is read once. Without the `getParameter` privilege, it is assumed to
    /// be 60 seconds.
    ///
    /// Needs the `remove` privilege on the outbox collection.
    ///
    /// # Errors
    ///
    /// - [`Error::Store`] if MongoDB fails. Return it from the body so that it can be retried.
    /// - [`Error::Unsupported`] on a standalone server.
    pub async fn cancel(&mut self, id: &RowId) -> Result<Cancellation> {
        let outbox = self.outbox.clone();
        self.cancel_in(&outbox, id).await
    }

    /// Cancels an event of another outbox, which must use the same [`Client`](mongodb::Client).
    ///
    /// # Errors
    ///
    /// See [`cancel`](Self::cancel).
    pub async fn cancel_in(&mut self, outbox: &Outbox, id: &RowId) -> Result<Cancellation> {
        self.write_rows(Some((outbox, id))).await?;
        outbox.cancel(&mut self.session, id).await
    }

    /// Writes the unwritten events whose outbox has a sink, in the order they were emitted.
    ///
    /// Also writes an event that is about to be `cancelled`. Otherwise the cancellation would miss
    /// it, and it could still be written before the commit.
    async fn write_rows(&mut self, cancelled: Option<(&Outbox, &RowId)>) -> Result<()> {
        let mut index = 0;
        while let Some((outbox, event, _)) = self.unwritten.get(index) {
            let is_cancelled = cancelled.is_some_and(|(other, id)| {
                event.id.as_ref() == Some(id)
                    && other.inner.store.qualified_name() == outbox.inner.store.qualified_name()
            });
            if !is_cancelled && !outbox.has_sinks() {
                index += 1;
                continue;
            }

            let (outbox, event, id) = self.unwritten.remove(index);
            let staged = outbox
                .write_row(&mut self.session, event, id, self.limit_mode)
                .await?;
            self.staged.push((outbox, staged));
        }
        Ok(())
    }
}

impl TransactionContext for Transaction {
    fn session(&mut self) -> &mut Session {
        &mut self.session
    }

    fn reset(&mut self) {
        self.unwritten.clear();
        self.staged.clear();
        self.emitted = 0;
    }

    fn before_commit(&mut self) -> BoxFuture<'_, Result<()>> {
        self.write_rows(None).boxed()
    }
}

impl Outbox {
    /// Runs `body` in a transaction and publishes its events after the commit.
    ///
    /// The body may be retried until the [timeout](crate::Settings::transaction_timeout), so it
    /// must have no side effects outside the transaction. Rows keep their ids across retries. The
    /// commit always uses majority write concern. An error or panic aborts the transaction.
    ///
    /// Use an `async move` closure. One that borrows fails to compile inside `tokio::spawn` with
    /// "not general enough" (rust-lang/rust#96865).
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
    /// On a standalone server, the body runs once and is not rolled back if it fails.
    ///
    /// ```no_run
    /// # use bson::doc;
    /// # use toa_outbox::{Event, Outbox, Result};
    /// # async fn example(pots: Outbox) -> Result<()> {
    /// let event_id = pots.transaction(async move |tx| {
    ///     let pot = doc! { "_id": 1, "_version": 1, "material": "glass" };
    ///     tx.entities().insert_one(&pot).session(tx.session()).await?;
    ///     tx.emit(Event::created(pot)).await
    /// })
    /// .await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the body's error, [`Error::Store`] if the transaction cannot start or commit,
    /// [`Error::OutcomeUnknown`], or [`Error::NotPublished`] on a standalone server.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts the transaction in the background, unless the commit was sent.
    pub async fn transaction<T, E, F, M>(&self, mut body: F) -> Result<T, E>
    where
        F: AsyncFnMut(&mut Transaction) -> Result<T, E>,
        E: From<Error> + AsStdError<M>,
    {
        let collection = self.inner.store.qualified_name();
        let mut tx = Transaction {
            outbox: self.clone(),
            session: start_session(self.inner.database.client(), &collection).await?,
            // The ids generated so far, which a retry of the body reuses. `emitted` counts the
            // events of the current attempt.
            row_ids: Vec::new(),
            emitted: 0,
            limit_mode: LimitMode::Enforce,
            // Events that have no row yet, because their outbox has no sink.
            unwritten: Vec::new(),
            staged: Vec::new(),
            inline_rows: Vec::new(),
        };

        let timeout = self.inner.settings.transaction_timeout;
        if !self.is_inline() {
            let value = run_transaction(&collection, timeout, &mut tx, &mut body).await?;
            for (outbox, staged) in tx.staged {
                // `staged` holds the rows that the body inserted. A majority has acknowledged the
                // commit, so send them now. A writer has no relay, and leaves them to another
                // process.
                if let Mode::Relayed(_, attached) = &outbox.inner.mode {
                    staged.send(attached);
                }
            }
            return Ok(value);
        }

        // A standalone server has no transactions and stores no rows.
        let value = body(&mut tx).await?;
        publish_inline(tx.inline_rows, timeout).await?;
        Ok(value)
    }
}

/// Delivers all rows concurrently, waits for every result, and returns the first error.
async fn publish_inline(rows: Vec<(Outbox, Row)>, timeout: Duration) -> Result<()> {
    let deadline = tokio::time::Instant::now() + timeout;
    let sends = rows.into_iter().map(|(outbox, row)| async move {
        let Mode::Inline { workers, .. } = &outbox.inner.mode else {
            return Ok(());
        };
        standalone::deliver(workers, &outbox.inner.routes, &Arc::new(row), deadline)
            .await
            .map_err(|reason| {
                Error::not_published(outbox.inner.component.id(), timeout.as_secs(), reason)
            })
    });
    join_all(sends).await.into_iter().collect()
}

//! Consumer-side deduplication in a SQL table.

use std::{
    ptr,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use futures::future::BoxFuture;
use sqlx::{Pool, Transaction};
use toa_outbox_core::{
    error::{BoxError, Error, Result},
    routing::message::Message,
    settings::MIN_CONNECTIONS,
    sink::BatchError,
    util::lock::lock,
};
use toa_outbox_sql::{Inserted, SqlHandle, TableName, Writer, error::store_error};
use tokio::sync::Semaphore;

use super::SqlDatabase;
use crate::client::{
    builder::Builder,
    dedup::{InboxMessage, dedup_key},
};

const DEFAULT_TABLE: &str = "inbox";

/// In bytes. The longest key that MySQL can index.
const MAX_KEY_LEN: usize = 768;

/// Makes consumers idempotent by recording the messages they have handled. Cheap to clone.
///
/// ```no_run
/// # #[cfg(feature = "postgres")]
/// # async fn example(pool: sqlx::PgPool, message: toa_outbox::Message) -> Result<(), toa_outbox::BoxError> {
/// let inbox = toa_outbox::SqlInbox::open(&pool).await?;
///
/// let mut tx = pool.begin().await?;
/// if inbox.claim(&mut tx, "billing", &message).await? {
///     sqlx::query("INSERT INTO bills (order_id) VALUES (7)").execute(&mut *tx).await?;
/// }
/// tx.commit().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct SqlInbox<DB: SqlDatabase> {
    pool: Pool<DB>,
    writer: Writer,
}

impl<DB: SqlDatabase> Clone for SqlInbox<DB> {
    fn clone(&self) -> Self {
        Self {
            pool: self.pool.clone(),
            writer: self.writer.clone(),
        }
    }
}

impl<DB: SqlDatabase> SqlInbox<DB> {
    /// Opens the table `inbox`, and creates it if it is missing.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Unsupported`] if the table has a different schema, and [`Error::Store`] if
    /// the database fails.
    pub async fn open(pool: &Pool<DB>) -> Result<Self> {
        Self::open_in(pool, DEFAULT_TABLE).await
    }

    /// Opens an inbox in `table`, which may be qualified with a schema.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`] for an invalid name. See also [`open`](Self::open).
    pub async fn open_in(pool: &Pool<DB>, table: &str) -> Result<Self> {
        let name = TableName::parse(table)?;
        let database = SqlHandle::beside(pool, name.schema.as_deref(), MIN_CONNECTIONS)?;
        database.ensure_inbox(&name.table).await?;
        Ok(Self {
            pool: pool.clone(),
            writer: Writer::new(DB::DIALECT, &name),
        })
    }

    /// Records in `transaction` that `consumer` handles `message`. Returns `false` if it already
    /// has. Waits for a concurrent transaction that has claimed the same message.
    ///
    /// # Errors
    ///
    /// Returns [`Error::MissingMessageId`] if the message has no row id or label, or `consumer` is
    /// empty or contains `/`. Roll back after [`Error::Store`].
    pub async fn claim(
        &self,
        transaction: &mut Transaction<'_, DB>,
        consumer: &str,
        message: &impl InboxMessage,
    ) -> Result<bool> {
        let key = message_key(consumer, message)?;
        Ok(self.writer.insert_key(DB::erase(transaction), &key).await? == Inserted::New)
    }

    /// Deletes the records that are older than `age`, and returns their number. Nothing else
    /// deletes them. Choose an age beyond any redelivery or replay, such as 30 days.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the database fails.
    pub async fn prune(&self, age: Duration) -> Result<u64> {
        let to_error = |error| store_error("opening a connection", &self.writer.name, error);
        let mut connection = self.pool.acquire().await.map_err(to_error)?;
        self.writer.prune(DB::erase(&mut connection), age).await
    }
}

fn message_key(consumer: &str, message: &impl InboxMessage) -> Result<String> {
    let key = dedup_key(consumer, message)?;
    if key.len() > MAX_KEY_LEN {
        let missing = "consumer, component, label and id together exceed 768 bytes";
        return Err(Error::missing_message_id(consumer.to_owned(), missing));
    }
    Ok(key)
}

/// Returns the permits that all handlers on `pool` share, for half of its connections. The holder
/// must keep `pool` alive, because its address identifies it.
fn handler_budget<DB: SqlDatabase>(pool: &Pool<DB>) -> Arc<Semaphore> {
    static BUDGETS: Mutex<Vec<(usize, Weak<Semaphore>)>> = Mutex::new(Vec::new());

    let key = ptr::from_ref(pool.options()).addr();
    let mut budgets = lock(&BUDGETS);
    budgets.retain(|(_, budget)| budget.strong_count() > 0);

    if let Some((_, budget)) = budgets.iter().find(|(other, _)| *other == key)
        && let Some(budget) = budget.upgrade()
    {
        return budget;
    }

    let permits = (pool.options().get_max_connections() / 2).max(1);
    let budget = Arc::new(Semaphore::new(permits as usize));
    budgets.push((key, Arc::downgrade(&budget)));
    budget
}

impl<DB: SqlDatabase> Builder<Pool<DB>> {
    /// Adds a handler like [`consume`](Self::consume) whose database writes take effect only once.
    ///
    /// They commit together with a [`SqlInbox`] record in the table `inbox`, on a connection of
    /// the caller's pool. All such handlers together use at most half of that pool. To emit events
    /// from the handler, capture a [writer](crate::SqlOutbox::writer) that has no backlog limit.
    pub fn consume_once(
        mut self,
        name: impl Into<String>,
        pattern: impl Into<String>,
        handler: impl for<'a> Fn(
            &'a mut Transaction<'static, DB>,
            Message,
        ) -> BoxFuture<'a, Result<(), BoxError>>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        self.needs_inbox = true;
        let name = name.into();
        let table = TableName {
            schema: None,
            table: DEFAULT_TABLE.into(),
        };
        let shared = Arc::new((
            name.clone(),
            handler_budget(&self.database),
            self.database.clone(),
            Writer::new(DB::DIALECT, &table),
            handler,
        ));

        self.consume(name, pattern, move |message| {
            let shared = shared.clone();
            async move {
                let (consumer, budget, pool, inbox, handler) = &*shared;
                let key = message_key(consumer, &message)?;
                // The permits limit the handlers to half of the pool, and leave the other half to
                // the application.
                let _permit = budget.acquire().await?;

                // `unavailable` keeps a database outage from using up the message's attempts.
                let mut tx = pool
                    .begin_with(DB::DIALECT.begin())
                    .await
                    .map_err(BatchError::unavailable)?;

                // Record the message in the inbox. If the record exists, the message is a
                // duplicate, and is acknowledged without running the handler.
                let claim = inbox.insert_key(DB::erase(&mut tx), &key).await;
                if claim.map_err(BatchError::unavailable)? == Inserted::New {
                    handler(&mut tx, message).await?;

                    // Committing a transaction that the server has aborted reports success, so
                    // check that the inbox record is still there.
                    if !inbox.has_key(DB::erase(&mut tx), &key).await? {
                        let problem = "the handler ignored an error that aborted its transaction";
                        return Err(problem.into());
                    }
                }

                Ok(tx.commit().await?)
            }
        })
    }
}

//! A transaction with everything that the drivers' rules ask for around it.
//!
//! The rules are those of the drivers' convenient API for transactions: an error labelled transient runs
//! the body again, an unknown outcome of the commit repeats the commit alone, both within a deadline.
//! <https://github.com/mongodb/specifications/blob/master/source/transactions-convenient-api/transactions-convenient-api.md>

use std::{
    error::Error as StdError,
    panic::AssertUnwindSafe,
    sync::Arc,
    time::{Duration, Instant},
};

use backon::{BackoffBuilder, ExponentialBuilder};
use bson::{Document, doc};
use futures::FutureExt;
use mongodb::{
    Client, ClientSession,
    error::{Error as DriverError, TRANSIENT_TRANSACTION_ERROR, UNKNOWN_TRANSACTION_COMMIT_RESULT},
    options::WriteConcern,
};
use tokio::{
    runtime::Handle,
    sync::{Mutex, OwnedMutexGuard},
};

use crate::{
    error::{AsStdError, Error, Result},
    store::primary,
};

/// How often a body is run again although its error does not tell why the server ended the transaction.
const UNEXPLAINED: u32 = 5;

/// A session for transactions. If its owner is dropped in a transaction, the [guard](TransactionGuard) still has the session, and ends that.
pub(crate) type Session = OwnedMutexGuard<ClientSession>;

/// Starts a session. `collection` is named in errors.
pub(crate) async fn session(client: &Client, collection: &str) -> Result<Session> {
    let started = client.start_session().await;
    let session = started.map_err(|error| Error::store("starting a session", collection, error))?;
    // Nobody else has it yet.
    Ok(Arc::new(Mutex::new(session)).lock_owned().await)
}

/// What the body of a transaction works with.
pub(crate) trait InTransaction {
    fn session(&mut self) -> &mut Session;

    /// The body runs, for the first time or again.
    fn begins(&mut self) {}
}

/// Runs `body` until it has succeeded and is committed, by a majority, or the time is over. `collection` is named in errors.
///
/// # Errors
///
/// What the body returned, and what keeps the transaction from being started or committed.
pub(crate) async fn commit<C, T, E, F, M>(
    collection: &str,
    patience: Duration,
    context: &mut C,
    body: &mut F,
) -> Result<T, E>
where
    C: InTransaction,
    F: AsyncFnMut(&mut C) -> Result<T, E>,
    E: From<Error> + AsStdError<M>,
{
    let mut attempts = Attempts::within(patience);
    let mut unexplained = 0;
    let mut guard = TransactionGuard {
        session: OwnedMutexGuard::mutex(context.session()).clone(),
        collection: collection.to_owned(),
        patience,
        is_over: false,
    };
    let ended = loop {
        context.begins();
        if let Err(error) = start(collection, patience, context.session()).await {
            break Err(error.into());
        }
        let (error, is_transient) = match AssertUnwindSafe(body(context)).catch_unwind().await {
            Ok(Ok(value)) => {
                match end(collection, patience, context.session(), &mut attempts).await {
                    Ok(()) => break Ok(value),
                    Err(error) => {
                        let is_transient = error.is_transient();
                        (error.into(), is_transient)
                    }
                }
            }
            Ok(Err(error)) => {
                let is_transient = match transient_label(error.as_std_error()) {
                    Some(is_transient) => {
                        abort(context.session()).await;
                        is_transient
                    }
                    None => {
                        unexplained += 1;
                        abort_or_ended(context.session()).await && unexplained <= UNEXPLAINED
                    }
                };
                (error, is_transient)
            }
            Err(panic) => {
                abort(context.session()).await;
                std::panic::resume_unwind(panic);
            }
        };
        if !is_transient || !attempts.again().await {
            break Err(error);
        }
    };
    guard.is_over = true;
    ended
}

/// Ends the transaction if this is dropped before the transaction is over, as when a web service drops the request of a client that has gone.
struct TransactionGuard {
    session: Arc<Mutex<ClientSession>>,
    collection: String,
    patience: Duration,
    is_over: bool,
}

impl Drop for TransactionGuard {
    fn drop(&mut self) {
        // Without a runtime, nobody can ask the server to end it. The server does so by itself after a minute.
        if !self.is_over
            && let Ok(runtime) = Handle::try_current()
        {
            let (session, collection) =
                (self.session.clone(), std::mem::take(&mut self.collection));
            runtime.spawn(give_up(session, collection, self.patience));
        }
    }
}

/// Ends a transaction whose body was dropped.
///
/// The driver aborts it only if the server has answered its first operation. If that operation was still on its way, the server carries it out all
/// the same, and keeps its locks for a minute. So the session begins another transaction, for which the server ends the one before.
async fn give_up(session: Arc<Mutex<ClientSession>>, collection: String, patience: Duration) {
    // Its owner is dropped after the guard, and has the session until then.
    let mut session = session.lock().await;
    // This fails if the commit was on its way, or if there is no transaction.
    if session.abort_transaction().await.is_err() {
        return;
    }
    let Some((database, name)) = collection.split_once('.') else {
        return;
    };
    let rows = session
        .client()
        .database(database)
        .collection::<Document>(name);
    if start(&collection, patience, &mut session).await.is_ok() {
        // For the server, a transaction begins with its first operation, whatever comes of that.
        let begun = rows.find_one(doc! { "_id": null });
        let _ = begun.session(&mut *session).await;
        abort(&mut session).await;
    }
}

async fn start(collection: &str, patience: Duration, session: &mut ClientSession) -> Result<()> {
    let mut majority = WriteConcern::majority();
    // Without a limit, the server answers a commit only once a majority has it, however long that is away.
    majority.w_timeout = Some(patience);
    let started = session
        .start_transaction()
        // A transaction reads from the primary only, whatever the connection string says.
        .selection_criteria(primary())
        .write_concern(majority);
    let failed = |error| Error::store("starting a transaction", collection, error);
    started.await.map_err(failed)
}

/// Commits, and repeats the commit while its outcome is unknown.
async fn end(
    collection: &str,
    patience: Duration,
    session: &mut ClientSession,
    attempts: &mut Attempts,
) -> Result<()> {
    loop {
        let Err(error) = session.commit_transaction().await else {
            return Ok(());
        };
        if !error.contains_label(UNKNOWN_TRANSACTION_COMMIT_RESULT) {
            return Err(Error::store("committing a transaction", collection, error));
        }
        if !attempts.again().await {
            return Err(Error::OutcomeUnknown {
                collection: collection.to_owned(),
                seconds: patience.as_secs(),
                source: Box::new(error),
            });
        }
    }
}

/// Explicitly, since a session that is dropped aborts only some time later, and its locks with it.
async fn abort(session: &mut ClientSession) {
    // The server aborts by itself what it can no longer be told to.
    if let Err(error) = session.abort_transaction().await {
        tracing::debug!(%error, "aborting a transaction");
    }
}

/// Aborts, and says whether the server had ended the transaction already, as it does when one of its commands fails.
async fn abort_or_ended(session: &mut ClientSession) -> bool {
    // The driver's own method keeps the answer to itself.
    let admin = session.client().database("admin");
    let command = admin.run_command(doc! { "abortTransaction": 1 });
    let aborted = command.session(&mut *session).await;
    abort(session).await;
    aborted.is_err_and(|error| error.contains_label(TRANSIENT_TRANSACTION_ERROR))
}

/// Returns whether the driver error behind `error` is labelled `TransientTransactionError`, or
/// `None` if the source chain contains neither a driver error nor an [`Error`].
pub(super) fn transient_label(error: &(dyn StdError + 'static)) -> Option<bool> {
    if let Some(error) = error.downcast_ref::<Error>() {
        return Some(match error {
            Error::Refused(reason) => transient_label(reason.as_ref()).unwrap_or(false),
            _ => error.is_transient(),
        });
    }
    // A transparent wrapper around `Error` exposes only its source, which is boxed.
    let boxed = error.downcast_ref::<Box<DriverError>>().map(Box::as_ref);
    match boxed.or(error.downcast_ref()) {
        Some(driver) => Some(driver.contains_label(TRANSIENT_TRANSACTION_ERROR)),
        None => transient_label(error.source()?),
    }
}

/// Attempts with growing pauses within a deadline.
struct Attempts {
    until: Instant,
    waits: backon::ExponentialBackoff,
}

impl Attempts {
    fn within(deadline: Duration) -> Self {
        let waits = ExponentialBuilder::default()
            .with_min_delay(Duration::from_millis(5))
            .with_max_delay(Duration::from_millis(500))
            .with_factor(1.5)
            .without_max_times()
            .with_jitter()
            .build();
        Self {
            until: Instant::now() + deadline,
            waits,
        }
    }

    /// Waits for the next attempt; false if the deadline has passed.
    async fn again(&mut self) -> bool {
        let wait = self.waits.next().unwrap_or_default();
        if Instant::now() + wait >= self.until {
            return false;
        }
        tokio::time::sleep(wait).await;
        true
    }
}

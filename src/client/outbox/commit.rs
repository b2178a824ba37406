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
const MAX_UNKNOWN_RETRIES: u32 = 5;

/// A session for transactions. If its owner is dropped in a transaction, the [guard](TransactionGuard) still has the session, and ends that.
pub(crate) type Session = OwnedMutexGuard<ClientSession>;

/// Starts a session. `collection` is named in errors.
pub(crate) async fn start_session(client: &Client, collection: &str) -> Result<Session> {
    let result = client.start_session().await;
    let session = result.map_err(|error| Error::store("starting a session", collection, error))?;
    // Nobody else has it yet.
    Ok(Arc::new(Mutex::new(session)).lock_owned().await)
}

/// What the body of a transaction works with.
pub(crate) trait TransactionContext {
    fn session(&mut self) -> &mut Session;

    /// The body runs, for the first time or again.
    fn reset(&mut self) {}
}

/// Runs `body` until it has succeeded and is committed, by a majority, or the time is over. `collection` is named in errors.
///
/// # Errors
///
/// What the body returned, and what keeps the transaction from being started or committed.
pub(crate) async fn run_transaction<C, T, E, F, M>(
    collection: &str,
    timeout: Duration,
    context: &mut C,
    body: &mut F,
) -> Result<T, E>
where
    C: TransactionContext,
    F: AsyncFnMut(&mut C) -> Result<T, E>,
    E: From<Error> + AsStdError<M>,
{
    let mut backoff = RetryBackoff::new(timeout);
    let mut unknown_errors = 0;
    let mut guard = TransactionGuard {
        session: OwnedMutexGuard::mutex(context.session()).clone(),
        collection: collection.to_owned(),
        timeout,
        is_finished: false,
    };
    let result = loop {
        context.reset();
        if let Err(error) = begin(collection, timeout, context.session()).await {
            break Err(error.into());
        }
        let (error, is_transient) = match AssertUnwindSafe(body(context)).catch_unwind().await {
            Ok(Ok(value)) => {
                match commit_with_retry(collection, timeout, context.session(), &mut backoff).await
                {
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
                        unknown_errors += 1;
                        abort_and_check(context.session()).await
                            && unknown_errors <= MAX_UNKNOWN_RETRIES
                    }
                };
                (error, is_transient)
            }
            Err(panic) => {
                abort(context.session()).await;
                std::panic::resume_unwind(panic);
            }
        };
        if !is_transient || !backoff.wait().await {
            break Err(error);
        }
    };
    guard.is_finished = true;
    result
}

/// Ends the transaction if this is dropped before the transaction is over, as when a web service drops the request of a client that has gone.
struct TransactionGuard {
    session: Arc<Mutex<ClientSession>>,
    collection: String,
    timeout: Duration,
    is_finished: bool,
}

impl Drop for TransactionGuard {
    fn drop(&mut self) {
        // Without a runtime, nobody can ask the server to end it. The server does so by itself after a minute.
        if !self.is_finished
            && let Ok(runtime) = Handle::try_current()
        {
            let (session, collection) =
                (self.session.clone(), std::mem::take(&mut self.collection));
            runtime.spawn(abort_dropped(session, collection, self.timeout));
        }
    }
}

/// Ends a transaction whose body was dropped.
///
/// The driver aborts it only if the server has answered its first operation. If that operation was still on its way, the server carries it out all
/// the same, and keeps its locks for a minute. So the session begins another transaction, for which the server ends the one before.
async fn abort_dropped(session: Arc<Mutex<ClientSession>>, collection: String, timeout: Duration) {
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
    if begin(&collection, timeout, &mut session).await.is_ok() {
        // For the server, a transaction begins with its first operation, whatever comes of that.
        let query = rows.find_one(doc! { "_id": null });
        let _ = query.session(&mut *session).await;
        abort(&mut session).await;
    }
}

async fn begin(collection: &str, timeout: Duration, session: &mut ClientSession) -> Result<()> {
    let mut majority = WriteConcern::majority();
    // Without a limit, the server answers a commit only once a majority has it, however long that is away.
    majority.w_timeout = Some(timeout);
    let action = session
        .start_transaction()
        // A transaction reads from the primary only, whatever the connection string says.
        .selection_criteria(primary())
        .write_concern(majority);
    let store_error = |error| Error::store("starting a transaction", collection, error);
    action.await.map_err(store_error)
}

/// Commits, and repeats the commit while its outcome is unknown.
async fn commit_with_retry(
    collection: &str,
    timeout: Duration,
    session: &mut ClientSession,
    backoff: &mut RetryBackoff,
) -> Result<()> {
    loop {
        let Err(error) = session.commit_transaction().await else {
            return Ok(());
        };
        if !error.contains_label(UNKNOWN_TRANSACTION_COMMIT_RESULT) {
            return Err(Error::store("committing a transaction", collection, error));
        }
        if !backoff.wait().await {
            return Err(Error::OutcomeUnknown {
                collection: collection.to_owned(),
                seconds: timeout.as_secs(),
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
async fn abort_and_check(session: &mut ClientSession) -> bool {
    // The driver's own method keeps the answer to itself.
    let admin = session.client().database("admin");
    let command = admin.run_command(doc! { "abortTransaction": 1 });
    let result = command.session(&mut *session).await;
    abort(session).await;
    result.is_err_and(|error| error.contains_label(TRANSIENT_TRANSACTION_ERROR))
}

/// Returns whether the driver error behind `error` is labelled `TransientTransactionError`, or
/// `None` if the source chain contains neither a driver error nor an [`Error`].
pub(super) fn transient_label(error: &(dyn StdError + 'static)) -> Option<bool> {
    if let Some(error) = error.downcast_ref::<Error>() {
        return Some(match error {
            Error::Aborted(reason) => transient_label(reason.as_ref()).unwrap_or(false),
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
struct RetryBackoff {
    deadline: Instant,
    delays: backon::ExponentialBackoff,
}

impl RetryBackoff {
    fn new(timeout: Duration) -> Self {
        let delays = ExponentialBuilder::default()
            .with_min_delay(Duration::from_millis(5))
            .with_max_delay(Duration::from_millis(500))
            .with_factor(1.5)
            .without_max_times()
            .with_jitter()
            .build();
        Self {
            deadline: Instant::now() + timeout,
            delays,
        }
    }

    /// Waits for the next attempt; false if the deadline has passed.
    async fn wait(&mut self) -> bool {
        let delay = self.delays.next().unwrap_or_default();
        if Instant::now() + delay >= self.deadline {
            return false;
        }
        tokio::time::sleep(delay).await;
        true
    }
}

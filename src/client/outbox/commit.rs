//! The transaction retry loop, following MongoDB's convenient transactions API.
//!
//! Until the deadline, a transient error retries the body and an unknown result retries the commit.
//! <https://github.com/mongodb/specifications/blob/master/source/transactions-convenient-api/transactions-convenient-api.md>

use std::{
    error::Error as StdError,
    panic::AssertUnwindSafe,
    sync::Arc,
    time::{Duration, Instant},
};
use toa_outbox_mongodb::{
    error::{is_transient, store_error},
    primary,
};

use backon::{BackoffBuilder, ExponentialBuilder};
use bson::{Document, doc};
use futures::{
    FutureExt,
    future::{BoxFuture, ready},
};
use mongodb::{
    Client, ClientSession,
    error::{
        Error as DriverError, ErrorKind, TRANSIENT_TRANSACTION_ERROR,
        UNKNOWN_TRANSACTION_COMMIT_RESULT,
    },
    options::WriteConcern,
};
use toa_outbox_core::error::{
    AsStdError, Error, Result,
    mongo::{code, codes::NO_SUCH_TRANSACTION},
};
use tokio::{
    runtime::Handle,
    sync::{Mutex, OwnedMutexGuard},
};

/// Retry limit for a body whose error hides why the server aborted the transaction.
const MAX_UNKNOWN_RETRIES: u32 = 5;

/// How many attempts in a row may find that the server has aborted their transaction, although the
/// body has not returned the error that caused it.
const MAX_SILENT_ABORTS: u32 = 10;

/// A session shared with [`TransactionGuard`], which aborts the transaction on cancellation.
pub(crate) type Session = OwnedMutexGuard<ClientSession>;

/// Starts a session. `collection` is only used in errors.
pub(crate) async fn start_session(client: &Client, collection: &str) -> Result<Session> {
    let result = client.start_session().await;
    let session = result.map_err(|error| store_error("starting a session", collection, error))?;
    Ok(Arc::new(Mutex::new(session)).lock_owned().await)
}

/// The state passed to a transaction body.
pub(crate) trait TransactionContext {
    fn session(&mut self) -> &mut Session;

    /// Called before each attempt.
    fn reset(&mut self) {}

    /// Called after the body has succeeded. An error fails the attempt like one from the body.
    fn before_commit(&mut self) -> BoxFuture<'_, Result<()>> {
        ready(Ok(())).boxed()
    }
}

/// Runs `body` in a transaction and commits it with majority write concern. After a transient
/// error in either, runs `body` again with backoff, until `timeout`.
///
/// `collection` is `<database>.<collection>`. Dropping the future aborts the transaction.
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
    let mut silent_aborts = 0;
    // The guard shares the session, and aborts the transaction if dropped before `is_finished`.
    let mut guard = TransactionGuard {
        session: OwnedMutexGuard::mutex(context.session()).clone(),
        collection: collection.to_owned(),
        timeout,
        is_finished: false,
    };

    let result = loop {
        // Forget what the previous attempt has recorded, such as its emitted events.
        context.reset();
        if let Err(error) = begin(collection, timeout, context.session()).await {
            break Err(error.into());
        }

        let (error, may_retry) = match run_body(context, body).await {
            Ok(value) => {
                let session = context.session();
                match commit_with_retry(collection, timeout, session, &mut backoff).await {
                    Ok(()) => break Ok(value),
                    Err(error) => {
                        let is_transient = is_transient(&error);
                        (error.into(), is_transient)
                    }
                }
            }
            Err(error) => {
                // `label` tells whether the error is transient. It is `None` if the body's error
                // type hides the driver's error. In that case, `abort_failed` allows a retry only
                // if the server had already aborted the transaction, as it does after a transient
                // error. That is a guess, so `unknown_errors` limits such retries.
                let label = transient_label(error.as_std_error());
                let may_retry = abort_failed(context.session(), label, &mut unknown_errors).await;
                (error, may_retry)
            }
        };

        silent_aborts = if is_already_aborted(error.as_std_error()) {
            silent_aborts + 1
        } else {
            0
        };
        if silent_aborts == MAX_SILENT_ABORTS {
            break Err(silent_abort_error(collection).into());
        }

        // `wait` sleeps before the next attempt, and returns `false` once the time is up.
        if !may_retry || !backoff.wait().await {
            break Err(error);
        }
    };

    guard.is_finished = true;
    result
}

/// Runs one attempt, up to its commit. If that panics, aborts the transaction before unwinding.
async fn run_body<C, T, E, F>(context: &mut C, body: &mut F) -> Result<T, E>
where
    C: TransactionContext,
    F: AsyncFnMut(&mut C) -> Result<T, E>,
    E: From<Error>,
{
    let attempt = async {
        let value = body(context).await?;
        context.before_commit().await?;
        Ok(value)
    };

    match AssertUnwindSafe(attempt).catch_unwind().await {
        Ok(result) => result,
        Err(panic) => {
            abort(context.session()).await;
            std::panic::resume_unwind(panic);
        }
    }
}

/// Aborts a transaction whose body has failed, and returns `true` if the body may run again.
///
/// `label` is the [`transient_label`] of the error. If there is none, the server is asked instead,
/// and `unknown_errors` limits how often its answer counts.
async fn abort_failed(
    session: &mut ClientSession,
    label: Option<bool>,
    unknown_errors: &mut u32,
) -> bool {
    if let Some(is_transient) = label {
        abort(session).await;
        return is_transient;
    }

    *unknown_errors += 1;
    abort_and_check(session).await && *unknown_errors <= MAX_UNKNOWN_RETRIES
}

/// Aborts the transaction in the background if its future is dropped.
struct TransactionGuard {
    session: Arc<Mutex<ClientSession>>,
    collection: String,
    timeout: Duration,
    is_finished: bool,
}

impl Drop for TransactionGuard {
    fn drop(&mut self) {
        // Without a runtime, the server aborts the transaction itself after a minute.
        if !self.is_finished
            && let Ok(runtime) = Handle::try_current()
        {
            let session = self.session.clone();
            let collection = self.collection.clone();
            runtime.spawn(abort_dropped(session, collection, self.timeout));
        }
    }
}

/// Aborts a cancelled transaction.
///
/// The driver skips the abort if the first operation is still in flight, so the server would hold
/// its locks for a minute. Starting another transaction on the session makes the server abort it.
async fn abort_dropped(session: Arc<Mutex<ClientSession>>, collection: String, timeout: Duration) {
    // Waits for the session's owner, which is dropped after the guard.
    let mut session = session.lock().await;
    // Fails if the commit was already sent or there is no transaction.
    if session.abort_transaction().await.is_err() {
        return;
    }

    let Some((database, name)) = collection.split_once('.') else {
        return;
    };
    let database = session.client().database(database);
    let rows = database.collection::<Document>(name);
    if begin(&collection, timeout, &mut session).await.is_ok() {
        // The server starts a transaction only on its first operation, even a failed one.
        let query = rows.find_one(doc! { "_id": null });
        let _ = query.session(&mut *session).await;
        abort(&mut session).await;
    }
}

async fn begin(collection: &str, timeout: Duration, session: &mut ClientSession) -> Result<()> {
    let mut majority = WriteConcern::majority();
    // Without a timeout, the commit blocks for as long as no majority is available.
    majority.w_timeout = Some(timeout);
    let action = session
        .start_transaction()
        // Transactions must read from the primary, so override the client's read preference.
        .selection_criteria(primary())
        .write_concern(majority);
    let to_error = |error| store_error("starting a transaction", collection, error);
    action.await.map_err(to_error)
}

/// Fails if `session` has no open transaction, so that a write would commit on its own.
pub(super) async fn require_transaction(session: &mut ClientSession, database: &str) -> Result<()> {
    // The driver reveals its state only by refusing a second transaction. No request is sent.
    let probe = session.start_transaction();
    match probe.write_concern(WriteConcern::majority()).await {
        Ok(()) => abort(session).await,
        Err(error) if matches!(*error.kind, ErrorKind::Transaction { .. }) => return Ok(()),
        Err(error) => return Err(store_error("checking the transaction", database, error)),
    }

    let problem = "the session has no open transaction; start one, or retry it if it was aborted";
    Err(Error::unsupported(database, problem))
}

/// Commits, retrying while the outcome is unknown.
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
            return Err(store_error("committing a transaction", collection, error));
        }

        if !backoff.wait().await {
            return Err(Error::outcome_unknown(
                collection.to_owned(),
                timeout.as_secs(),
                Box::new(error),
            ));
        }
    }
}

/// Aborts explicitly, because a dropped session releases its locks only later.
async fn abort(session: &mut ClientSession) {
    // If this fails, the server times the transaction out.
    if let Err(error) = session.abort_transaction().await {
        tracing::debug!(%error, "failed to abort transaction");
    }
}

/// Aborts, and returns `true` if the server had already done so after a failed command.
async fn abort_and_check(session: &mut ClientSession) -> bool {
    // `abort_transaction` discards the server's reply, so send the command directly.
    let admin = session.client().database("admin");
    let command = admin.run_command(doc! { "abortTransaction": 1 });
    let result = command.session(&mut *session).await;
    abort(session).await;
    result.is_err_and(|error| error.contains_label(TRANSIENT_TRANSACTION_ERROR))
}

/// Returns whether the driver error behind `error` is labelled `TransientTransactionError`, or
/// `None` if the source chain contains neither a driver error nor an [`Error`].
pub(crate) fn transient_label(error: &(dyn StdError + 'static)) -> Option<bool> {
    if let Some(error) = error.downcast_ref::<Error>() {
        return Some(match error {
            Error::Aborted(reason) => transient_label(reason.as_ref()).unwrap_or(false),
            _ => is_transient(error),
        });
    }
    match as_driver_error(error) {
        Some(driver) => Some(driver.contains_label(TRANSIENT_TRANSACTION_ERROR)),
        None => transient_label(error.source()?),
    }
}

/// Returns `true` if `error` says that an earlier failure has aborted the transaction.
fn is_already_aborted(error: &(dyn StdError + 'static)) -> bool {
    if let Some(Error::Aborted(reason)) = error.downcast_ref() {
        return is_already_aborted(reason.as_ref());
    }
    match as_driver_error(error) {
        Some(driver) => code(driver) == Some(NO_SUCH_TRANSACTION),
        None => error.source().is_some_and(is_already_aborted),
    }
}

fn as_driver_error<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a DriverError> {
    // A transparent wrapper around `Error` exposes only its source, which may be boxed.
    let boxed = error.downcast_ref::<Box<DriverError>>().map(Box::as_ref);
    boxed.or(error.downcast_ref())
}

fn silent_abort_error(collection: &str) -> Error {
    let (database, _) = collection.split_once('.').unwrap_or((collection, ""));
    let problem = format!(
        "MongoDB aborted the transaction {MAX_SILENT_ABORTS} times in a row, probably because its \
         body ignores an error, such as a duplicate key; a failed write aborts the transaction, so \
         return the error, or avoid it with an upsert"
    );
    Error::unsupported(database, problem)
}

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

    /// Sleeps until the next attempt, or returns `false` if it would start after the deadline.
    async fn wait(&mut self) -> bool {
        let delay = self.delays.next().unwrap_or_default();
        if Instant::now() + delay >= self.deadline {
            return false;
        }
        tokio::time::sleep(delay).await;
        true
    }
}

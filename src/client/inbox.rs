//! Consumer-side deduplication of redelivered messages.
//!
//! A record of each message commits with the handler's writes. Concurrent duplicates conflict on
//! that record, so only one commits. The Node and Python packages use the same record format.

use std::time::Duration;

use bson::{DateTime, Document, doc};
use futures::TryStreamExt;
use mongodb::{ClientSession, Collection, Database, IndexModel};
use toa_outbox_core::error::{
    AsStdError, Error, Result,
    mongo::{
        code,
        codes::{INDEX_OPTIONS_CONFLICT, NAMESPACE_NOT_FOUND},
        is_refused,
    },
};
use toa_outbox_mongodb::{
    connection::server::Hello,
    error::{standalone_error, store_error},
    ttl_index,
};

use crate::client::{
    dedup::{InboxMessage, dedup_key},
    outbox::commit::{Session, TransactionContext, run_transaction, start_session},
};

const DEFAULT_COLLECTION: &str = "inbox";

/// Long enough to cover most manual replays.
const RETENTION: Duration = Duration::from_hours(30 * 24);

const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// Makes consumers idempotent by recording the messages they have handled. Cheap to clone.
///
/// ```no_run
/// # use {lapin::message::Delivery, mongodb::Database, toa_outbox::Result};
/// # async fn example(shop: Database, delivery: Delivery) -> Result<()> {
/// use toa_outbox::Inbox;
///
/// let inbox = Inbox::open(&shop).await?;
/// let bills = shop.collection("bills");
/// let done = inbox.once("billing", &delivery.properties, async |session| {
///     let bill = bson::doc! { "order": 7 };
///     bills.insert_one(bill).session(session).await?;
///     Ok::<_, toa_outbox::Error>(())
/// });
/// if done.await?.is_none() {
///     println!("skipped a duplicate");
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Inbox {
    records: Collection<Document>,
}

impl Inbox {
    /// Opens the `inbox` collection in `database`.
    ///
    /// Records expire after 30 days, unless the collection already has a TTL index on `at`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Unsupported`] on a standalone server, if the collection holds unrelated
    /// documents, or if the TTL index is missing and the user cannot create it. Returns
    /// [`Error::Store`] if MongoDB fails.
    pub async fn open(database: &Database) -> Result<Self> {
        Self::open_in(database, DEFAULT_COLLECTION).await
    }

    /// Opens an inbox in the given collection.
    ///
    /// # Errors
    ///
    /// See [`open`](Self::open).
    pub async fn open_in(database: &Database, collection: &str) -> Result<Self> {
        let records = database.collection::<Document>(collection);
        let inbox = Self { records };
        if !Hello::fetch(database).await?.supports_transactions() {
            let reason = "has no transactions, which an inbox needs";
            return Err(standalone_error(database, reason));
        }

        // The TTL index would delete the documents of a collection that is used for something else.
        let to_error = |error| store_error("opening an inbox", inbox.namespace(), error);
        let sample = inbox.records.find_one(doc! {}).await.map_err(to_error)?;
        if sample.is_some_and(|document| !is_inbox_record(&document)) {
            let problem = format!(
                "collection {collection} contains documents that are not inbox records; choose \
                 another with `Inbox::open_in`"
            );
            return Err(Error::unsupported(database.name(), problem));
        }

        match inbox.records.create_index(ttl_index(RETENTION)).await {
            // The index exists with other options, such as a custom retention period. Keep it.
            Err(error) if code(&error) == Some(INDEX_OPTIONS_CONFLICT) => {}
            // This user may not create indexes, which is fine if an administrator has done it.
            Err(error) if is_refused(&error) => inbox.require_ttl_index().await?,
            Err(error) => return Err(to_error(error)),
            Ok(_) => {}
        }
        Ok(inbox)
    }

    /// Fails unless the TTL index exists and the user can list it.
    async fn require_ttl_index(&self) -> Result<()> {
        let indexes = async {
            let indexes = self.records.list_indexes().await?;
            indexes.try_collect::<Vec<IndexModel>>().await
        };
        let indexes = match indexes.await {
            Ok(indexes) => indexes,
            // Treat a missing privilege or collection as a missing index, since the error below
            // gives the remedy for both.
            Err(error) if is_refused(&error) || code(&error) == Some(NAMESPACE_NOT_FOUND) => {
                Vec::new()
            }
            Err(error) => return Err(store_error("opening an inbox", self.namespace(), error)),
        };

        let is_ttl = |index: &IndexModel| {
            let options = index.options.as_ref();
            index.keys.contains_key("at")
                && options.is_some_and(|options| options.expire_after.is_some())
        };
        if indexes.iter().any(is_ttl) {
            return Ok(());
        }

        let problem = format!(
            "cannot create the inbox's TTL index; ask an administrator to run: \
             db.getCollection('{}').createIndex({{ at: 1 }}, {{ expireAfterSeconds: {} }}); \
             if the index exists, grant this user the listIndexes privilege",
            self.records.name().escape_debug(),
            RETENTION.as_secs(),
        );
        Err(Error::unsupported(self.records.namespace().db, problem))
    }

    /// Runs `handler` in a transaction, unless `consumer` has already handled `message`.
    ///
    /// Returns `None` for a duplicate, which can be acknowledged. The handler may be retried for up
    /// to 10 seconds, as in [`Outbox::transaction`](crate::Outbox::transaction). If it fails, the
    /// message is not recorded and can be redelivered.
    ///
    /// # Errors
    ///
    /// Returns the handler's error, a transaction error, or [`Error::MissingMessageId`] if the
    /// message has no row id or label, or `consumer` is empty or contains `/`.
    pub async fn once<T, E, F, M>(
        &self,
        consumer: &str,
        message: &impl InboxMessage,
        mut handler: F,
    ) -> Result<Option<T>, E>
    where
        F: AsyncFnMut(&mut ClientSession) -> Result<T, E>,
        E: From<Error> + AsStdError<M>,
    {
        let key = dedup_key(consumer, message)?;
        let namespace = self.namespace();
        let mut session = start_session(self.records.client(), &namespace).await?;

        let inbox = self.clone();
        // `async move` keeps the future spawnable; see `Outbox::transaction`.
        let mut body = async move |session: &mut Session| {
            if inbox.insert_key(session, &key).await? {
                handler(session).await.map(Some)
            } else {
                Ok(None)
            }
        };
        run_transaction(&namespace, TRANSACTION_TIMEOUT, &mut session, &mut body).await
    }

    /// Records the key of a message in the session's transaction. Returns `false` for a duplicate.
    pub(super) async fn insert_key(&self, session: &mut ClientSession, key: &str) -> Result<bool> {
        let update = doc! { "$setOnInsert": { "at": DateTime::now() } };
        let result = self
            .records
            .update_one(doc! { "_id": key }, update)
            .upsert(true)
            .session(session)
            .await;
        let to_error = |error| store_error("recording a message", self.namespace(), error);
        Ok(result.map_err(to_error)?.matched_count == 0)
    }

    pub(super) async fn is_reachable(&self) -> bool {
        let database = self.records.client().database(&self.records.namespace().db);
        let result = tokio::time::timeout(PING_TIMEOUT, Hello::fetch(&database)).await;
        result.is_ok_and(|reply| reply.is_ok())
    }

    fn namespace(&self) -> String {
        self.records.namespace().to_string()
    }
}

impl TransactionContext for Session {
    fn session(&mut self) -> &mut Session {
        self
    }
}

fn is_inbox_record(document: &Document) -> bool {
    let id = document.get_str("_id").unwrap_or_default();
    id.splitn(4, '/').count() == 4 && document.get_datetime("at").is_ok()
}

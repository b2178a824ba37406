//! Remembers which messages a consumer has handled, so that one that comes again has no effect.
//!
//! The note that a message is handled commits together with what the handler wrote. Two copies at the same moment write the same
//! note: MongoDB lets one of them commit, and the other finds the note when it is run again. The packages for Node and Python keep the same
//! notes, so a consumer may change its language.

use std::time::Duration;

use bson::{DateTime, Document, doc};
use futures::TryStreamExt;
use mongodb::{ClientSession, Collection, Database, IndexModel, options::IndexOptions};

use crate::{
    client::outbox::commit::{Session, TransactionContext, run_transaction, start_session},
    error::{AsStdError, Error, NAMESPACE_NOT_FOUND, Result, UNAUTHORIZED, code},
    routing::message::Message,
    store::server::Hello,
};

/// The collection, unless the service chooses another.
const DEFAULT_COLLECTION: &str = "inbox";

/// How long it is remembered that a message was handled: longer than somebody usually waits before sending it again.
const RETENTION: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// How long a transaction is tried again.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(10);

/// How soon MongoDB answers if it is there.
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// The server's code for an index that is there already with these keys and other options.
const INDEX_OPTIONS_CONFLICT: i32 = 85;

/// The messages that the consumers of a service have handled. Cheap to clone.
///
/// ```no_run
/// # async fn example(shop: mongodb::Database, delivery: lapin::message::Delivery) -> toa_outbox::Result<()> {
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
///     println!("it was handled before");
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Inbox {
    records: Collection<Document>,
}

/// A message as it came, by whatever way. It is recognised by its component, the id of its row and its label.
pub trait InboxMessage {
    /// The component that sent it; none if the message does not say.
    fn component(&self) -> Option<&str>;
    /// The id of the row; none if it has none.
    fn row_id(&self) -> Option<&str>;
    /// The label.
    fn label(&self) -> Option<&str>;
}

impl InboxMessage for Message {
    fn component(&self) -> Option<&str> {
        Some(self.component())
    }

    fn row_id(&self) -> Option<&str> {
        Some(self.row_id())
    }

    fn label(&self) -> Option<&str> {
        Some(self.label())
    }
}

#[cfg(feature = "amqp")]
impl InboxMessage for lapin::BasicProperties {
    fn component(&self) -> Option<&str> {
        self.app_id().as_ref().map(|component| component.as_str())
    }

    fn row_id(&self) -> Option<&str> {
        self.message_id().as_ref().map(|id| id.as_str())
    }

    fn label(&self) -> Option<&str> {
        self.kind().as_ref().map(|label| label.as_str())
    }
}

/// The component, the id of the row, and the label.
impl InboxMessage for (&str, &str, &str) {
    fn component(&self) -> Option<&str> {
        Some(self.0)
    }

    fn row_id(&self) -> Option<&str> {
        Some(self.1)
    }

    fn label(&self) -> Option<&str> {
        Some(self.2)
    }
}

impl Inbox {
    /// The notes in the collection `inbox` of this database, where the consumers write what they do. Each is kept for 30 days, or as long as
    /// the TTL index of the collection says.
    ///
    /// # Errors
    ///
    /// [`Error::Unfit`] if the collection holds anything else, which would be deleted after that time, and on a standalone server, which has
    /// no transactions, and if the index is missing and this user may not create it; [`Error::Store`] if MongoDB cannot be reached or
    /// refuses.
    pub async fn open(database: &Database) -> Result<Self> {
        Self::open_in(database, DEFAULT_COLLECTION).await
    }

    /// The same in another collection.
    ///
    /// # Errors
    ///
    /// As [`open`](Self::open).
    pub async fn open_in(database: &Database, collection: &str) -> Result<Self> {
        let records = database.collection::<Document>(collection);
        let inbox = Self { records };
        if !Hello::fetch(database).await?.supports_transactions() {
            let reason = "has no transactions, in which a message could be handled once";
            return Err(Error::standalone(database, reason));
        }
        let store_error = |error| Error::store("opening an inbox", inbox.namespace(), error);
        let sample = inbox.records.find_one(doc! {}).await.map_err(store_error)?;
        if sample.is_some_and(|document| !is_inbox_record(&document)) {
            return Err(Error::Unsupported {
                database: database.name().to_owned(),
                problem: format!(
                    "{collection} cannot be an inbox, because it has other documents; name another collection with Inbox::open_in"
                ),
            });
        }
        let options = IndexOptions::builder().expire_after(RETENTION).build();
        let index = IndexModel::builder()
            .keys(doc! { "at": 1 })
            .options(options);
        match inbox.records.create_index(index.build()).await {
            // Somebody wished to have the notes kept for another time.
            Err(error) if code(&error) == Some(INDEX_OPTIONS_CONFLICT) => {}
            // An administrator creates it if this user may not.
            Err(error) if code(&error) == Some(UNAUTHORIZED) => inbox.require_ttl_index().await?,
            Err(error) => return Err(store_error(error)),
            Ok(_) => {}
        }
        Ok(inbox)
    }

    /// Refuses a collection without an index that deletes old notes, or with one that this user may not see.
    async fn require_ttl_index(&self) -> Result<()> {
        let indexes = async {
            let indexes = self.records.list_indexes().await?;
            indexes.try_collect::<Vec<IndexModel>>().await
        };
        let indexes = match indexes.await {
            Ok(indexes) => indexes,
            Err(error) if matches!(code(&error), Some(UNAUTHORIZED | NAMESPACE_NOT_FOUND)) => {
                Vec::new()
            }
            Err(error) => return Err(Error::store("opening an inbox", self.namespace(), error)),
        };
        let is_ttl = |index: &IndexModel| {
            let options = index.options.as_ref();
            index.keys.contains_key("at")
                && options.is_some_and(|options| options.expire_after.is_some())
        };
        if indexes.iter().any(is_ttl) {
            return Ok(());
        }
        Err(Error::Unsupported {
            database: self.records.namespace().db,
            problem: format!(
                "this user may not create the index that the inbox needs; have an administrator run: \
                 db.getCollection('{}').createIndex({{ at: 1 }}, {{ expireAfterSeconds: {} }}); \
                 if it is there already, the user needs the right listIndexes to find it",
                self.records.name(),
                RETENTION.as_secs(),
            ),
        })
    }

    /// Runs `work` in a transaction and notes in it that the consumer has handled the message. None if that was noted before: the message
    /// can be acknowledged, and nothing is to be done.
    ///
    /// The work may be run several times, as the body of [`Outbox::transaction`](crate::Outbox::transaction), for at most 10 s. If it fails there is no note, and
    /// the message may come again.
    ///
    /// # Errors
    ///
    /// What the work returned; [`Error::Unrecognised`] if the message has no id or no label; what keeps the transaction from being
    /// committed.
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
        let mut session = start_session(self.records.client(), &self.namespace()).await?;
        let inbox = self.clone();
        // It owns what it captures, so that callers may spawn this; see `Outbox::transaction`.
        let mut body = async move |session: &mut Session| {
            if inbox.insert_key(session, &key).await? {
                handler(session).await.map(Some)
            } else {
                Ok(None)
            }
        };
        run_transaction(
            &self.namespace(),
            TRANSACTION_TIMEOUT,
            &mut session,
            &mut body,
        )
        .await
    }

    /// Notes in a transaction that a message is handled. False if that was noted before.
    pub(crate) async fn mark_handled(
        &self,
        session: &mut ClientSession,
        consumer: &str,
        message: &impl InboxMessage,
    ) -> Result<bool> {
        self.insert_key(session, &dedup_key(consumer, message)?)
            .await
    }

    async fn insert_key(&self, session: &mut ClientSession, key: &str) -> Result<bool> {
        let update = doc! { "$setOnInsert": { "at": DateTime::now() } };
        let result = self.records.update_one(doc! { "_id": key }, update);
        let result = result.upsert(true).session(session).await;
        let store_error = |error| Error::store("noting a message", self.namespace(), error);
        Ok(result.map_err(store_error)?.matched_count == 0)
    }

    /// Whether MongoDB is there.
    pub(crate) async fn is_reachable(&self) -> bool {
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

/// `billing/shop.orders/placed/0190163d-…`: neither a consumer nor a component nor a label has a slash. Nothing stands for a component that
/// the message does not name.
fn dedup_key(consumer: &str, message: &impl InboxMessage) -> Result<String> {
    let invalid = |missing| Error::MissingMessageId {
        consumer: consumer.to_owned(),
        missing,
    };
    if consumer.is_empty() || consumer.contains('/') {
        return Err(invalid(
            "consumer: its name has to be a text without a slash",
        ));
    }
    let non_empty = |text: &&str| !text.is_empty();
    let row_id = message.row_id().filter(non_empty);
    let row_id = row_id.ok_or_else(|| invalid("it has no message_id"))?;
    let label = message.label().filter(non_empty);
    let label = label.ok_or_else(|| invalid("it has no type"))?;
    let component = message.component().unwrap_or_default();
    Ok(format!("{consumer}/{component}/{label}/{row_id}"))
}

fn is_inbox_record(document: &Document) -> bool {
    let id = document.get_str("_id").unwrap_or_default();
    id.splitn(4, '/').count() == 4 && document.get_datetime("at").is_ok()
}

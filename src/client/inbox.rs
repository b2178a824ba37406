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
    client::outbox::commit::{InTransaction, Session, commit, session},
    error::{AsStdError, Error, NAMESPACE_NOT_FOUND, Result, UNAUTHORIZED, code},
    routing::message::Message,
    store::server::Hello,
};

/// The collection, unless the service chooses another.
const COLLECTION: &str = "inbox";

/// How long it is remembered that a message was handled: longer than somebody usually waits before sending it again.
const KEPT: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// How long a transaction is tried again.
const PATIENCE: Duration = Duration::from_secs(10);

/// How soon MongoDB answers if it is there.
const ANSWER: Duration = Duration::from_secs(5);

/// The server's code for an index that is there already with these keys and other options.
const OTHER_OPTIONS: i32 = 85;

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
    notes: Collection<Document>,
}

/// A message as it came, by whatever way. It is recognised by its component, the id of its row and its label.
pub trait Received {
    /// The component that sent it; none if the message does not say.
    fn component(&self) -> Option<&str>;
    /// The id of the row; none if it has none.
    fn row(&self) -> Option<&str>;
    /// The label.
    fn label(&self) -> Option<&str>;
}

impl Received for Message {
    fn component(&self) -> Option<&str> {
        Some(self.component())
    }

    fn row(&self) -> Option<&str> {
        Some(self.row())
    }

    fn label(&self) -> Option<&str> {
        Some(self.label())
    }
}

#[cfg(feature = "amqp")]
impl Received for lapin::BasicProperties {
    fn component(&self) -> Option<&str> {
        self.app_id().as_ref().map(|component| component.as_str())
    }

    fn row(&self) -> Option<&str> {
        self.message_id().as_ref().map(|id| id.as_str())
    }

    fn label(&self) -> Option<&str> {
        self.kind().as_ref().map(|label| label.as_str())
    }
}

/// The component, the id of the row, and the label.
impl Received for (&str, &str, &str) {
    fn component(&self) -> Option<&str> {
        Some(self.0)
    }

    fn row(&self) -> Option<&str> {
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
        Self::open_in(database, COLLECTION).await
    }

    /// The same in another collection.
    ///
    /// # Errors
    ///
    /// As [`open`](Self::open).
    pub async fn open_in(database: &Database, collection: &str) -> Result<Self> {
        let notes = database.collection::<Document>(collection);
        let inbox = Self { notes };
        if !Hello::ask(database).await?.is_transactional() {
            let why = "has no transactions, in which a message could be handled once";
            return Err(Error::standalone(database, why));
        }
        let failed = |error| Error::store("opening an inbox", inbox.name(), error);
        let found = inbox.notes.find_one(doc! {}).await.map_err(failed)?;
        if found.is_some_and(|document| !is_note(&document)) {
            return Err(Error::Unfit {
                database: database.name().to_owned(),
                problem: format!(
                    "{collection} cannot be an inbox, because it has other documents; name another collection with Inbox::open_in"
                ),
            });
        }
        let options = IndexOptions::builder().expire_after(KEPT).build();
        let index = IndexModel::builder()
            .keys(doc! { "at": 1 })
            .options(options);
        match inbox.notes.create_index(index.build()).await {
            // Somebody wished to have the notes kept for another time.
            Err(error) if code(&error) == Some(OTHER_OPTIONS) => {}
            // An administrator creates it if this user may not.
            Err(error) if code(&error) == Some(UNAUTHORIZED) => inbox.expect_index().await?,
            Err(error) => return Err(failed(error)),
            Ok(_) => {}
        }
        Ok(inbox)
    }

    /// Refuses a collection without an index that deletes old notes, or with one that this user may not see.
    async fn expect_index(&self) -> Result<()> {
        let indexes = async {
            let indexes = self.notes.list_indexes().await?;
            indexes.try_collect::<Vec<IndexModel>>().await
        };
        let indexes = match indexes.await {
            Ok(indexes) => indexes,
            Err(error) if matches!(code(&error), Some(UNAUTHORIZED | NAMESPACE_NOT_FOUND)) => {
                Vec::new()
            }
            Err(error) => return Err(Error::store("opening an inbox", self.name(), error)),
        };
        let deletes = |index: &IndexModel| {
            let options = index.options.as_ref();
            index.keys.contains_key("at") && options.is_some_and(|had| had.expire_after.is_some())
        };
        if indexes.iter().any(deletes) {
            return Ok(());
        }
        Err(Error::Unfit {
            database: self.notes.namespace().db,
            problem: format!(
                "this user may not create the index that the inbox needs; have an administrator run: \
                 db.getCollection('{}').createIndex({{ at: 1 }}, {{ expireAfterSeconds: {} }}); \
                 if it is there already, the user needs the right listIndexes to find it",
                self.notes.name(),
                KEPT.as_secs(),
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
        message: &impl Received,
        mut work: F,
    ) -> Result<Option<T>, E>
    where
        F: AsyncFnMut(&mut ClientSession) -> Result<T, E>,
        E: From<Error> + AsStdError<M>,
    {
        let note = note(consumer, message)?;
        let mut session = session(self.notes.client(), &self.name()).await?;
        let inbox = self.clone();
        // It owns what it captures, so that callers may spawn this; see `Outbox::transaction`.
        let mut body = async move |session: &mut Session| match inbox.write(session, &note).await? {
            true => work(session).await.map(Some),
            false => Ok(None),
        };
        commit(&self.name(), PATIENCE, &mut session, &mut body).await
    }

    /// Notes in a transaction that a message is handled. False if that was noted before.
    pub(crate) async fn first(
        &self,
        session: &mut ClientSession,
        consumer: &str,
        message: &impl Received,
    ) -> Result<bool> {
        self.write(session, &note(consumer, message)?).await
    }

    async fn write(&self, session: &mut ClientSession, note: &str) -> Result<bool> {
        let first = doc! { "$setOnInsert": { "at": DateTime::now() } };
        let written = self.notes.update_one(doc! { "_id": note }, first);
        let written = written.upsert(true).session(session).await;
        let failed = |error| Error::store("noting a message", self.name(), error);
        Ok(written.map_err(failed)?.matched_count == 0)
    }

    /// Whether MongoDB is there.
    pub(crate) async fn answers(&self) -> bool {
        let database = self.notes.client().database(&self.notes.namespace().db);
        let asked = tokio::time::timeout(ANSWER, Hello::ask(&database)).await;
        asked.is_ok_and(|answer| answer.is_ok())
    }

    fn name(&self) -> String {
        self.notes.namespace().to_string()
    }
}

impl InTransaction for Session {
    fn session(&mut self) -> &mut Session {
        self
    }
}

/// `billing/shop.orders/placed/0190163d-…`: neither a consumer nor a component nor a label has a slash. Nothing stands for a component that
/// the message does not name.
fn note(consumer: &str, message: &impl Received) -> Result<String> {
    let refuse = |missing| Error::Unrecognised {
        consumer: consumer.to_owned(),
        missing,
    };
    if consumer.is_empty() || consumer.contains('/') {
        return Err(refuse(
            "consumer: its name has to be a text without a slash",
        ));
    }
    let is_there = |text: &&str| !text.is_empty();
    let row = message.row().filter(is_there);
    let row = row.ok_or_else(|| refuse("it has no message_id"))?;
    let label = message.label().filter(is_there);
    let label = label.ok_or_else(|| refuse("it has no type"))?;
    let component = message.component().unwrap_or_default();
    Ok(format!("{consumer}/{component}/{label}/{row}"))
}

fn is_note(document: &Document) -> bool {
    let id = document.get_str("_id").unwrap_or_default();
    id.splitn(4, '/').count() == 4 && document.get_datetime("at").is_ok()
}

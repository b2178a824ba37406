//! The collection and its indexes, before the first transaction and never inside one.
//!
//! [`read_by`] is the table of the indexes that rows are read by. To have another it is enough to change that: `ensure` and
//! `init` make what is missing of it, and `check` tells ([`survey`] finds out).

use std::time::Duration;

use bson::{Document, doc};
use futures::TryStreamExt;
use mongodb::{
    Database, IndexModel,
    error::Error as DriverError,
    options::{CommitQuorum, CreateIndexOptions, IndexOptions},
};

use super::{
    Store, discover,
    schema_check::{self, SchemaDrift},
    server::Hello,
};
use crate::{
    error::{Error, NAMESPACE_NOT_FOUND, Result, UNAUTHORIZED, code},
    model::{lane::LANES, retention::Retention},
};

/// Server codes that mean there is no index to drop, or that another process has made it with another expiry.
pub(super) const INDEX_NOT_FOUND: i32 = 27;
const INDEX_OPTIONS_CONFLICT: i32 = 85;

// Queries hint indexes by name: a hint by keys fails if another index, such as Toa's, has the same
// keys. The name also tells our TTL index from one that we must not modify.
pub(super) const DUE_INDEX: &str = "toa_outbox_due";
pub(super) const DELIVERIES_INDEX: &str = "toa_outbox_deliveries";
pub(super) const DEAD_INDEX: &str = "toa_outbox_dead";
pub(super) const TTL_INDEX: &str = "toa_outbox_ttl";
#[cfg(feature = "sidecar")]
pub(super) const ID_INDEX: &str = "_id_";

/// What every row has.
pub(super) const REQUIRED_FIELDS: [&str; 4] = ["lane", "published", "pending", "event"];

/// Prepares an outbox collection for good: creates it and its indexes, and installs a validator that refuses rows nobody could
/// ever read. For an administrator; repeating it changes nothing.
///
/// Published rows are kept for the `retention`. With none they are kept for as long as before, and for a day where the collection is
/// new. Indexes that other software created are never modified: if one of them is a TTL index on
/// `publishedAt`, it decides the retention.
///
/// # Errors
///
/// [`Error::Unfit`] if the collection holds documents that are no rows: the validator would refuse others like them.
/// [`Error::Store`] if MongoDB refuses, missing rights included.
pub async fn init(
    database: &Database,
    collection: &str,
    retention: Option<Retention>,
) -> Result<()> {
    if let Some(reason) = discover::check_foreign(database, collection).await? {
        return Err(Error::Unsupported {
            database: database.name().to_owned(),
            problem: format!("{collection} cannot become an outbox: {reason}"),
        });
    }
    let store = Store::new(database, collection);
    let setup = async {
        store.migrate(retention).await?;
        store.install_validator().await
    };
    setup
        .await
        .map_err(|error| store.error("preparing the outbox collection", error))
}

impl Store {
    /// Creates the collection and its indexes where they are missing, and applies the retention if one is asked for.
    /// Losing a race to another process is no error; not being allowed to is reported, with what an administrator has to run, and
    /// is no error either.
    pub(crate) async fn ensure_schema(&self, retention: Option<Retention>) -> Result<()> {
        match self.migrate(retention).await {
            Ok(()) => Ok(()),
            Err(error) if code(&error) == Some(UNAUTHORIZED) => {
                let retention =
                    retention.map(|retention| format!("TOA_OUTBOX_RETENTION={retention} "));
                tracing::warn!(
                    collection = self.name(),
                    %error,
                    "not allowed to create the outbox collection, its indexes or a changed retention; \
                     have an administrator run: {}toa-outbox init --database {} {}; \
                     TOA_OUTBOX_AUTO_MIGRATE=0 silences this",
                    retention.unwrap_or_default(),
                    self.database.name(),
                    self.rows.name(),
                );
                Ok(())
            }
            Err(error) => Err(self.error("creating the outbox collection and its indexes", error)),
        }
    }

    /// Where all is there, one request finds that out.
    async fn migrate(&self, retention: Option<Retention>) -> Result<(), DriverError> {
        match self.try_migrate(retention).await {
            // Another process has made the same meanwhile, with a retention of its own.
            Err(error) if code(&error) == Some(INDEX_OPTIONS_CONFLICT) => {
                self.try_migrate(retention).await
            }
            result => result,
        }
    }

    async fn try_migrate(&self, retention: Option<Retention>) -> Result<(), DriverError> {
        let indexes = self.indexes().await?;
        let mut missing: Vec<_> = schema_check::missing_indexes(&indexes).collect();
        for drift in schema_check::ttl_drift(&indexes, retention) {
            let SchemaDrift::Retention { actual, expected } = drift else {
                let remedy = drift.remedy(self.collection());
                tracing::warn!(collection = self.name(), "{drift}; {remedy}");
                continue;
            };
            match (actual, expected) {
                (_, Retention::Forever) => self.drop_ttl_index().await?,
                (Retention::Forever, Retention::For(expiry)) => missing.push(ttl_index(expiry)),
                (Retention::For(_), Retention::For(expiry)) => {
                    let seconds = i64::try_from(expiry.as_secs()).unwrap_or(i64::MAX);
                    let index = doc! { "name": TTL_INDEX, "expireAfterSeconds": seconds };
                    let command = doc! { "collMod": self.rows.name(), "index": index };
                    self.database.run_command(command).await?;
                }
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        // By default the server waits for all members, also for one that is away. A standalone server refuses to be told.
        let hello = Hello::fetch(&self.database).await;
        let is_replicated = hello.is_ok_and(|hello| hello.supports_transactions());
        let quorum = is_replicated.then_some(CommitQuorum::Majority);
        let options = CreateIndexOptions::builder().commit_quorum(quorum).build();
        // Creating an index creates its collection.
        let request = self.rows.create_indexes(missing).with_options(options);
        request.await.map(drop)
    }

    /// Lists the indexes. A collection that does not exist has none.
    pub(super) async fn indexes(&self) -> Result<Vec<IndexModel>, DriverError> {
        match self.rows.list_indexes().await {
            Ok(indexes) => indexes.try_collect().await,
            Err(error) if code(&error) == Some(NAMESPACE_NOT_FOUND) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    async fn install_validator(&self) -> Result<(), DriverError> {
        let command = doc! {
            "collMod": self.rows.name(),
            "validator": validator(),
            // What is wrong already can still be marked: else one such row would have all that is written with it refused.
            "validationLevel": "moderate",
            "validationAction": "error",
        };
        self.database.run_command(command).await.map(|_| ())
    }

    async fn drop_ttl_index(&self) -> Result<(), DriverError> {
        match self.rows.drop_index(TTL_INDEX).await {
            // Another instance dropped it first.
            Err(error) if code(&error) == Some(INDEX_NOT_FOUND) => Ok(()),
            result => result,
        }
    }
}

/// The indexes that rows are read by. Each has the rows that it is for and no others, so that a healthy system has hardly any in them.
pub(super) fn query_indexes() -> [IndexModel; 3] {
    let partial = |name: &str, keys, filter| {
        let options = IndexOptions::builder()
            .name(name.to_owned())
            .partial_filter_expression(filter);
        index(keys, options.build())
    };
    let new_rows = doc! { "published": false, "owed": null };
    let partial_rows = doc! { "published": false, "owed": { "$exists": true } };
    [
        partial(DUE_INDEX, doc! { "lane": 1, "pending": 1 }, new_rows),
        partial(
            DELIVERIES_INDEX,
            doc! { "owed.sink": 1, "owed.label": 1, "lane": 1, "owed.due": 1 },
            partial_rows,
        ),
        partial(
            DEAD_INDEX,
            doc! { "dead.sink": 1, "dead.at": 1 },
            doc! { "dead": { "$exists": true } },
        ),
    ]
}

/// What the server's TTL monitor reaps by: published rows alone, whatever date another document has.
pub(super) fn ttl_index(retention: Duration) -> IndexModel {
    let options = IndexOptions::builder()
        .name(TTL_INDEX.to_owned())
        .partial_filter_expression(doc! { "published": true })
        .expire_after(retention)
        .build();
    index(doc! { "publishedAt": 1 }, options)
}

pub(super) fn index(keys: Document, options: IndexOptions) -> IndexModel {
    IndexModel::builder().keys(keys).options(options).build()
}

/// What every row must be, to be read and delivered. A row that is published when it is written would never
/// be, so `published` needs the date that only a mark gives it.
pub(super) fn validator() -> Document {
    let number = doc! { "bsonType": ["int", "long", "double", "decimal"] };
    let mut lane = number.clone();
    lane.extend(doc! { "minimum": 0, "maximum": i32::from(LANES) - 1, "multipleOf": 1 });
    let string = doc! { "bsonType": "string" };
    let route = doc! {
        "bsonType": "object",
        "required": ["sink", "label"],
        "properties": { "sink": string.clone(), "label": string },
    };
    let routes = doc! { "bsonType": "array", "minItems": 1, "items": route };
    let schema = doc! {
        "bsonType": "object",
        "required": REQUIRED_FIELDS,
        "properties": {
            "_id": { "bsonType": ["binData", "objectId", "string"] },
            "lane": lane,
            "published": { "bsonType": "bool" },
            "pending": number,
            "owed": routes.clone(),
            "dead": routes,
            "event": {
                "bsonType": "object",
                // A change, or a message by name.
                "anyOf": [
                    {
                        "required": ["state"],
                        "properties": {
                            "state": { "bsonType": "object" },
                            "origin": { "bsonType": ["object", "null"] },
                        },
                    },
                    {
                        "required": ["name"],
                        "properties": {
                            "name": { "bsonType": "string", "pattern": r"^[^\s*/]{1,128}$" },
                            "state": { "bsonType": "null" },
                        },
                    },
                ],
            },
            "headers": { "bsonType": ["object", "null"] },
        },
    };
    let delivered = doc! { "published": true, "publishedAt": { "$type": "date" } };
    let dead = doc! { "dead": { "$exists": true } };
    doc! { "$jsonSchema": schema, "$or": [{ "published": false }, delivered, dead] }
}

/// Whether it is the validator of an outbox, of whatever version.
pub(super) fn is_outbox_validator(validator: &Document) -> bool {
    let schema = validator.get_document("$jsonSchema");
    let required = schema.and_then(|schema| schema.get_array("required"));
    required.is_ok_and(|required| {
        REQUIRED_FIELDS
            .iter()
            .all(|&field| required.contains(&field.into()))
    })
}

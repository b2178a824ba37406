//! Which outbox collections a database has. Their name alone says nothing: others call theirs `mail_outbox` too, and in what is
//! not ours nothing is created, indexed or deleted.

use bson::{Document, RawDocument, doc};
use futures::{StreamExt, TryStreamExt, stream};
use mongodb::{Database, results::CollectionSpecification};

use super::{OUTBOX_PATTERN, fetch_all, majority_collection, migrate};
use crate::{
    error::{Error, Result},
    routing::component::Component,
    store::members::snapshot::MembershipSnapshot,
};

/// How many of its first and of its last documents say what a collection holds: one bad row among them must not hide the others.
const SAMPLE_SIZE: i64 = 10;

/// How many collections are looked into at once.
const CONCURRENCY: usize = 16;

/// Databases of the server's own.
#[cfg(feature = "sidecar")]
const SYSTEM_DATABASES: [&str; 3] = ["admin", "config", "local"];

/// How many databases are looked into for outboxes.
#[cfg(feature = "sidecar")]
const MAX_DATABASES: usize = 100;

/// A collection that is called like an outbox.
pub(crate) struct Candidate {
    pub(crate) component: Component,
    pub(crate) is_empty: bool,
    /// Why nobody looks after it, if it is none of ours.
    pub(crate) skip_reason: Option<SkipReason>,
    /// The same of a sidecar that was told of no component. It does not know the labels of a service with the library, and whether the
    /// rows are of one is known with the first of them: the service has said who delivers before it writes any.
    pub(crate) sidecar_skip_reason: Option<SkipReason>,
}

enum Contents {
    Rows,
    Empty,
    /// Documents that lack fields which every row has.
    Foreign(String),
}

/// Why a collection is left alone.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SkipReason {
    /// Nothing says whose it is.
    #[error("it is empty, and an outbox from its first row on")]
    Empty,
    /// Its documents are no rows.
    #[error("its documents are no rows of an outbox, they lack {missing}")]
    Foreign { missing: String },
    /// The service that writes its rows publishes them, and knows their labels.
    #[error("its rows are published by the service that writes them ({service})")]
    Embedded { service: String },
    /// The same, and no replica of the service has been there for minutes. Only an operator knows whether it comes back.
    #[error(
        "its rows are published by the service that writes them ({service}), and wait, because no replica of the service runs; if it \
         does not come back, run db.outbox_slots.deleteOne({{ _id: {{ collection: {collection:?} }} }}) to have `toa-outbox run` publish \
         them"
    )]
    EmbeddedOffline { service: String, collection: String },
    /// The configuration file declares components, and not this one.
    #[cfg(feature = "sidecar")]
    #[error(
        "it has rows, but the configuration file has no [[component]] for it; add one, or remove all of them to have every outbox followed"
    )]
    Undeclared,
}

impl Candidate {
    /// `is_prepared` says whether `init` has prepared it for rows.
    fn new(
        component: Component,
        contents: Contents,
        is_initialized: bool,
        membership: &MembershipSnapshot,
    ) -> Self {
        let collection = component.outbox_collection();
        let owners = membership.claim_owners(&collection);
        let names: Vec<_> = owners.iter().map(ToString::to_string).collect();
        let is_empty = matches!(contents, Contents::Empty);
        let skip_reason = match contents {
            Contents::Rows => None,
            _ if is_initialized => None,
            Contents::Empty => names.is_empty().then_some(SkipReason::Empty),
            Contents::Foreign(missing) => Some(SkipReason::Foreign { missing }),
        };
        let service = names.join(" and ");
        let sidecar_skip_reason = match membership.is_embedded(&collection) {
            true if membership.is_claimed(&collection) => Some(SkipReason::Embedded { service }),
            true => Some(SkipReason::EmbeddedOffline {
                service,
                collection,
            }),
            false if is_empty && names.is_empty() => Some(SkipReason::Empty),
            false => skip_reason.clone(),
        };
        Self {
            component,
            is_empty,
            skip_reason,
            sidecar_skip_reason,
        }
    }
}

/// The collections of the database that are called like an outbox and are not `known`, by name.
///
/// # Errors
///
/// [`Error::Store`] if the collections cannot be listed, or not be looked into.
pub(crate) async fn discover(
    database: &Database,
    is_known: impl Fn(&str) -> bool,
) -> Result<Vec<Candidate>> {
    let filter = doc! { "name": { "$regex": OUTBOX_PATTERN }, "type": "collection" };
    let mut collections = list_collections(database, filter).await?;
    collections.retain(|collection| !is_known(&collection.name));
    collections.sort_by(|a, b| a.name.cmp(&b.name));
    let outboxes = collections.iter().filter_map(|collection| {
        let component = Component::from_outbox(database.name(), &collection.name)?;
        Some((component, is_initialized(collection)))
    });
    let outboxes: Vec<_> = outboxes.collect();
    let sampled = stream::iter(outboxes).map(async |(component, is_initialized)| {
        let contents = sample_contents(database, &component.outbox_collection()).await?;
        Ok::<_, Error>((component, contents, is_initialized))
    });
    let sampled: Vec<_> = sampled.buffered(CONCURRENCY).try_collect().await?;
    if sampled.is_empty() {
        return Ok(Vec::new());
    }
    // After their rows were looked for, see above.
    let membership = MembershipSnapshot::load(database).await?;
    let candidates = sampled
        .into_iter()
        .map(|(component, contents, is_initialized)| {
            Candidate::new(component, contents, is_initialized, &membership)
        });
    Ok(candidates.collect())
}

/// Those that would be followed if the configuration file declared no components, by name.
///
/// # Errors
///
/// As [`found`].
#[cfg(feature = "sidecar")]
pub(crate) async fn undeclared_outboxes(
    database: &Database,
    declared: &[Component],
) -> Result<Vec<String>> {
    let is_declared = |name: &str| {
        declared
            .iter()
            .any(|component| component.outbox_collection() == name)
    };
    let candidates = discover(database, is_declared).await?.into_iter();
    let candidate = candidates.filter(|candidate| candidate.sidecar_skip_reason.is_none());
    Ok(candidate
        .map(|candidate| candidate.component.outbox_collection())
        .collect())
}

/// The other databases of the server that have a collection called like an outbox, as far as the user may see them, and of the first so many.
#[cfg(feature = "sidecar")]
pub(crate) async fn other_databases(database: &Database) -> Vec<String> {
    let names = database.client().list_database_names().await;
    let mut names = names.unwrap_or_default();
    names.retain(|name| name != database.name() && !SYSTEM_DATABASES.contains(&name.as_str()));
    names.truncate(MAX_DATABASES);
    let sampled = stream::iter(names).map(async |name| {
        let filter = doc! { "name": { "$regex": OUTBOX_PATTERN }, "type": "collection" };
        let other = database.client().database(&name);
        let collections = list_collections(&other, filter).await;
        collections
            .is_ok_and(|collections| !collections.is_empty())
            .then_some(name)
    });
    sampled
        .buffered(CONCURRENCY)
        .filter_map(async |name| name)
        .collect()
        .await
}

/// Why a collection must not be made an outbox; none where there is none yet.
pub(super) async fn check_foreign(database: &Database, name: &str) -> Result<Option<SkipReason>> {
    let collections = list_collections(database, doc! { "name": name }).await?;
    match sample_contents(database, name).await? {
        Contents::Foreign(missing) if !collections.iter().any(is_initialized) => {
            Ok(Some(SkipReason::Foreign { missing }))
        }
        _ => Ok(None),
    }
}

async fn list_collections(
    database: &Database,
    filter: Document,
) -> Result<Vec<CollectionSpecification>> {
    let operation = "listing the collections, which takes the privilege listCollections,";
    let query = async {
        let cursor = database.list_collections().filter(filter).await?;
        cursor.try_collect().await
    };
    query
        .await
        .map_err(|error| Error::store(operation, database.name(), error))
}

fn is_initialized(collection: &CollectionSpecification) -> bool {
    let validator = collection.options.validator.as_ref();
    validator.is_some_and(migrate::is_outbox_validator)
}

async fn sample_contents(database: &Database, name: &str) -> Result<Contents> {
    let collection = majority_collection(database, name);
    // What a field is, and not what is in it: an event may be large.
    let mut types = doc! { "_id": 0 };
    for field in migrate::REQUIRED_FIELDS {
        types.insert(field, doc! { "$type": format!("${field}") });
    }
    let mut contents = Contents::Empty;
    for order in [1, -1] {
        let sample = collection.find(doc! {}).sort(doc! { "$natural": order });
        let sample = sample.limit(SAMPLE_SIZE).projection(types.clone());
        for document in fetch_all(&collection, "looking for rows", sample).await? {
            let is_missing = |field: &&str| matches!(document.get_str(field), Ok("missing"));
            let missing: Vec<&str> = migrate::REQUIRED_FIELDS
                .into_iter()
                .filter(is_missing)
                .collect();
            if missing.is_empty() {
                return Ok(Contents::Rows);
            }
            contents = Contents::Foreign(missing.join(", "));
        }
    }
    Ok(contents)
}

/// Whether a document has what every row has, readable or not.
pub(crate) fn is_row(document: &RawDocument) -> bool {
    let mut fields = migrate::REQUIRED_FIELDS.into_iter();
    fields.all(|field| matches!(document.get(field), Ok(Some(_))))
}

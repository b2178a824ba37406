//! Which outbox collections a database has. Their name alone says nothing: others call theirs `mail_outbox` too, and in what is
//! not ours nothing is created, indexed or deleted.

use bson::{Document, RawDocument, doc};
use futures::{StreamExt, TryStreamExt, stream};
use mongodb::{Database, results::CollectionSpecification};

use super::{OUTBOXES, all, by_majority, migrate};
use crate::{
    error::{Error, Result},
    routing::component::Component,
    store::members::snapshot::Census,
};

/// How many of its first and of its last documents say what a collection holds: one bad row among them must not hide the others.
const SAMPLE: i64 = 10;

/// How many collections are looked into at once.
const AT_ONCE: usize = 16;

/// Databases of the server's own.
#[cfg(feature = "sidecar")]
const SYSTEM: [&str; 3] = ["admin", "config", "local"];

/// How many databases are looked into for outboxes.
#[cfg(feature = "sidecar")]
const LOOKED_INTO: usize = 100;

/// A collection that is called like an outbox.
pub(crate) struct Found {
    pub(crate) component: Component,
    pub(crate) is_empty: bool,
    /// Why nobody looks after it, if it is none of ours.
    pub(crate) left_alone: Option<LeftAlone>,
    /// The same of a sidecar that was told of no component. It does not know the labels of a service with the library, and whether the
    /// rows are of one is known with the first of them: the service has said who delivers before it writes any.
    pub(crate) left_alone_by_sidecar: Option<LeftAlone>,
}

enum Holds {
    Rows,
    Nothing,
    /// Documents that lack fields which every row has.
    Others(String),
}

/// Why a collection is left alone.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LeftAlone {
    /// Nothing says whose it is.
    #[error("it is empty, and an outbox from its first row on")]
    Empty,
    /// Its documents are no rows.
    #[error("its documents are no rows of an outbox, they lack {lacking}")]
    Foreign { lacking: String },
    /// The service that writes its rows publishes them, and knows their labels.
    #[error("its rows are published by the service that writes them ({service})")]
    OfService { service: String },
    /// The same, and no replica of the service has been there for minutes. Only an operator knows whether it comes back.
    #[error(
        "its rows are published by the service that writes them ({service}), and wait, because no replica of the service runs; if it \
         does not come back, run db.outbox_slots.deleteOne({{ _id: {{ collection: {collection:?} }} }}) to have `toa-outbox run` publish \
         them"
    )]
    OfServiceAway { service: String, collection: String },
    /// The configuration file declares components, and not this one.
    #[cfg(feature = "sidecar")]
    #[error(
        "it has rows, but the configuration file has no [[component]] for it; add one, or remove all of them to have every outbox followed"
    )]
    Undeclared,
}

impl Found {
    /// `is_prepared` says whether `init` has prepared it for rows.
    fn new(component: Component, holds: Holds, is_prepared: bool, census: &Census) -> Self {
        let collection = component.rows();
        let owners = census.who_delivers(&collection);
        let by: Vec<_> = owners.iter().map(ToString::to_string).collect();
        let is_empty = matches!(holds, Holds::Nothing);
        let left_alone = match holds {
            Holds::Rows => None,
            _ if is_prepared => None,
            Holds::Nothing => by.is_empty().then_some(LeftAlone::Empty),
            Holds::Others(lacking) => Some(LeftAlone::Foreign { lacking }),
        };
        let service = by.join(" and ");
        let left_alone_by_sidecar = match census.is_of_service(&collection) {
            true if census.is_claimed(&collection) => Some(LeftAlone::OfService { service }),
            true => Some(LeftAlone::OfServiceAway {
                service,
                collection,
            }),
            false if is_empty && by.is_empty() => Some(LeftAlone::Empty),
            false => left_alone.clone(),
        };
        Self {
            component,
            is_empty,
            left_alone,
            left_alone_by_sidecar,
        }
    }
}

/// The collections of the database that are called like an outbox and are not `known`, by name.
///
/// # Errors
///
/// [`Error::Store`] if the collections cannot be listed, or not be looked into.
pub(crate) async fn found(
    database: &Database,
    is_known: impl Fn(&str) -> bool,
) -> Result<Vec<Found>> {
    let filter = doc! { "name": { "$regex": OUTBOXES }, "type": "collection" };
    let mut listed = listed(database, filter).await?;
    listed.retain(|collection| !is_known(&collection.name));
    listed.sort_by(|one, other| one.name.cmp(&other.name));
    let called = listed.iter().filter_map(|collection| {
        let component = Component::of_rows(database.name(), &collection.name)?;
        Some((component, is_prepared(collection)))
    });
    let called: Vec<_> = called.collect();
    let looked = stream::iter(called).map(async |(component, is_prepared)| {
        let holds = holds(database, &component.rows()).await?;
        Ok::<_, Error>((component, holds, is_prepared))
    });
    let looked: Vec<_> = looked.buffered(AT_ONCE).try_collect().await?;
    if looked.is_empty() {
        return Ok(Vec::new());
    }
    // After their rows were looked for, see above.
    let census = Census::take(database).await?;
    let found = looked
        .into_iter()
        .map(|(component, holds, is_prepared)| Found::new(component, holds, is_prepared, &census));
    Ok(found.collect())
}

/// Those that would be followed if the configuration file declared no components, by name.
///
/// # Errors
///
/// As [`found`].
#[cfg(feature = "sidecar")]
pub(crate) async fn undeclared(database: &Database, declared: &[Component]) -> Result<Vec<String>> {
    let is_declared = |name: &str| declared.iter().any(|component| component.rows() == name);
    let found = found(database, is_declared).await?.into_iter();
    let found = found.filter(|found| found.left_alone_by_sidecar.is_none());
    Ok(found.map(|found| found.component.rows()).collect())
}

/// The other databases of the server that have a collection called like an outbox, as far as the user may see them, and of the first so many.
#[cfg(feature = "sidecar")]
pub(crate) async fn others(database: &Database) -> Vec<String> {
    let names = database.client().list_database_names().await;
    let mut names = names.unwrap_or_default();
    names.retain(|name| name != database.name() && !SYSTEM.contains(&name.as_str()));
    names.truncate(LOOKED_INTO);
    let looked = stream::iter(names).map(async |name| {
        let outboxes = doc! { "name": { "$regex": OUTBOXES }, "type": "collection" };
        let other = database.client().database(&name);
        let found = listed(&other, outboxes).await;
        found.is_ok_and(|found| !found.is_empty()).then_some(name)
    });
    looked
        .buffered(AT_ONCE)
        .filter_map(async |name| name)
        .collect()
        .await
}

/// Why a collection must not be made an outbox; none where there is none yet.
pub(super) async fn foreign(database: &Database, name: &str) -> Result<Option<LeftAlone>> {
    let listed = listed(database, doc! { "name": name }).await?;
    match holds(database, name).await? {
        Holds::Others(lacking) if !listed.iter().any(is_prepared) => {
            Ok(Some(LeftAlone::Foreign { lacking }))
        }
        _ => Ok(None),
    }
}

async fn listed(database: &Database, filter: Document) -> Result<Vec<CollectionSpecification>> {
    let attempted = "listing the collections, which takes the privilege listCollections,";
    let listed = async {
        let listed = database.list_collections().filter(filter).await?;
        listed.try_collect().await
    };
    listed
        .await
        .map_err(|error| Error::store(attempted, database.name(), error))
}

fn is_prepared(collection: &CollectionSpecification) -> bool {
    let validator = collection.options.validator.as_ref();
    validator.is_some_and(migrate::is_validator)
}

async fn holds(database: &Database, name: &str) -> Result<Holds> {
    let documents = by_majority(database, name);
    // What a field is, and not what is in it: an event may be large.
    let mut types = doc! { "_id": 0 };
    for field in migrate::FIELDS {
        types.insert(field, doc! { "$type": format!("${field}") });
    }
    let mut holds = Holds::Nothing;
    for order in [1, -1] {
        let sample = documents.find(doc! {}).sort(doc! { "$natural": order });
        let sample = sample.limit(SAMPLE).projection(types.clone());
        for document in all(&documents, "looking for rows", sample).await? {
            let is_missing = |field: &&str| matches!(document.get_str(field), Ok("missing"));
            let lacking: Vec<&str> = migrate::FIELDS.into_iter().filter(is_missing).collect();
            if lacking.is_empty() {
                return Ok(Holds::Rows);
            }
            holds = Holds::Others(lacking.join(", "));
        }
    }
    Ok(holds)
}

/// Whether a document has what every row has, readable or not.
pub(crate) fn is_row(document: &RawDocument) -> bool {
    let mut fields = migrate::FIELDS.into_iter();
    fields.all(|field| matches!(document.get(field), Ok(Some(_))))
}

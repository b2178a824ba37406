//! Discovers the outboxes of a database. The name is not enough: an unrelated collection may be
//! called `mail_outbox`, and must never be indexed or modified.

#[cfg(feature = "sidecar")]
use bson::RawDocument;
use bson::{Document, doc};
use futures::TryStreamExt;
#[cfg(feature = "sidecar")]
use futures::{StreamExt, stream};
use mongodb::{Database, results::CollectionSpecification};

#[cfg(feature = "sidecar")]
use super::registry::{Registry, RegistrySnapshot};
use super::{OUTBOX_PATTERN, fetch_all, majority_collection, migrate};
use crate::error::{Error, Result};
#[cfg(feature = "sidecar")]
use crate::routing::component::Component;

/// Documents sampled from each end of a collection, so that one malformed row cannot hide it.
const SAMPLE_SIZE: i64 = 10;

#[cfg(feature = "sidecar")]
const CONCURRENCY: usize = 16;

#[cfg(feature = "sidecar")]
const SYSTEM_DATABASES: [&str; 3] = ["admin", "config", "local"];

#[cfg(feature = "sidecar")]
const MAX_DATABASES: usize = 100;

/// A collection that is named like an outbox.
#[cfg(feature = "sidecar")]
pub(crate) struct Candidate {
    pub(crate) component: Component,
    /// Set if the collection is not known to be an outbox.
    pub(crate) skip_reason: Option<SkipReason>,
    /// Set if discovery must skip the collection. That includes embedded outboxes. A service flags
    /// its outbox before it writes, so the flag is reliable once there is a row.
    pub(crate) sidecar_skip_reason: Option<SkipReason>,
}

enum Contents {
    Rows,
    Empty,
    /// Documents that are not rows. Holds the names of the missing fields.
    Foreign(String),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SkipReason {
    #[cfg(feature = "sidecar")]
    #[error("it is empty, and will be discovered when it has a row")]
    Empty,
    #[error("its documents are not outbox rows (missing fields: {missing})")]
    Foreign { missing: String },
    #[cfg(feature = "sidecar")]
    #[error(
        "it is relayed by the service that writes it{}; if that service is retired, run \
         `toa-outbox init --clear-embedded {collection}`",
        except(.kept_by)
    )]
    Embedded {
        collection: String,
        /// The discovering sinks that were active on the outbox first.
        kept_by: Vec<String>,
    },
    #[cfg(feature = "sidecar")]
    #[error(
        "it has rows, but no [[component]] in the configuration file; add one, or remove all [[component]] tables to discover every outbox"
    )]
    Undeclared,
}

#[cfg(feature = "sidecar")]
fn except(sinks: &[String]) -> String {
    match sinks {
        [] => String::new(),
        sinks => format!(" (sinks that had it before keep it: {})", sinks.join(", ")),
    }
}

#[cfg(feature = "sidecar")]
impl Candidate {
    fn new(
        component: Component,
        contents: Contents,
        is_initialized: bool,
        registry: &RegistrySnapshot,
    ) -> Self {
        let collection = component.outbox_collection();
        let record = registry.outbox(&collection);
        let is_empty = matches!(contents, Contents::Empty);
        let skip_reason = match contents {
            Contents::Rows => None,
            _ if is_initialized => None,
            Contents::Empty => record.is_none().then_some(SkipReason::Empty),
            Contents::Foreign(missing) => Some(SkipReason::Foreign { missing }),
        };
        let sidecar_skip_reason = match record {
            Some(record) if record.embedded => Some(SkipReason::Embedded {
                collection,
                kept_by: record.discovered_by.clone(),
            }),
            None if is_empty => Some(SkipReason::Empty),
            _ => skip_reason.clone(),
        };
        Self {
            component,
            skip_reason,
            sidecar_skip_reason,
        }
    }
}

/// Returns the collections that are named like an outbox and are not `is_known`, sorted by name.
/// The entry of a collection that cannot be read is an error.
///
/// # Errors
///
/// [`Error::Store`] if the collections cannot be listed, or the registry cannot be read.
#[cfg(feature = "sidecar")]
pub(crate) async fn discover(
    database: &Database,
    is_known: impl Fn(&str) -> bool,
) -> Result<Vec<Result<Candidate>>> {
    let mut collections = list_collections(database, outbox_filter()).await?;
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
    let sampled: Vec<_> = sampled.buffered(CONCURRENCY).collect().await;
    if sampled.is_empty() {
        return Ok(Vec::new());
    }
    // Must be loaded after sampling; see `Candidate::sidecar_skip_reason`.
    let registry = Registry::new(database).load().await?;
    let candidates = sampled.into_iter().map(|sample| {
        let (component, contents, is_initialized) = sample?;
        Ok(Candidate::new(
            component,
            contents,
            is_initialized,
            &registry,
        ))
    });
    Ok(candidates.collect())
}

/// Returns the names of the outboxes that discovery would relay but that are not `declared`.
#[cfg(feature = "sidecar")]
pub(crate) async fn undeclared_outboxes(
    database: &Database,
    declared: &[Component],
) -> Result<Vec<String>> {
    let declared: Vec<_> = declared.iter().map(Component::outbox_collection).collect();
    let candidates = discover(database, |name| declared.iter().any(|other| other == name)).await?;
    let candidates: Vec<_> = candidates.into_iter().collect::<Result<_>>()?;
    Ok(candidates
        .iter()
        .filter(|candidate| candidate.sidecar_skip_reason.is_none())
        .map(|candidate| candidate.component.outbox_collection())
        .collect())
}

/// Returns other databases with a collection named like an outbox. Best effort: ignores errors, and
/// checks at most [`MAX_DATABASES`].
#[cfg(feature = "sidecar")]
pub(crate) async fn other_databases(database: &Database) -> Vec<String> {
    let names = database.client().list_database_names().await;
    let mut names = names.unwrap_or_default();
    names.retain(|name| name != database.name() && !SYSTEM_DATABASES.contains(&name.as_str()));
    names.truncate(MAX_DATABASES);
    let sampled = stream::iter(names).map(async |name| {
        let other = database.client().database(&name);
        let collections = list_collections(&other, outbox_filter()).await.ok()?;
        (!collections.is_empty()).then_some(name)
    });
    sampled
        .buffered(CONCURRENCY)
        .filter_map(async |name| name)
        .collect()
        .await
}

/// Returns the names of all collections that are named like an outbox.
pub(super) async fn outbox_names(database: &Database) -> Result<Vec<String>> {
    let collections = list_collections(database, outbox_filter()).await?;
    Ok(collections.into_iter().map(|it| it.name).collect())
}

fn outbox_filter() -> Document {
    doc! { "name": { "$regex": OUTBOX_PATTERN }, "type": "collection" }
}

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
    let operation = "listing collections (privilege listCollections)";
    let to_error = |error| Error::store(operation, database.name(), error);
    let cursor = database.list_collections().filter(filter).await;
    let cursor = cursor.map_err(to_error)?;
    cursor.try_collect().await.map_err(to_error)
}

fn is_initialized(collection: &CollectionSpecification) -> bool {
    let validator = collection.options.validator.as_ref();
    validator.is_some_and(migrate::is_outbox_validator)
}

async fn sample_contents(database: &Database, name: &str) -> Result<Contents> {
    let collection = majority_collection(database, name);
    // Project only the field types, because events can be large.
    let mut types = doc! { "_id": 0 };
    for field in migrate::REQUIRED_FIELDS {
        types.insert(field, doc! { "$type": format!("${field}") });
    }
    let mut contents = Contents::Empty;
    for order in [1, -1] {
        let sample = collection.find(doc! {}).sort(doc! { "$natural": order });
        let sample = sample.limit(SAMPLE_SIZE).projection(types.clone());
        for document in fetch_all(&collection, "sampling documents", sample).await? {
            let mut missing = migrate::REQUIRED_FIELDS.to_vec();
            missing.retain(|field| matches!(document.get_str(field), Ok("missing")));
            if missing.is_empty() {
                return Ok(Contents::Rows);
            }
            contents = Contents::Foreign(missing.join(", "));
        }
    }
    Ok(contents)
}

#[cfg(feature = "sidecar")]
pub(crate) fn is_row(document: &RawDocument) -> bool {
    let mut fields = migrate::REQUIRED_FIELDS.into_iter();
    fields.all(|field| matches!(document.get(field), Ok(Some(_))))
}

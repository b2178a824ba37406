//! Lists and samples the collections that may be outboxes.

use std::time::Duration;

use bson::{Bson, Document, doc};
use futures::{StreamExt, TryStreamExt, future::ready, stream};
use mongodb::{Database, error::Error as DriverError};
use toa_outbox_core::{
    error::Result,
    store::{SampledContents, database::NameFilter},
};
use tokio::time::sleep;

use super::ddl;
use crate::{
    codec::REQUIRED_FIELDS,
    connection::request::{fetch_all, majority_collection, primary},
    error::store_error,
};

pub(crate) const OUTBOX_PATTERN: &str = "._(outbox|toa_fanout)$";

pub(crate) const LIST_OPERATION: &str = "listing collections (privilege listCollections)";

/// Documents sampled from each end of a collection, so that one malformed row cannot hide it.
const SAMPLE_SIZE: i64 = 10;

pub(crate) const SYSTEM_DATABASES: [&str; 3] = ["admin", "config", "local"];

const MAX_DATABASES: usize = 100;

/// The most collections that are searched for rows although they are not named like an outbox.
const MAX_SEARCHED: usize = 1000;

/// Bounds that search if some collections are locked, or on a shard that is down.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

const CONCURRENCY: usize = 16;

/// The fields of a `listCollections` entry that we use. The driver's type would add a megabyte of
/// deserialization code.
pub(super) struct CollectionInfo {
    name: String,
    uuid: Option<bson::Uuid>,
    /// As given to `create` and `collMod`.
    pub(super) options: Document,
}

impl CollectionInfo {
    pub(super) async fn list(
        database: &Database,
        filter: Document,
    ) -> Result<Vec<Self>, DriverError> {
        let cursor = database.list_collections().filter(filter).await?;
        let entries: Vec<Document> = cursor.with_type().try_collect().await?;
        entries
            .iter()
            .map(|entry| Ok(Self::parse(entry)?))
            .collect()
    }

    fn parse(entry: &Document) -> bson::error::Result<Self> {
        Ok(Self {
            name: entry.get_str("name")?.to_owned(),
            uuid: match entry.get_document("info")?.get("uuid") {
                Some(Bson::Binary(uuid)) => uuid.to_uuid().ok(),
                _ => None,
            },
            options: entry.get_document("options")?.clone(),
        })
    }

    pub(super) fn validator(&self) -> Option<&Document> {
        let validator = self.options.get_document("validator").ok();
        validator.filter(|validator| !validator.is_empty())
    }
}

/// Returns other databases with a collection named like an outbox. Best effort: ignores errors, and
/// checks at most [`MAX_DATABASES`].
pub(crate) async fn other_databases(database: &Database) -> Vec<String> {
    let mut names = database
        .client()
        .list_database_names()
        .await
        .unwrap_or_default();
    names.retain(|name| name != database.name() && !SYSTEM_DATABASES.contains(&name.as_str()));
    names.truncate(MAX_DATABASES);

    let sampled: Vec<_> = stream::iter(names)
        .map(async |name| {
            let other = database.client().database(&name);
            let collections = list_collections(&other, outbox_filter()).await.ok()?;
            (!collections.is_empty()).then_some(name)
        })
        .buffered(CONCURRENCY)
        .collect()
        .await;
    sampled.into_iter().flatten().collect()
}

/// Returns the names of the matching collections, without reading their definitions.
async fn list_names(database: &Database, filter: Document) -> Result<Vec<String>> {
    // The driver's own method drops `nameOnly` if the filter has a type.
    let command = doc! { "listCollections": 1, "filter": filter, "nameOnly": true };
    let request = async {
        let cursor = database.run_cursor_command(command);
        cursor
            .selection_criteria(primary())
            .await?
            .try_collect()
            .await
    };
    let entries: Vec<Document> = request
        .await
        .map_err(|error: DriverError| store_error(LIST_OPERATION, database.name(), error))?;

    Ok(entries
        .iter()
        .filter_map(|entry| Some(entry.get_str("name").ok()?.to_owned()))
        .collect())
}

/// Nothing marks a collection that a writer has created, so this reads one document of each.
pub(crate) async fn list_undiscoverable(
    database: &Database,
    is_known: &NameFilter<'_>,
) -> Result<Vec<String>> {
    let filter = doc! { "name": { "$not": { "$regex": OUTBOX_PATTERN } }, "type": "collection" };
    let mut names = match list_names(database, filter).await {
        Err(error) if error.is_unauthorized() => Vec::new(),
        result => result?,
    };
    names.retain(|name| !name.starts_with("system.") && !is_known(name));

    // Start with the likely names, in case the search is cut short.
    names.sort_by_cached_key(|name| {
        let name = name.to_lowercase();
        !name.contains("outbox") && !name.contains("event")
    });
    names.truncate(MAX_SEARCHED);

    Ok(stream::iter(names)
        .map(async |name| starts_with_new_row(database, &name).await.then_some(name))
        .buffer_unordered(CONCURRENCY)
        .take_until(sleep(SEARCH_TIMEOUT))
        .filter_map(ready)
        .collect()
        .await)
}

/// Returns `true` if the first document is a row that no relay has routed. That tells an outbox
/// from an archive, whose oldest rows have results, and from the outbox of another tool.
async fn starts_with_new_row(database: &Database, name: &str) -> bool {
    let has = |field: &str| doc! { "$ne": [{ "$type": format!("${field}") }, "missing"] };
    let mut conditions = Vec::from(REQUIRED_FIELDS.map(has));
    conditions.push(doc! { "$eq": ["$published", false] });
    conditions.push(doc! { "$not": [has("deliveries")] });

    // A filter would scan the collection. The projection keeps its data on the server.
    let collection = majority_collection(database, name);
    let first = collection
        .find(doc! {})
        .limit(1)
        .projection(doc! { "_id": 0, "isNew": { "$and": conditions } });

    // The collection is probably the application's, so a failure to read it is not ours to report.
    let documents = fetch_all(&collection, "sampling documents", first).await;
    documents.is_ok_and(|documents| documents == [doc! { "isNew": true }])
}

/// Reads the validators, which are large, only of the outboxes that are not `is_known`.
pub(crate) async fn list_outboxes(
    database: &Database,
    is_known: &NameFilter<'_>,
) -> Result<Vec<(String, bool)>> {
    let names = list_names(database, outbox_filter()).await?;
    let (known, unknown): (Vec<&str>, Vec<&str>) = names
        .iter()
        .map(String::as_str)
        .partition(|name| is_known(name));
    let mut outboxes: Vec<_> = known.iter().map(|&name| (name.to_owned(), true)).collect();
    if !unknown.is_empty() {
        for info in list_collections(database, doc! { "name": { "$in": unknown } }).await? {
            outboxes.push((info.name.clone(), is_initialized(&info)));
        }
    }
    Ok(outboxes)
}

/// Returns the names and UUIDs of the matching collections, or none if the user may not list them.
pub(crate) async fn collection_ids(
    database: &Database,
    filter: Document,
) -> Result<Vec<(String, String)>> {
    let collections = match list_collections(database, filter).await {
        Err(error) if error.is_unauthorized() => Vec::new(),
        result => result?,
    };
    let to_pair = |info: CollectionInfo| Some((info.name, info.uuid?.to_string()));
    Ok(collections.into_iter().filter_map(to_pair).collect())
}

pub(crate) fn outbox_filter() -> Document {
    doc! { "name": { "$regex": OUTBOX_PATTERN }, "type": "collection" }
}

/// Returns why a collection is not an outbox, if it holds other documents or cannot hold rows.
pub(super) async fn check_foreign(database: &Database, name: &str) -> Result<Option<String>> {
    let collections = list_collections(database, doc! { "name": name }).await?;
    let has_option = |key| {
        collections
            .iter()
            .any(|info| info.options.contains_key(key))
    };
    if has_option("viewOn") || has_option("timeseries") {
        let reason = "it is a view or a time series, which transactions cannot write to; choose \
                      another name";
        return Ok(Some(reason.into()));
    }

    match sample_contents(database, name).await? {
        SampledContents::Foreign(missing) if !collections.iter().any(is_initialized) => {
            Ok(Some(SampledContents::describe_foreign(&missing)))
        }
        _ => Ok(None),
    }
}

async fn list_collections(database: &Database, filter: Document) -> Result<Vec<CollectionInfo>> {
    let to_error = |error| store_error(LIST_OPERATION, database.name(), error);
    CollectionInfo::list(database, filter)
        .await
        .map_err(to_error)
}

fn is_initialized(collection: &CollectionInfo) -> bool {
    collection.validator().is_some_and(ddl::is_outbox_validator)
}

pub(crate) async fn sample_contents(database: &Database, name: &str) -> Result<SampledContents> {
    let collection = majority_collection(database, name);
    // Project only the field types, because events can be large.
    let mut types = doc! { "_id": 0 };
    for field in REQUIRED_FIELDS {
        types.insert(field, doc! { "$type": format!("${field}") });
    }

    let mut contents = SampledContents::Empty;
    for order in [1, -1] {
        let sample = collection
            .find(doc! {})
            .sort(doc! { "$natural": order })
            .limit(SAMPLE_SIZE)
            .projection(types.clone());
        for document in fetch_all(&collection, "sampling documents", sample).await? {
            let mut missing = REQUIRED_FIELDS.to_vec();
            missing.retain(|field| matches!(document.get_str(field), Ok("missing")));
            if missing.is_empty() {
                return Ok(SampledContents::Rows);
            }
            contents = SampledContents::Foreign(missing.join(", "));
        }
    }
    Ok(contents)
}

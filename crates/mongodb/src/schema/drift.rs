//! Compares an outbox collection with what [`init`](toa_outbox_core::store::Schema::init) creates.

use std::time::Duration;

use bson::Bson;
use futures::TryStreamExt;
use mongodb::{IndexModel, error::Error as DriverError};
use toa_outbox_core::{
    error::{
        Result,
        mongo::{code, codes::NAMESPACE_NOT_FOUND, is_refused},
    },
    model::retention::Retention,
    store::check::{Drift, DriftKind},
    telemetry::command::CliCommand,
    util::clock::format_duration,
};

use super::{catalog::CollectionInfo, ddl};
use crate::collection::MongoStore;

/// A difference between an outbox and its expected schema.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum SchemaDrift {
    #[error("the collection does not exist")]
    Collection,
    #[error("index {0} is missing, so polls may scan the whole collection")]
    Index(String),
    #[error("index {0} is hidden, so polls may scan the whole collection")]
    HiddenIndex(String),
    /// Queries hint indexes by name, and a partial index returns only the rows that it covers.
    #[error("index {0} has a different definition, so polls would miss rows")]
    IndexConflict(String),
    #[error("the retention of published rows is {}, expected {}", actual.describe(), expected.describe())]
    Retention {
        actual: Retention,
        expected: Retention,
    },
    /// A TTL index that we did not create, and therefore never modify.
    #[error(
        "the TTL index {name} was not created by toa-outbox and is left unchanged: it deletes rows \
         {} after their publishedAt, regardless of the retention setting",
        format_duration(*expiry)
    )]
    ForeignTtl { name: String, expiry: Duration },
    #[error("the validator is missing, so malformed rows may be accepted")]
    Validator,
    #[error("validation is off or only warns, so malformed rows may be accepted")]
    ValidationOff,
    #[error(
        "the collection has its own validator, which is left unchanged and may accept malformed \
         rows{}",
        if *is_tried { "" } else { "; whether it accepts the relay's updates is not known yet" }
    )]
    ForeignValidator { is_tried: bool },
    /// Holds the names of the states.
    #[error("the validator rejects rows that are {0}, so the relay cannot record its results")]
    Obstruction(String),
    #[error(
        "the collection has a default collation, so ids, keys, sinks and labels that it compares \
         as equal are taken for the same"
    )]
    Collation,
}

/// Returns the mongosh expression for a collection: `db.name`, if that is valid JavaScript.
fn mongosh_collection(name: &str) -> String {
    let is_identifier = name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if is_identifier {
        format!("db.{name}")
    } else {
        format!("db.getCollection({name:?})")
    }
}

impl SchemaDrift {
    /// Returns what the operator should do to repair this difference in `collection`.
    pub(crate) fn remedy(&self, collection: &str) -> String {
        let init = CliCommand::init(collection);
        let target = mongosh_collection(collection);

        match self {
            // A TTL index that someone else created, which `init` never modifies.
            Self::ForeignTtl { name, .. } => format!(
                "to let toa-outbox manage retention, run {target}.dropIndex({name:?}), then: {}",
                init.flags("--retention DURATION")
            ),
            // An index has one of our names, but a different definition.
            Self::IndexConflict(name) => format!("run {target}.dropIndex({name:?}), then: {init}"),
            Self::HiddenIndex(name) => format!("run {target}.unhideIndex({name:?})"),
            // The collection has no validator.
            Self::Validator => {
                format!("it is optional; to add it, run with the collMod privilege: {init}")
            }
            // Validation is disabled, or only warns.
            Self::ValidationOff => format!(
                "unless that is intended, run db.runCommand({{ collMod: {collection:?}, \
                 validationLevel: \"moderate\", validationAction: \"error\" }}), then: {init}"
            ),
            // The collection has the user's own validator, which `init` never replaces.
            Self::ForeignValidator { .. } => format!(
                "to use ours instead, run db.runCommand({{ collMod: {collection:?}, validator: \
                 {{}} }}), then: {init}"
            ),
            // The user's own validator rejects the relay's updates.
            Self::Obstruction(_) => format!(
                "make it accept published: true and the fields {}; see \
                 docs/stores/mongodb.md",
                ddl::relay_fields().join(", ")
            ),
            // The collection's collation, such as a case-insensitive one, may equate different ids,
            // keys, sinks or matchers. The preceding message names those ("them") and the
            // collation.
            Self::Collation => {
                "make them differ by more than it ignores, or use an outbox without one".into()
            }
            // The collection or an index is missing, or the retention differs.
            Self::Collection | Self::Index(_) | Self::Retention { .. } => format!("run: {init}"),
        }
    }

    pub(crate) fn report(&self, collection: &str) -> Drift {
        Drift {
            kind: match self {
                Self::Collection => DriftKind::Missing,
                Self::Index(_)
                | Self::HiddenIndex(_)
                | Self::IndexConflict(_)
                | Self::Obstruction(_) => DriftKind::Broken,
                Self::Retention { .. } => DriftKind::Retention,
                Self::ForeignTtl { .. } | Self::Collation => DriftKind::Unmanaged,
                Self::Validator => DriftKind::NoValidator,
                Self::ValidationOff | Self::ForeignValidator { .. } => DriftKind::Validator,
            },
            message: self.to_string(),
            remedy: self.remedy(collection),
        }
    }
}

impl MongoStore {
    /// Returns `None` if the collection does not exist.
    pub(super) async fn collection_info(&self) -> Result<Option<CollectionInfo>, DriverError> {
        let name = bson::doc! { "name": &*self.collection };
        Ok(CollectionInfo::list(&self.database(), name).await?.pop())
    }

    pub(crate) async fn indexes(&self) -> Result<Vec<IndexModel>, DriverError> {
        match self.rows().list_indexes().await {
            Ok(indexes) => indexes.try_collect().await,
            Err(error) if code(&error) == Some(NAMESPACE_NOT_FOUND) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Like [`indexes`](Self::indexes), but returns none if the user may not list them.
    pub(crate) async fn visible_indexes(&self) -> Result<Vec<IndexModel>, DriverError> {
        match self.indexes().await {
            Err(error) if is_refused(&error) => Ok(Vec::new()),
            result => result,
        }
    }

    /// Returns all drift of this outbox. A `retention` of `None` accepts the current one.
    pub(crate) async fn schema_drift(
        &self,
        retention: Option<Retention>,
    ) -> Result<Vec<SchemaDrift>> {
        let query = async { Ok((self.collection_info().await?, self.indexes().await?)) };
        let to_error = |error| self.error("reading indexes and validator", error);
        let (Some(collection), indexes) = query.await.map_err(to_error)? else {
            return Ok(vec![SchemaDrift::Collection]);
        };

        let mut drift: Vec<_> = index_drift(&indexes)
            .chain(ttl_drift(&indexes, retention))
            .collect();
        drift.extend(self.validator_drift(&collection).await?);
        if collection.options.contains_key("collation") {
            drift.push(SchemaDrift::Collation);
        }

        if self.has_toa_schema(&indexes).await? {
            // Ordered sinks need nothing of ours, and Toa's TTL index is as it should be.
            drift.retain(|drift| {
                matches!(
                    drift,
                    SchemaDrift::IndexConflict(_) | SchemaDrift::Collation
                )
            });
        }
        Ok(drift)
    }
}

/// Returns the query indexes that have no equivalent in `existing`. Names are not compared, because
/// the server refuses to create an equivalent index under a second name.
pub(crate) fn missing_indexes(existing: &[IndexModel]) -> impl Iterator<Item = IndexModel> {
    ddl::query_indexes()
        .into_iter()
        .filter(move |expected| find_equivalent(existing, expected).is_none())
}

/// Returns the name of the equivalent of the query index that is called `default` by default.
pub(crate) fn real_name(existing: &[IndexModel], default: &str) -> Option<String> {
    let expected = ddl::query_indexes()
        .into_iter()
        .find(|index| name(index) == Some(default))?;
    let index = find_equivalent(existing, &expected).filter(|index| !is_hidden(index))?;
    name(index).map(str::to_owned)
}

/// Reports each query index that is missing or hidden, or whose name is taken by a different index.
pub(super) fn index_drift(existing: &[IndexModel]) -> impl Iterator<Item = SchemaDrift> {
    ddl::query_indexes()
        .into_iter()
        .filter_map(move |expected| {
            let default = name(&expected)?.to_owned();

            // Queries would use the index with our name even if there is an equivalent.
            let named = existing.iter().find(|index| name(index) == Some(&default));
            if named.is_some_and(|index| !is_equivalent(index, &expected)) {
                return Some(SchemaDrift::IndexConflict(default));
            }

            match find_equivalent(existing, &expected) {
                Some(index) if is_hidden(index) => {
                    Some(SchemaDrift::HiddenIndex(name(index)?.to_owned()))
                }
                Some(_) => None,
                None => Some(SchemaDrift::Index(default)),
            }
        })
}

pub(crate) fn has_index(existing: &[IndexModel], expected: &str) -> bool {
    existing.iter().any(|index| name(index) == Some(expected))
}

fn name(index: &IndexModel) -> Option<&str> {
    index.options.as_ref()?.name.as_deref()
}

fn is_hidden(index: &IndexModel) -> bool {
    index.options.as_ref().and_then(|options| options.hidden) == Some(true)
}

fn find_equivalent<'a>(
    existing: &'a [IndexModel],
    expected: &IndexModel,
) -> Option<&'a IndexModel> {
    existing.iter().find(|index| is_equivalent(index, expected))
}

fn is_equivalent(index: &IndexModel, expected: &IndexModel) -> bool {
    let filter = |index: &IndexModel| index.options.clone()?.partial_filter_expression;
    let is_ascending =
        |kind: &Bson| matches!(kind, Bson::Int32(1) | Bson::Int64(1) | Bson::Double(1.0));
    let options = index.options.clone().unwrap_or_default();

    index.keys.keys().eq(expected.keys.keys())
        && index.keys.values().all(is_ascending)
        && filter(index) == filter(expected)
        && options.unique != Some(true)
}

/// Returns the name and the expiry of each TTL index on `publishedAt`.
fn ttl_indexes(indexes: &[IndexModel]) -> impl Iterator<Item = (String, Duration)> {
    indexes
        .iter()
        .filter(|index| index.keys.contains_key("publishedAt"))
        .filter_map(|index| {
            let options = index.options.as_ref()?;
            options.name.clone().zip(options.expire_after)
        })
}

/// Returns how long after its `publishedAt` the server deletes a row, if it does.
pub(crate) fn shortest_expiry(indexes: &[IndexModel]) -> Option<Duration> {
    ttl_indexes(indexes).map(|(_, expiry)| expiry).min()
}

/// Compares the TTL indexes on `publishedAt` with `retention`. Our own index is never requested
/// next to a foreign one.
pub(super) fn ttl_drift(indexes: &[IndexModel], retention: Option<Retention>) -> Vec<SchemaDrift> {
    let mut actual = Retention::Forever;
    let mut drift = Vec::new();
    for (name, expiry) in ttl_indexes(indexes) {
        if name == ddl::TTL_INDEX {
            actual = Retention::For(expiry);
        } else {
            drift.push(SchemaDrift::ForeignTtl { name, expiry });
        }
    }

    let has_managed = actual != Retention::Forever;
    if let Some(expected) = retention
        && expected != actual
        && (has_managed || drift.is_empty())
    {
        drift.push(SchemaDrift::Retention { actual, expected });
    }
    drift
}

#[cfg(test)]
mod tests {
    use super::*;
    use Retention::{For, Forever};

    const DAY: Duration = Duration::from_secs(86_400);
    const HOUR: Duration = Duration::from_secs(3600);

    fn foreign_index(expiry: Option<Duration>) -> IndexModel {
        let mut index = ddl::ttl_index(DAY);
        let options = index.options.as_mut().unwrap();
        options.name = Some("publishedAt_1".into());
        options.partial_filter_expression = None;
        options.expire_after = expiry;
        index
    }

    fn initialized_with(index: IndexModel) -> Vec<IndexModel> {
        ddl::query_indexes().into_iter().chain([index]).collect()
    }

    fn retention_drift(actual: Retention, expected: Retention) -> [SchemaDrift; 1] {
        [SchemaDrift::Retention { actual, expected }]
    }

    #[test]
    fn initialized_outbox_has_no_drift() {
        let indexes = initialized_with(ddl::ttl_index(HOUR));
        assert_eq!(missing_indexes(&indexes).count(), 0);
        assert_eq!(ttl_drift(&indexes, Some(For(HOUR))), []);
        assert_eq!(ttl_drift(&ddl::query_indexes(), Some(Forever)), []);
    }

    #[test]
    fn unknown_retention_requests_no_change() {
        assert_eq!(ttl_drift(&[], None), []);
        assert_eq!(ttl_drift(&ddl::query_indexes(), None), []);
        assert_eq!(ttl_drift(&[ddl::ttl_index(HOUR)], None), []);
        assert_eq!(ttl_drift(&initialized_with(foreign_index(None)), None), []);
    }

    #[test]
    fn foreign_ttl_index_is_only_reported() {
        let indexes = initialized_with(foreign_index(Some(DAY)));
        for retention in [None, Some(For(HOUR)), Some(Forever)] {
            let name = "publishedAt_1".into();
            let expiry = DAY;
            let expected = [SchemaDrift::ForeignTtl { name, expiry }];
            assert_eq!(ttl_drift(&indexes, retention), expected);
        }
    }

    #[test]
    fn configured_retention_is_compared_with_own_index() {
        let managed = [ddl::ttl_index(DAY)];
        for expected in [For(HOUR), Forever] {
            assert_eq!(
                ttl_drift(&managed, Some(expected)),
                retention_drift(For(DAY), expected)
            );
        }

        let plain = [foreign_index(None)];
        assert_eq!(ttl_drift(&plain, Some(Forever)), []);
        let missing = retention_drift(Forever, For(HOUR));
        assert_eq!(ttl_drift(&plain, Some(For(HOUR))), missing);
    }

    #[test]
    fn index_with_another_filter_counts_as_missing() {
        assert_eq!(missing_indexes(&[]).count(), 6);
        let mut existing = ddl::query_indexes();
        existing[0].options = None;
        let missing: Vec<_> = missing_indexes(&existing).map(|index| index.keys).collect();
        assert_eq!(missing, [existing[0].keys.clone()]);
    }
}

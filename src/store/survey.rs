//! What an outbox collection lacks of what [`init`](super::init) makes of it. Nothing is changed.

use std::time::Duration;

use bson::Document;
use futures::TryStreamExt;
use mongodb::IndexModel;

use super::{Store, ensure};
use crate::{error::Result, retention::Retention};

/// How long published rows are kept in a new outbox, unless somebody says otherwise.
const DEFAULT_RETENTION: Duration = Duration::from_secs(86_400);

/// One thing that is not as it should be.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Lack {
    /// The collection, and everything on it.
    #[error("the collection does not exist")]
    Collection,
    /// An index that rows are read by, on these keys.
    #[error("the index {} is missing, so whoever reads by it reads every row", plain(.0))]
    Index(Document),
    /// The index that reaps.
    #[error("the TTL index {{ publishedAt: 1 }} is missing, so published rows stay for ever")]
    Retention(Duration),
    /// It reaps after another time.
    #[error(
        "published rows are kept for {} s, the setting says {} s",
        found.as_secs(),
        wanted.as_secs()
    )]
    RetentionDiffers { found: Duration, wanted: Duration },
    /// A TTL index that we did not create, and therefore never modify.
    #[error(
        "the TTL index {name} was not created by toa-outbox and is left unchanged: it deletes rows \
         {} s after their publishedAt, regardless of the retention setting",
        expiry.as_secs()
    )]
    ForeignTtl { name: String, expiry: Duration },
    /// Published rows are to be kept for ever, and are reaped.
    #[error("published rows are reaped by a TTL index, and the setting says to keep them for ever")]
    RetentionUnwanted,
    /// What refuses rows that nobody could read.
    #[error("there is no validator, so a row that nobody can read is not refused")]
    Validator,
    /// There is another.
    #[error("the validator is not the one of this version")]
    ValidatorDiffers,
}

impl Lack {
    /// What `init` does about it.
    pub(crate) fn work(&self) -> String {
        match self {
            Self::Collection => "create the collection with its indexes and validator".into(),
            Self::Index(keys) => format!("create the index {}", plain(keys)),
            Self::Retention(span) => {
                let seconds = span.as_secs();
                format!("create the TTL index {{ publishedAt: 1 }} of {seconds} s")
            }
            Self::RetentionDiffers { wanted, .. } => {
                let seconds = wanted.as_secs();
                format!("set the expiry of {{ publishedAt: 1 }} to {seconds} s")
            }
            Self::ForeignTtl { name, .. } => format!("leave the TTL index {name} unchanged"),
            Self::RetentionUnwanted => "drop the TTL index { publishedAt: 1 }".into(),
            Self::Validator => "install the validator".into(),
            Self::ValidatorDiffers => "replace the validator".into(),
        }
    }

    /// What an operator does about it.
    pub(crate) fn remedy(&self, collection: &str) -> String {
        let init = format!("toa-outbox init {collection}");
        match self {
            Self::ForeignTtl { name, .. } => format!(
                "to let toa-outbox manage retention, run db.{collection}.dropIndex({name:?}), \
                 then: {init} --retention DURATION"
            ),
            _ => format!("run: {init}"),
        }
    }

    /// Whether replicas do not work as they should without it.
    pub(crate) fn is_grave(&self) -> bool {
        matches!(self, Self::Index(_))
    }
}

impl Store {
    /// What is missing or different, if the rows are to be kept for `retention`; none: for as long as they are.
    pub(crate) async fn lacks(&self, retention: Option<Retention>) -> Result<Vec<Lack>> {
        let asked = async {
            let indexes = self.indexes().await?;
            let named = bson::doc! { "name": self.rows.name() };
            let mut listed = self.database.list_collections().filter(named).await?;
            Ok((indexes, listed.try_next().await?))
        };
        let (found, listed) = asked
            .await
            .map_err(|error| self.failed("looking at indexes and validator", error))?;
        let Some(found) = found else {
            return Ok(vec![Lack::Collection]);
        };
        let mut lacks = indexes(&found, retention);
        lacks.extend(match listed.and_then(|listed| listed.options.validator) {
            None => Some(Lack::Validator),
            Some(found) if found != ensure::validator() => Some(Lack::ValidatorDiffers),
            Some(_) => None,
        });
        Ok(lacks)
    }
}

/// What is missing or different of the indexes.
pub(super) fn indexes(found: &[IndexModel], retention: Option<Retention>) -> Vec<Lack> {
    // The server refuses to create an equivalent index under a second name.
    let exists = |wanted: &IndexModel| {
        found
            .iter()
            .any(|index| same_keys(&index.keys, &wanted.keys) && only(index) == only(wanted))
    };
    let missing = ensure::read_by().into_iter().filter(|index| !exists(index));
    let foreign = ttl_indexes(found)
        .filter(|(name, _)| *name != ensure::TTL_INDEX)
        .map(|(name, expiry)| Lack::ForeignTtl {
            name: name.to_owned(),
            expiry,
        });
    missing
        .map(|index| Lack::Index(index.keys))
        .chain(expiry(found, retention))
        .chain(foreign)
        .collect()
}

/// Whether nobody has prepared the collection yet, and so nobody has decided how long its rows are kept: every version has read
/// them by their lanes.
pub(super) fn is_new(found: &[IndexModel]) -> bool {
    !found.iter().any(|index| index.keys.contains_key("lane"))
}

/// How long published rows are kept; none: for ever.
pub(super) fn kept(found: &[IndexModel]) -> Option<Duration> {
    ttl_indexes(found).map(|(_, expiry)| expiry).min()
}

/// Compares our own TTL index with the retention setting. It is not added next to a foreign one.
fn expiry(indexes: &[IndexModel], retention: Option<Retention>) -> Option<Lack> {
    let own = ttl_indexes(indexes).find(|(name, _)| *name == ensure::TTL_INDEX);
    match (own, retention) {
        (Some((_, found)), Some(Retention::For(wanted))) if found != wanted => {
            Some(Lack::RetentionDiffers { found, wanted })
        }
        (Some(_), Some(Retention::Forever)) => Some(Lack::RetentionUnwanted),
        _ if kept(indexes).is_some() => None,
        (_, Some(Retention::For(wanted))) => Some(Lack::Retention(wanted)),
        (_, None) if is_new(indexes) => Some(Lack::Retention(DEFAULT_RETENTION)),
        _ => None,
    }
}

/// Returns the name and expiry of each TTL index on `publishedAt`.
fn ttl_indexes(indexes: &[IndexModel]) -> impl Iterator<Item = (&str, Duration)> {
    indexes
        .iter()
        .filter(|index| index.keys.contains_key("publishedAt"))
        .filter_map(|index| {
            let options = index.options.as_ref()?;
            Some((options.name.as_deref()?, options.expire_after?))
        })
}

fn only(index: &IndexModel) -> Option<&Document> {
    let options = index.options.as_ref()?;
    options.partial_filter_expression.as_ref()
}

/// As one types them in a shell.
fn plain(keys: &Document) -> String {
    let key = |name: &String| match name.contains('.') {
        true => format!("{name:?}: 1"),
        false => format!("{name}: 1"),
    };
    let keys: Vec<String> = keys.keys().map(key).collect();
    format!("{{ {} }}", keys.join(", "))
}

/// In the same order and direction; shells write directions as doubles.
fn same_keys(one: &Document, other: &Document) -> bool {
    let keys = |keys: &Document| -> Vec<_> {
        let direction = |value: &bson::Bson| match value {
            bson::Bson::Double(number) => *number as i64,
            bson::Bson::Int64(number) => *number,
            value => value.as_i32().unwrap_or_default().into(),
        };
        keys.iter()
            .map(|(key, value)| (key.clone(), direction(value)))
            .collect()
    };
    keys(one) == keys(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);
    const HOUR: Duration = Duration::from_secs(3600);

    /// An index on the date of publication, as somebody has made it by hand.
    fn plain(expires: Option<Duration>) -> IndexModel {
        let mut index = ensure::retention_index(DAY);
        let options = index.options.as_mut().unwrap();
        options.name = Some("publishedAt_1".into());
        options.partial_filter_expression = None;
        options.expire_after = expires;
        index
    }

    #[test]
    fn what_is_made_lacks_nothing() {
        let kept = ensure::read_by().to_vec();
        let reaped = [kept.clone(), vec![ensure::retention_index(HOUR)]].concat();
        assert_eq!(indexes(&reaped, Some(Retention::For(HOUR))), []);
        assert_eq!(indexes(&kept, Some(Retention::Forever)), []);
    }

    #[test]
    fn a_retention_that_nobody_asks_for_is_what_it_was_and_a_day_in_a_new_outbox() {
        let kept = ensure::read_by().to_vec();
        let of = |index| [kept.clone(), vec![index]].concat();
        assert_eq!(expiry(&[], None), Some(Lack::Retention(DAY)));
        assert_eq!(expiry(&kept, None), None, "for ever");
        assert_eq!(expiry(&of(ensure::retention_index(HOUR)), None), None);
        assert_eq!(expiry(&of(plain(None)), None), None, "for ever");
    }

    #[test]
    fn foreign_ttl_index_is_only_reported() {
        let found = [ensure::read_by().to_vec(), vec![plain(Some(DAY))]].concat();
        for retention in [None, Some(Retention::For(HOUR)), Some(Retention::Forever)] {
            let (name, expiry) = ("publishedAt_1".into(), DAY);
            assert_eq!(
                indexes(&found, retention),
                [Lack::ForeignTtl { name, expiry }]
            );
        }
    }

    #[test]
    fn a_retention_that_is_asked_for_is_applied() {
        let expiry = |index, asked: Option<Duration>| {
            let asked = asked.map_or(Retention::Forever, Retention::For);
            expiry(&[index], Some(asked))
        };
        let (found, wanted) = (DAY, HOUR);
        let differs = Some(Lack::RetentionDiffers { found, wanted });
        assert_eq!(expiry(ensure::retention_index(DAY), Some(HOUR)), differs);
        let unwanted = Some(Lack::RetentionUnwanted);
        assert_eq!(expiry(ensure::retention_index(DAY), None), unwanted);
        assert_eq!(expiry(plain(None), None), None);
        let missing = Some(Lack::Retention(HOUR));
        assert_eq!(expiry(plain(None), Some(HOUR)), missing);
    }

    #[test]
    fn each_index_that_is_missing_or_another_is_told() {
        let read_by = ensure::read_by().to_vec();
        let asked = Some(Retention::Forever);
        let keys = read_by.iter().map(|index| index.keys.clone());
        let missing: Vec<Lack> = keys.map(Lack::Index).collect();
        assert_eq!(indexes(&[], asked), missing);
        let mut found = read_by.clone();
        found[0].options = None;
        assert_eq!(indexes(&found, asked), missing[..1]);
    }
}

//! How much an outbox holds that has yet to leave, or could not: counted by the indexes, and only so far.

use std::{collections::BTreeMap, time::Duration};

use bson::{Document, RawDocument, RawDocumentBuf, doc};
use futures::TryStreamExt;
#[cfg(feature = "sidecar")]
use futures::{StreamExt, stream};
use mongodb::{
    error::Error as DriverError,
    options::{AggregateOptions, FindOneOptions, Hint},
};
use serde::{Serialize, Serializer};

#[cfg(feature = "sidecar")]
use super::by_index;
use super::{BAD_HINT, Store, codec, migrate, now, within};
use crate::{
    error::{Result, TOO_LONG, code},
    model::{backlog_limit::Ceiling, lane::LANES, row::Date},
};

/// How long the server may count for a row that is about to be written.
const PATIENCE: Duration = Duration::from_secs(2);

/// How long the oldest row is looked for where there are more than are counted. Right after a drain the index is full of
/// rows that are gone, and each of them is passed over.
const LONGEST: Duration = Duration::from_secs(1);

/// How many lanes are looked at abreast.
const LANES_AT_ONCE: usize = 8;

/// How many rows are measured for the average.
const SAMPLE: u64 = 1000;

/// Rows that are kept because somebody does not have them. Each kind has an index, which has no others.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kept<'a> {
    /// They owe everything that is registered.
    Whole,
    /// They say what they still owe.
    Partly,
    /// The same, where that is something to this sink.
    OwedTo(&'a str),
    /// They owe nothing, and something of them was given up.
    Dead,
    /// Something of them was given up for this sink.
    DeadOf(&'a str),
    /// Something of them was given up, whatever they owe.
    DeadAtAll,
}

impl Kept<'_> {
    pub(super) fn filter(self) -> Document {
        match self {
            Self::Whole => doc! { "published": false, "owed": null },
            Self::Partly => doc! { "published": false, "owed": { "$exists": true } },
            Self::OwedTo(sink) => {
                doc! { "published": false, "owed": { "$elemMatch": { "sink": sink } } }
            }
            Self::Dead => doc! { "published": true, "dead": { "$exists": true } },
            Self::DeadOf(sink) => doc! { "dead": { "$elemMatch": { "sink": sink } } },
            Self::DeadAtAll => doc! { "dead": { "$exists": true } },
        }
    }

    pub(super) fn index(self) -> &'static str {
        match self {
            Self::Whole => migrate::DUE_INDEX,
            Self::Partly | Self::OwedTo(_) => migrate::DELIVERIES_INDEX,
            Self::Dead | Self::DeadOf(_) | Self::DeadAtAll => migrate::DEAD_INDEX,
        }
    }
}

/// Rows that somebody is owed, as far as they were counted.
#[derive(Clone, Debug, Default)]
pub(crate) struct Waiting {
    pub(crate) rows: u64,
    /// How many deliveries to the sink that was asked for have failed, and are tried again.
    pub(crate) failed: u64,
    /// Whether more may have failed, since not all rows were looked at.
    pub(crate) failed_more: bool,
    /// Why one of those failed.
    pub(crate) error: Option<String>,
    pub(crate) oldest: Option<Oldest>,
}

/// The row that has been due for longest.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Oldest {
    pub(crate) row: String,
    pub(crate) since: Date,
    /// For how long that is by the server's clock, in milliseconds; negative: it is not due yet.
    #[serde(rename = "seconds", serialize_with = "in_seconds")]
    pub(crate) age: i64,
}

fn in_seconds<S: Serializer>(millis: &i64, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_i64(millis / 1000)
}

impl Oldest {
    fn of(row: &RawDocument, id: &str, now: i64) -> Option<Self> {
        let since = codec::whole(row, "pending").filter(|&since| since < NEVER)?;
        Some(Self {
            row: codec::shown(row.get(id).ok()??),
            since: Date(since),
            age: now - since,
        })
    }
}

impl Waiting {
    /// With what others wait for.
    pub(crate) fn join(&mut self, other: Self) {
        self.rows += other.rows;
        self.failed += other.failed;
        self.failed_more |= other.failed_more;
        self.error = self.error.take().or(other.error);
        let oldest = self.oldest.take().into_iter().chain(other.oldest);
        self.oldest = oldest.min_by_key(|oldest| oldest.since);
    }

    /// For how long the oldest has been due; nothing where none is.
    pub(crate) fn age(&self) -> Duration {
        let age = self.oldest.as_ref().map_or(0, |oldest| oldest.age);
        Duration::from_millis(age.try_into().unwrap_or(0))
    }
}

/// How many rows wait, as far as they were counted.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    pub(crate) unpublished: u64,
    pub(crate) due: u64,
    /// For how long the oldest has been due, in milliseconds; negative: it is not due yet.
    pub(crate) oldest: Option<i64>,
    pub(crate) by_lane: BTreeMap<u8, u64>,
    /// All other rows, by the server's own statistics: exact but after a crash of the server. None where not all that wait were counted.
    pub(crate) published: Option<u64>,
}

/// A moment that never comes, for a `pending` that is none.
const NEVER: i64 = i64::MAX / 2;

impl Store {
    /// Rows of a kind, up to so many.
    pub(crate) async fn waiting(&self, kept: Kept<'_>, most: u64) -> Result<Waiting> {
        let sink = match kept {
            Kept::OwedTo(sink) => sink,
            _ => "",
        };
        let its_own = doc! { "$filter": {
            "input": { "$cond": [{ "$isArray": "$owed" }, "$owed", []] },
            "cond": { "$eq": ["$$this.sink", { "$literal": sink }] },
        } };
        let failed =
            doc! { "$filter": { "input": its_own, "cond": { "$gt": ["$$this.attempts", 0] } } };
        let sums = doc! {
            "_id": null,
            "rows": { "$sum": 1_i64 },
            "failed": { "$sum": { "$size": failed.clone() } },
            "error": { "$max": { "$max": { "$map": { "input": failed, "in": "$$this.error" } } } },
            "first": { "$min": { "pending": pending(), "id": "$_id" } },
            "now": { "$first": now() },
        };
        let asked = async {
            let sums = self.sums(kept, most, sums, None).await?;
            let (first, now) = (sums.get_document("first").ok(), whole(&sums, "now"));
            let (rows, failed) = (number(&sums, "rows"), number(&sums, "failed"));
            let mut waiting = Waiting {
                rows,
                failed,
                failed_more: failed > 0 && rows >= most,
                error: sums.get_str("error").ok().map(str::to_owned),
                oldest: first.and_then(|first| Oldest::of(first, "id", now)),
            };
            if rows >= most && matches!(kept, Kept::Whole) {
                let oldest = self.oldest(now).await?;
                waiting.join(Waiting {
                    oldest,
                    ..Waiting::default()
                });
            }
            Ok(waiting)
        };
        within(&self.rows, "counting what waits", asked).await
    }

    /// The oldest of the rows that owe everything, where there are more than are counted. Where that takes too long, the oldest of those
    /// that were counted stands for it, since lanes are picked at random.
    async fn oldest(&self, now: i64) -> Result<Option<Oldest>, DriverError> {
        let mut filter = Kept::Whole.filter();
        // Each lane by name, so that the index gives the order within each.
        let lanes: Vec<i32> = (0..i32::from(LANES)).collect();
        filter.extend(doc! { "lane": { "$in": lanes }, "pending": { "$gte": f64::NEG_INFINITY } });
        let options = FindOneOptions::builder()
            .hint(Hint::Name(Kept::Whole.index().into()))
            .sort(doc! { "pending": 1 })
            .projection(doc! { "pending": 1 })
            .max_time(LONGEST);
        let found = self.rows.find_one(filter).with_options(options.build());
        match found.await {
            Ok(row) => Ok(row.and_then(|row| Oldest::of(&row, "_id", now))),
            Err(error) if matches!(code(&error), Some(TOO_LONG | BAD_HINT)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The row of a kind that is due first in each lane.
    #[cfg(feature = "sidecar")]
    pub(crate) async fn first_by_lane(&self, kept: Kept<'_>) -> Result<Vec<bson::Bson>> {
        let first = |lane: u8| {
            by_index(Some(kept.index()), move |hint| {
                let mut of_lane = kept.filter();
                of_lane.insert("lane", i32::from(lane));
                let options = FindOneOptions::builder().hint(hint);
                let options = options.projection(doc! { "_id": 1 }).build();
                self.rows.find_one(of_lane).with_options(options)
            })
        };
        let lanes = stream::iter(0..LANES).map(first);
        let found = lanes
            .buffered(LANES_AT_ONCE)
            .try_filter_map(async |row| Ok(row.as_deref().and_then(codec::id_in)));
        within(&self.rows, "looking for what waits", found.try_collect()).await
    }

    /// How often rows were given up for a sink, up to so many rows.
    pub(crate) async fn count_dead(&self, sink: &str, most: u64) -> Result<u64> {
        let its_own = doc! { "$filter": {
            "input": "$dead",
            "cond": { "$eq": ["$$this.sink", { "$literal": sink }] },
        } };
        let dead = doc! { "_id": null, "dead": { "$sum": { "$size": its_own } } };
        let sums = self.sums(Kept::DeadOf(sink), most, dead, None);
        let sums = within(&self.rows, "counting dead letters", sums).await?;
        Ok(number(&sums, "dead"))
    }

    /// The bytes of the rows of a kind, at least those of the first so many.
    pub(crate) async fn bytes(&self, kept: Kept<'_>, most: u64) -> Result<u64> {
        let sums = self.sums(kept, most, rows_and_bytes(), None);
        let sums = within(&self.rows, "measuring what waits", sums).await?;
        Ok(number(&sums, "bytes"))
    }

    /// Rows that are not published, and dead letters, in the unit of the ceiling: counted up to it and not beyond.
    pub(crate) async fn held(&self, ceiling: Ceiling) -> Result<u64> {
        let counted = async {
            let mut held: u64 = 0;
            for kept in [Kept::Whole, Kept::Partly, Kept::Dead] {
                let most = ceiling.most().saturating_sub(held);
                let more = match ceiling {
                    _ if most == 0 => 0,
                    Ceiling::Rows(_) => self.count(kept, most).await?,
                    Ceiling::Bytes(_) => self.estimated(kept, most).await?,
                };
                held = held.saturating_add(more);
            }
            Ok(held)
        };
        within(&self.rows, "counting the backlog", counted).await
    }

    /// Their bytes: exactly, of no more than [`SAMPLE`] rows; otherwise by their average.
    async fn estimated(&self, kept: Kept<'_>, most: u64) -> Result<u64, DriverError> {
        let sums = self.sums(kept, SAMPLE, rows_and_bytes(), Some(PATIENCE));
        let sums = sums.await?;
        let (rows, bytes) = (number(&sums, "rows"), number(&sums, "bytes"));
        if rows < SAMPLE || bytes >= most {
            return Ok(bytes);
        }
        let each = (bytes / rows).max(1);
        let rows = self.count(kept, most / each + 1).await?;
        Ok(rows.saturating_mul(each))
    }

    /// How many rows there are of a kind, up to so many.
    async fn count(&self, kept: Kept<'_>, most: u64) -> Result<u64, DriverError> {
        let rows = doc! { "_id": null, "rows": { "$sum": 1 } };
        let sums = self.sums(kept, most, rows, Some(PATIENCE)).await?;
        Ok(number(&sums, "rows"))
    }

    /// The first so many rows of a kind as one group; nothing is in it where there are none.
    async fn sums(
        &self,
        kept: Kept<'_>,
        most: u64,
        group: Document,
        longest: Option<Duration>,
    ) -> Result<RawDocumentBuf, DriverError> {
        let stages = [limit(most), doc! { "$group": group }];
        let sums = self.ask(kept, &stages, longest).await?;
        Ok(sums.into_iter().next().unwrap_or_default())
    }

    /// Counts what is unpublished, by lane: one scan of each index that has it, which ends after `most` rows if that is asked for.
    #[cfg(feature = "sidecar")]
    pub(crate) async fn backlog(&self, most: Option<u64>) -> Result<Backlog> {
        let by_lane = doc! { "$group": {
            "_id": "$lane",
            "rows": { "$sum": 1_i64 },
            "due": { "$sum": { "$cond": [{ "$lte": [pending(), now()] }, 1_i64, 0_i64] } },
            "pending": { "$min": pending() },
            "now": { "$first": now() },
        } };
        let stages: Vec<Document> = most.map(limit).into_iter().chain([by_lane]).collect();
        let counted = async {
            let (mut backlog, mut is_complete, mut at) = (Backlog::default(), true, 0);
            for kept in [Kept::Whole, Kept::Partly] {
                let before = backlog.unpublished;
                let lanes = self.ask(kept, &stages, None).await?;
                for lane in &lanes {
                    backlog.add(lane);
                    at = whole(lane, "now");
                }
                is_complete &= most.is_none_or(|most| backlog.unpublished - before < most);
            }
            if is_complete {
                let all = self.rows.estimated_document_count().await?;
                backlog.published = Some(all.saturating_sub(backlog.unpublished));
            } else if let Some(oldest) = self.oldest(at).await? {
                backlog.oldest = backlog.oldest.max(Some(oldest.age));
            }
            Ok(backlog)
        };
        // However many there are, and however long that takes.
        let counted: Result<_, DriverError> = counted.await;
        counted.map_err(|error| self.failed("counting unpublished rows", error))
    }

    /// The answer of a pipeline over the rows of a kind.
    pub(super) async fn ask(
        &self,
        kept: Kept<'_>,
        stages: &[Document],
        longest: Option<Duration>,
    ) -> Result<Vec<RawDocumentBuf>, DriverError> {
        let stages = [&[doc! { "$match": kept.filter() }], stages].concat();
        let options = AggregateOptions::builder().max_time(longest).build();
        let found = self.aggregate(&stages, kept.index(), options).await?;
        found.try_collect().await
    }
}

#[cfg(feature = "sidecar")]
impl Backlog {
    fn add(&mut self, lane: &RawDocument) {
        let rows = number(lane, "rows");
        self.unpublished += rows;
        self.due += number(lane, "due");
        let oldest = codec::whole(lane, "pending").filter(|&oldest| oldest < NEVER);
        let age = oldest.map(|oldest| whole(lane, "now") - oldest);
        self.oldest = self.oldest.max(age);
        if let Some(Ok(name)) = codec::whole(lane, "_id").map(u8::try_from) {
            *self.by_lane.entry(name).or_default() += rows;
        }
    }
}

fn rows_and_bytes() -> Document {
    let bytes = doc! { "$sum": { "$bsonSize": "$$ROOT" } };
    doc! { "_id": null, "rows": { "$sum": 1 }, "bytes": bytes }
}

fn limit(rows: u64) -> Document {
    doc! { "$limit": i64::try_from(rows).unwrap_or(i64::MAX) }
}

/// As a number that orders rows by how long they have been due, whatever a writer has put there.
fn pending() -> Document {
    let is_some = doc! { "$and": [
        { "$isNumber": "$pending" },
        { "$gt": ["$pending", -NEVER] },
        { "$lt": ["$pending", NEVER] },
    ] };
    doc! { "$cond": [is_some, "$pending", NEVER] }
}

fn whole(raw: &RawDocument, field: &str) -> i64 {
    codec::whole(raw, field).unwrap_or_default()
}

fn number(raw: &RawDocument, field: &str) -> u64 {
    u64::try_from(whole(raw, field)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_of_all_is_kept() {
        let one = |since: i64| Waiting {
            rows: 1,
            oldest: Some(Oldest {
                row: since.to_string(),
                since: Date(since),
                age: 100 - since,
            }),
            ..Waiting::default()
        };
        let mut waiting = Waiting::default();
        [50, 20, 70]
            .map(one)
            .into_iter()
            .for_each(|one| waiting.join(one));
        waiting.join(Waiting::default());
        assert_eq!(
            (waiting.rows, waiting.age()),
            (3, Duration::from_millis(80))
        );
        assert_eq!(one(200).age(), Duration::ZERO, "not due yet");
    }
}

//! Dead letters: what was given up of a row, for one sink and label each.

use bson::{Bson, DateTime, Document, RawDocument, doc};
use clap::Args;
use futures::{Stream, TryStreamExt, future::ready};
use mongodb::options::AggregateOptions;
use serde::Serialize;

use super::{
    super::{
        Store, all, codec,
        ensure::ID_INDEX,
        state::{self, Dead, RouteId},
        waiting::Kept,
        within,
    },
    given,
    ids::{id, ids},
};
use crate::{argument, error::Result};

const LOOKING: &str = "looking for dead letters";

/// How many the server sends at a time. It forgets a cursor that nobody uses for ten minutes, and even a slow replay has asked for more by then.
const BATCH: u32 = 1000;

/// Which dead letters are meant, the oldest first, of all components together.
#[derive(Args, Clone, Debug, Default, PartialEq)]
pub(crate) struct Selection {
    /// Only those of these rows, by their _id as `dead list` prints it
    #[arg(value_name = "ID")]
    pub(crate) ids: Vec<String>,
    /// Only these of them, each by its collection, its row and its route
    #[arg(skip)]
    pub(crate) letters: Vec<(String, String, RouteId)>,
    /// Only those of this sink
    #[arg(long, value_name = "NAME")]
    pub(crate) sink: Option<String>,
    /// Only those of this label
    #[arg(long, value_name = "LABEL")]
    pub(crate) label: Option<String>,
    /// Only those given up for this reason, as `dead list` prints it
    #[arg(long, value_name = "TEXT")]
    pub(crate) reason: Option<String>,
    /// Only those given up since then: a time, or how long ago, such as 2h
    #[arg(long, value_name = "TIME", value_parser = argument::moment)]
    pub(crate) since: Option<DateTime>,
    /// Only those given up before then
    #[arg(long, value_name = "TIME", value_parser = argument::moment)]
    pub(crate) until: Option<DateTime>,
    /// Whatever is dead
    #[arg(long, conflicts_with = "ids")]
    pub(crate) all: bool,
    /// At most so many; 0: all
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub(crate) limit: u32,
    /// The latest first
    #[arg(long)]
    pub(crate) newest: bool,
}

/// A dead letter, and the row that it is of.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Letter {
    /// As it is stored.
    #[serde(skip)]
    pub(crate) id: Bson,
    /// As it is shown.
    #[serde(rename = "id")]
    pub(crate) row: String,
    #[serde(flatten)]
    pub(crate) dead: Dead,
    /// The size of the row.
    pub(crate) bytes: u64,
}

impl Letter {
    /// Reads the dead letter of a row, as the stages leave that.
    fn of(row: &RawDocument) -> Option<Self> {
        Some(Self {
            id: codec::id_in(row)?,
            row: id(row),
            dead: state::dead(row).into_iter().next()?,
            bytes: codec::whole(row, "bytes")?.unsigned_abs(),
        })
    }
}

impl Selection {
    /// The stages that find those of one collection, each as a row with one dead letter, and the name of the index that has them.
    fn stages(&self, collection: &str) -> (Vec<Document>, &'static str) {
        let mut fits = given([
            ("sink", self.sink.as_deref()),
            ("label", self.label.as_deref()),
            ("error", self.reason.as_deref()),
        ]);
        let at = given([("$gte", self.since), ("$lt", self.until)]);
        if !at.is_empty() {
            fits.insert("at", at);
        }
        let mut rows = doc! { "dead": match fits.is_empty() {
            true => doc! { "$exists": true },
            false => doc! { "$elemMatch": fits.clone() },
        } };
        let index = match self.ids.is_empty() {
            true => Kept::Dead.index(),
            false => {
                let ids: Vec<Bson> = self.ids.iter().flat_map(|row| ids(row)).collect();
                rows.insert("_id", doc! { "$in": ids });
                ID_INDEX
            }
        };
        let mut stages = vec![doc! { "$match": rows }];
        let limit = (self.limit > 0).then(|| doc! { "$limit": i64::from(self.limit) });
        if self.sink.is_some() && self.ids.is_empty() && !self.newest {
            // The index has those of a sink in this order.
            stages.extend(limit.clone());
        }
        let mut is_wanted: Document = fits
            .into_iter()
            .map(|(field, value)| (format!("dead.{field}"), value))
            .collect();
        if !self.letters.is_empty() {
            let its_own = self.letters.iter().filter(|(of, ..)| of == collection);
            let is_it = |(_, row, route): &(String, String, RouteId)| {
                let (sink, label) = (&*route.sink, &*route.label);
                doc! { "_id": { "$in": ids(row) }, "dead.sink": sink, "dead.label": label }
            };
            // None fits if only other collections are named.
            let is_any = [doc! { "_id": { "$in": [] } }].into_iter();
            is_wanted.insert("$or", is_any.chain(its_own.map(is_it)).collect::<Vec<_>>());
        }
        stages.extend([
            doc! { "$project": { "dead": 1, "bytes": { "$toLong": { "$bsonSize": "$$ROOT" } } } },
            doc! { "$unwind": "$dead" },
            doc! { "$match": is_wanted },
            doc! { "$sort": { "dead.at": if self.newest { -1 } else { 1 }, "_id": 1 } },
        ]);
        stages.extend(limit);
        (stages, index)
    }
}

impl Store {
    /// The dead letters that are wanted, in order. However many there are, few of them are in memory.
    pub(crate) async fn letters(
        &self,
        which: &Selection,
    ) -> Result<impl Stream<Item = Result<Letter>> + use<'_>> {
        let (mut stages, index) = which.stages(self.collection());
        // As in a row.
        stages.push(doc! { "$set": { "dead": ["$dead"] } });
        let options = AggregateOptions::builder()
            .allow_disk_use(true)
            .batch_size(BATCH)
            .build();
        let found = self.aggregate(&stages, index, options);
        let found = within(&self.rows, LOOKING, found).await?;
        let rows = self.read(LOOKING, found);
        Ok(rows.try_filter_map(|row| ready(Ok(Letter::of(&row)))))
    }

    /// How many there are of them.
    pub(crate) async fn count_letters(&self, which: &Selection) -> Result<u64> {
        let (mut stages, index) = which.stages(self.collection());
        // The order does not matter, and without it the server can stop at the limit.
        stages.retain(|stage| !stage.contains_key("$sort"));
        stages.push(doc! { "$count": "letters" });
        let options = AggregateOptions::builder().allow_disk_use(true).build();
        let counted = self.aggregate(&stages, index, options);
        let counted = all(&self.rows, LOOKING, counted).await?;
        let number = counted
            .first()
            .and_then(|count| codec::whole(count, "letters"));
        Ok(number.unwrap_or(0).unsigned_abs())
    }
}

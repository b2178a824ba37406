//! What an operator asks of the rows. Nothing here changes one.

mod done;
mod faults;
mod ids;
mod letters;
mod merge;
mod page;
mod reasons;

use std::{collections::BTreeSet, time::Duration};

use bson::{Bson, Document, RawBsonRef, RawDocument, RawDocumentBuf, doc};
use clap::Args;
use futures::{Stream, StreamExt, TryStreamExt, future::ready, stream::try_unfold};
use mongodb::{
    Cursor,
    options::{FindOptions, ReadConcern},
};
use serde::Serialize;

use super::{
    PATIENCE, Store, all, by_index, codec, millis, now,
    state::{self, Dead, Owed, Owes, RouteId},
    waiting::Kept,
    within,
};
use crate::{argument, error::Result, lane::LANES, row::Date};

pub(crate) use done::Done;
pub(crate) use faults::{Faults, MOST_COUNTED};
use ids::id;
pub(crate) use ids::{ids, is};
pub(crate) use letters::{Letter, Selection};
pub(crate) use merge::Merged;
pub(crate) use page::WINDOW;
pub(crate) use reasons::Reason;

/// Which rows, and in what order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Rows that are owed to somebody, the longest due first.
    Unpublished,
    /// Those of them that say why something has not arrived yet.
    Failing,
    /// Rows that are owed to nobody, by when they were published; what was given up comes first.
    Published,
    /// Rows that nobody can publish, in no order.
    Unreadable,
    /// By `_id`.
    #[default]
    Any,
}

/// What the rows an operator asks for have in common.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct Wanted {
    #[arg(skip)]
    pub(crate) kind: Kind,
    /// Rows in this lane
    #[arg(long, value_parser = clap::value_parser!(u8).range(0..128))]
    pub(crate) lane: Option<u8>,
    /// Rows that owe this sink something; a published one owes nothing
    #[arg(long, value_name = "NAME", conflicts_with = "published")]
    pub(crate) sink: Option<String>,
    /// The collections that feed this sink: new rows of others owe it nothing. None: all of them.
    #[arg(skip)]
    pub(crate) fed_by: Option<BTreeSet<String>>,
    /// Rows that owe this label; repeat it for several
    #[arg(long = "label", value_name = "LABEL", conflicts_with = "published")]
    pub(crate) labels: Vec<String>,
    /// Why the last attempt failed of what is owed.
    #[arg(skip)]
    pub(crate) reason: Option<String>,
    /// Rows due for longer, such as 5m
    #[arg(long = "older-than", value_name = "SPAN", value_parser = argument::span)]
    pub(crate) due_for: Option<Duration>,
    /// Rows that fit a MongoDB filter
    #[arg(long = "where", value_name = "JSON", value_parser = argument::filter)]
    pub(crate) filter: Option<Document>,
    /// At most so many; 0: all
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub(crate) limit: u32,
}

impl Wanted {
    /// A filter that leaves nothing but unpublished rows is asked by their indexes, not by that of all ids.
    fn by_index(mut self) -> Self {
        let filter = self.filter.as_ref();
        let unpublished = filter.and_then(|filter| filter.get_bool("published").ok());
        if self.kind == Kind::Any && unpublished == Some(false) {
            self.kind = Kind::Unpublished;
        }
        self
    }

    /// Whether new rows of a collection may owe what is wanted: they do not say to which sinks they are owed.
    fn reaches_new(&self, store: &Store) -> bool {
        let fed_by = self.fed_by.as_ref();
        fed_by.is_none_or(|fed_by| fed_by.contains(store.collection()))
    }

    fn into_filter(self, with_new: bool) -> Document {
        let mut all = vec![doc! {}];
        if let Some(lane) = self.lane {
            all.push(doc! { "lane": i32::from(lane) });
        }
        let mut route = given([("sink", self.sink), ("error", self.reason)]);
        if !self.labels.is_empty() {
            route.insert("label", doc! { "$in": self.labels });
        }
        if self.kind == Kind::Failing && !route.contains_key("error") {
            route.insert("error", doc! { "$exists": true });
        }
        if !route.is_empty() {
            let named = doc! { "owed": { "$elemMatch": route } };
            all.push(match with_new {
                true => doc! { "$or": [{ "published": false, "owed": null }, named] },
                false => named,
            });
        }
        if let Some(span) = self.due_for {
            let bound = doc! { "$subtract": [now(), millis(span)] };
            all.push(doc! { "$expr": { "$lte": ["$pending", bound] } });
        }
        all.extend(self.filter);
        doc! { "$and": all }
    }
}

/// Those of these fields that are to have a value.
fn given<T: Into<Bson>, const N: usize>(fields: [(&str, Option<T>); N]) -> Document {
    let given = fields.into_iter();
    let given = given.filter_map(|(field, value)| Some((field.to_owned(), value?.into())));
    given.collect()
}

/// A row without what its event says, readable or not.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Glance {
    pub(crate) id: String,
    pub(crate) lane: Option<i64>,
    #[serde(rename = "published")]
    pub(crate) is_published: bool,
    pub(crate) pending: Option<Date>,
    pub(crate) published_at: Option<Date>,
    /// What it still owes; none: every route that is registered.
    pub(crate) owed: Option<Vec<Owed>>,
    /// What was given up.
    pub(crate) dead: Vec<Dead>,
    /// The name, if the row is a message that is sent by name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
    /// The key of such a message: what it is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<String>,
}

/// What became of a row by one route.
pub(crate) enum RouteState<'a> {
    /// It is not owed, or not any more.
    Done,
    /// The row owes every registered route, and says nothing of this one.
    Untried,
    Owed(&'a Owed),
    Dead(&'a Dead),
}

/// The projection for a [`Glance`]: it leaves out the parts of the event that make rows large.
fn without_content() -> Document {
    let content = ["origin", "state", "trailers", "input", "payload"];
    let fields = content.map(|field| (format!("event.{field}"), Bson::Int32(0)));
    fields.into_iter().collect()
}

impl Glance {
    pub(crate) fn of(raw: &RawDocument) -> Self {
        let number = |field: &str| codec::whole(raw, field);
        let published_at = raw.get_datetime("publishedAt").ok();
        let is_published = raw.get_bool("published").unwrap_or(false);
        let event = raw.get_document("event").ok();
        Self {
            id: id(raw),
            lane: number("lane"),
            is_published,
            pending: number("pending").map(Date),
            published_at: published_at.map(Date::from),
            owed: match state::owes(raw) {
                _ if is_published => Some(Vec::new()),
                Ok(Owes::These(owed)) => Some(owed),
                Ok(Owes::Everything) | Err(_) => None,
            },
            dead: state::dead(raw),
            name: event.and_then(|event| Some(event.get_str("name").ok()?.to_owned())),
            key: event.and_then(|event| match event.get("key").ok()?? {
                RawBsonRef::Null => None,
                key => Some(codec::shown(key)),
            }),
        }
    }

    /// What it says that it owes, and what was given up: whether that is dead, the route, and why the last attempt failed.
    pub(crate) fn left(&self) -> impl Iterator<Item = (bool, &RouteId, Option<&str>)> {
        let owed = self.owed.iter().flatten();
        let owed = owed.map(|owed| (false, &owed.route, owed.error.as_deref()));
        let dead = self.dead.iter();
        owed.chain(dead.map(|dead| (true, &dead.route, Some(&*dead.error))))
    }

    /// What became of it by this route.
    pub(crate) fn state(&self, route: &RouteId) -> RouteState<'_> {
        if let Some(dead) = self.dead.iter().find(|dead| dead.route == *route) {
            return RouteState::Dead(dead);
        }
        let Some(owed) = &self.owed else {
            return RouteState::Untried;
        };
        let owed = owed.iter().find(|owed| owed.route == *route);
        owed.map_or(RouteState::Done, RouteState::Owed)
    }
}

/// Rows of some collections, each with the number of its collection.
pub(crate) type Rows<'a> = Merged<'a, (usize, RawDocumentBuf)>;

/// The rows that are wanted, those of all collections in one order; each without its event unless they are to be `whole`.
pub(crate) async fn find<'a>(
    stores: impl IntoIterator<Item = &'a Store>,
    wanted: Wanted,
    whole: bool,
) -> Result<Rows<'a>> {
    let wanted = wanted.by_index();
    let (kind, limit) = (wanted.kind, wanted.limit);
    let options = FindOptions::builder()
        .sort(match kind {
            Kind::Unpublished | Kind::Failing => doc! { "pending": 1 },
            Kind::Published => doc! { "publishedAt": 1 },
            Kind::Unreadable => doc! {},
            Kind::Any => doc! { "_id": 1 },
        })
        // The server only suspects those: who reads them decides.
        .limit((kind != Kind::Unreadable).then_some(limit.into()))
        // Over the life of a cursor that brings all there is, it would add up.
        .max_time((limit > 0).then_some(PATIENCE))
        .projection((!whole && kind != Kind::Unreadable).then(without_content))
        .build();
    let mut parts = Vec::new();
    for (collection, store) in stores.into_iter().enumerate() {
        let with_new = wanted.reaches_new(store);
        let filter = wanted.clone().into_filter(with_new);
        let of_store = match kind {
            // The first part has the new ones.
            Kind::Unpublished => unpublished()[usize::from(!with_new)..].to_vec(),
            Kind::Failing => vec![(Kept::Partly.filter(), Some(Kept::Partly.index()))],
            Kind::Unreadable => store.suspects(true),
            Kind::Published => vec![(doc! { "published": true }, None)],
            Kind::Any => vec![(doc! {}, None)],
        };
        let is_wanted =
            move |row: &RawDocument| kind != Kind::Unreadable || store.problem(row).is_some();
        for (of_part, index) in of_store {
            let filter = doc! { "$and": [of_part, filter.clone()] };
            let cursor = store.cursor(filter, index, options.clone()).await?;
            let rows = store.read("reading rows", cursor);
            let rows = rows
                .try_filter_map(move |row| ready(Ok(is_wanted(&row).then_some((collection, row)))));
            parts.push(rows.boxed());
        }
    }
    // Those that have nothing of the kind come first.
    let place = move |(_, row): &(usize, RawDocumentBuf)| match kind {
        Kind::Unpublished | Kind::Failing => codec::whole(row, "pending"),
        Kind::Published => Some(row.get_datetime("publishedAt").ok()?.timestamp_millis()),
        Kind::Unreadable | Kind::Any => None,
    };
    let limit = match limit {
        0 => u64::MAX,
        limit => limit.into(),
    };
    Merged::new(parts, place, limit).await
}

impl Store {
    async fn cursor(
        &self,
        filter: Document,
        index: Option<&str>,
        options: FindOptions,
    ) -> Result<Cursor<RawDocumentBuf>> {
        let found = by_index(index, |hint| {
            let mut options = options.clone();
            options.hint = hint;
            options.read_concern = Some(ReadConcern::majority());
            self.rows.find(filter.clone()).with_options(options)
        });
        within(&self.rows, "looking for rows", found).await
    }

    /// The documents of a cursor, each read in time.
    fn read(
        &self,
        attempted: &'static str,
        found: Cursor<RawDocumentBuf>,
    ) -> impl Stream<Item = Result<RawDocumentBuf>> + use<'_> {
        try_unfold(found, move |mut found| async move {
            let next = within(&self.rows, attempted, found.try_next()).await?;
            Ok(next.map(|row| (row, found)))
        })
    }

    /// The rows whose `_id` is one of these, whole.
    pub(crate) async fn with_ids(&self, ids: &[Bson]) -> Result<Vec<RawDocumentBuf>> {
        let found = self.rows.find(doc! { "_id": { "$in": ids.to_vec() } });
        let found = found.read_concern(ReadConcern::majority());
        all(&self.rows, "looking for a row", found).await
    }

    /// The same rows without their events.
    pub(crate) async fn glances(&self, ids: &[Bson]) -> Result<Vec<Glance>> {
        let found = self.rows.find(doc! { "_id": { "$in": ids.to_vec() } });
        let found = found.projection(without_content());
        let found = all(&self.rows, "looking at rows", found).await?;
        Ok(found.iter().map(|row| Glance::of(row)).collect())
    }
}

/// Rows that are owed to somebody and that a replica finds, and the index that has them.
fn unpublished() -> [(Document, Option<&'static str>); 2] {
    // Each lane by name, so that the index gives the order as well, where it can.
    let lanes: Vec<i32> = (0..i32::from(LANES)).collect();
    [Kept::Whole, Kept::Partly].map(|kept| {
        let mut filter = kept.filter();
        filter.insert("lane", doc! { "$in": lanes.clone() });
        (filter, Some(kept.index()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unpublished_rows_are_asked_for_by_their_index() {
        let wanted = |filter| Wanted {
            filter: Some(filter),
            ..Wanted::default()
        };
        let kind = |filter| wanted(filter).by_index().kind;
        assert_eq!(kind(doc! { "published": false, "x": 1 }), Kind::Unpublished);
        assert_eq!(kind(doc! { "published": true }), Kind::Any);
        assert_eq!(kind(doc! { "event.state.x": 1 }), Kind::Any);
    }
}

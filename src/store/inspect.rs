//! What an operator asks of the rows. Nothing here changes one.

mod failures;
mod history;
mod ids;
mod malformed;
mod merge;
pub(crate) mod parse;
mod query;

use bson::{Bson, Document, RawBsonRef, RawDocument, RawDocumentBuf, doc};
use mongodb::{
    Cursor,
    options::{FindOptions, ReadConcern},
};
use serde::Serialize;

use super::{
    Store, all, by_index, codec,
    state::{self, Dead, Owed, Owes},
    within,
};
use crate::model::route::RouteId;
use crate::{error::Result, model::row::Date};

pub(crate) use failures::Reason;
pub(crate) use history::Done;
use ids::id;
pub(crate) use ids::ids;
pub(crate) use malformed::{Faults, MOST_COUNTED};
pub(crate) use merge::Merged;
pub(crate) use query::{Filter, Found, StateFilter, WINDOW};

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
    #[serde(rename = "outstanding")]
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

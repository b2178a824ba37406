//! Rows as they are committed, read from a change stream of its own: nothing is published, and nobody's work is touched.

use bson::Bson;
use serde::Serialize;
use serde_json::Value;

use super::{Date, Outboxes};
use crate::{
    error::Result,
    routing::component::Component,
    store::{
        change_stream::{Collections, Feed},
        decode,
        inspect::Glance,
        is_row,
    },
};

pub(crate) struct Live {
    feed: Feed,
    database: String,
    components: Vec<Component>,
    with_state: bool,
}

/// A row that was committed just now.
#[derive(Serialize)]
pub(crate) struct Committed {
    pub(crate) id: String,
    pub(crate) component: String,
    pub(crate) lane: Option<i64>,
    pub(crate) pending: Option<Date>,
    /// The new state of the record, if it was asked for.
    pub(crate) state: Option<Value>,
}

impl Live {
    /// Follows these collections from now on, or `all` outbox collections, those too that are still to be created.
    pub(crate) async fn open(outboxes: &Outboxes, all: bool, with_state: bool) -> Result<Self> {
        let (database, these) = (&outboxes.database, outboxes.collections.iter());
        let components: Vec<_> = these.map(|one| one.component.clone()).collect();
        let collections = match all {
            true => Collections::All,
            false => Collections::These(components.iter().map(Component::rows).collect()),
        };
        Ok(Self {
            feed: Feed::of_all(database, &collections, with_state).await?,
            database: database.name().to_owned(),
            components,
            with_state,
        })
    }

    /// The next row; none if there was none for a moment.
    pub(crate) async fn next(&mut self) -> Result<Option<Committed>> {
        let Some(inserted) = self.feed.next().await? else {
            return Ok(None);
        };
        let (Some(collection), Some(raw)) = (inserted.collection(), inserted.row()) else {
            return Ok(None);
        };
        let known = self.components.iter().find(|one| one.rows() == collection);
        // One that has appeared meanwhile is named by its collection.
        let component = match known {
            Some(known) => known.id(),
            None if is_row(raw) => Component::of_rows(&self.database, collection)
                .map_or_else(|| collection.to_owned(), |component| component.id()),
            None => return Ok(None),
        };
        let payload = || decode(raw).map_or(Bson::Null, |row| row.event.payload());
        let row = Glance::of(raw);
        Ok(Some(Committed {
            id: row.id,
            component,
            lane: row.lane,
            pending: row.pending,
            state: self.with_state.then(|| payload().into_relaxed_extjson()),
        }))
    }
}

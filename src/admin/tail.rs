//! Rows as they are committed, read from a change stream of its own: nothing is published, and nobody's work is touched.

use bson::Bson;
use serde::Serialize;
use serde_json::Value;

use super::{Date, Outboxes};
use crate::{
    error::Result,
    routing::component::Component,
    store::{
        change_stream::{Collections, InsertStream},
        decode,
        inspect::RowSummary,
        is_row,
    },
};

pub(crate) struct RowTail {
    stream: InsertStream,
    database: String,
    components: Vec<Component>,
    with_state: bool,
}

/// A row that was committed just now.
#[derive(Serialize)]
pub(crate) struct CommittedRow {
    pub(crate) id: String,
    pub(crate) component: String,
    pub(crate) lane: Option<i64>,
    pub(crate) pending: Option<Date>,
    /// The new state of the record, if it was asked for.
    pub(crate) state: Option<Value>,
}

impl RowTail {
    /// Follows these collections from now on, or `all` outbox collections, those too that are still to be created.
    pub(crate) async fn open(
        outboxes: &Outboxes,
        watch_all: bool,
        with_state: bool,
    ) -> Result<Self> {
        let (database, outbox_iter) = (&outboxes.database, outboxes.collections.iter());
        let components: Vec<_> = outbox_iter.map(|outbox| outbox.component.clone()).collect();
        let collections = if watch_all {
            Collections::All
        } else {
            Collections::Only(
                components
                    .iter()
                    .map(Component::outbox_collection)
                    .collect(),
            )
        };
        Ok(Self {
            stream: InsertStream::open_all(database, &collections, with_state).await?,
            database: database.name().to_owned(),
            components,
            with_state,
        })
    }

    /// The next row; none if there was none for a moment.
    pub(crate) async fn next(&mut self) -> Result<Option<CommittedRow>> {
        let Some(inserted) = self.stream.next().await? else {
            return Ok(None);
        };
        let (Some(collection), Some(raw)) = (inserted.collection(), inserted.row()) else {
            return Ok(None);
        };
        let declared = self
            .components
            .iter()
            .find(|component| component.outbox_collection() == collection);
        // One that has appeared meanwhile is named by its collection.
        let component = match declared {
            Some(declared) => declared.id(),
            None if is_row(raw) => Component::from_outbox(&self.database, collection)
                .map_or_else(|| collection.to_owned(), |component| component.id()),
            None => return Ok(None),
        };
        let payload = || decode(raw).map_or(Bson::Null, |row| row.event.payload());
        let row = RowSummary::from_raw(raw);
        Ok(Some(CommittedRow {
            id: row.id,
            component,
            lane: row.lane,
            pending: row.pending,
            state: self.with_state.then(|| payload().into_relaxed_extjson()),
        }))
    }
}

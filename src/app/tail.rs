//! Streams rows as they are committed. Does not affect delivery.

use serde::Serialize;
use serde_json::Value;

use crate::{
    admin::Date,
    app::outboxes::Outboxes,
    error::Result,
    model::extended_json,
    registry::Registry,
    routing::component::Component,
    store::{
        DatabaseRef,
        feed::{InsertFeed, OutboxSet},
    },
};

pub(crate) struct RowTail {
    stream: Box<dyn InsertFeed>,
    database: DatabaseRef,
    components: Vec<Component>,
    with_state: bool,
}

#[derive(Serialize)]
pub(crate) struct CommittedRow {
    pub(crate) id: String,
    pub(crate) component: String,
    pub(crate) lane: Option<i64>,
    pub(crate) pending: Option<Date>,
    /// The name of a named event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
    /// See [`RowSummary::key`](crate::store::inspect::RowSummary::key).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<String>,
    /// The entity's new state or the named event's payload, if requested.
    pub(crate) state: Option<Value>,
    /// The content type of `state`, if that is a binary payload.
    #[serde(rename = "contentType", skip_serializing_if = "Option::is_none")]
    pub(crate) content_type: Option<String>,
}

impl RowTail {
    /// Watches `outboxes` from now on or, with `watch_all`, every current and future outbox.
    pub(crate) async fn open(
        outboxes: &Outboxes,
        watch_all: bool,
        with_state: bool,
    ) -> Result<Self> {
        let (database, handles) = (&outboxes.database, outboxes.handles.iter());
        let components: Vec<_> = handles.map(|outbox| outbox.component.clone()).collect();
        let watched = if watch_all {
            OutboxSet::All
        } else {
            let names = components.iter().map(Component::outbox_name);
            OutboxSet::Only(names.collect())
        };
        Ok(Self {
            stream: database.tail(&watched, with_state).await?,
            database: database.clone(),
            components,
            with_state,
        })
    }

    /// Returns the next row, or `None` if this poll yielded none. `None` does not end the stream.
    pub(crate) async fn next(&mut self) -> Result<Option<CommittedRow>> {
        let Some(inserted) = self.stream.next().await? else {
            return Ok(None);
        };
        let (database, outbox) = (&self.database, &*inserted.outbox);
        let declared = self
            .components
            .iter()
            .find(|component| component.outbox_name() == outbox);
        let component = match declared {
            Some(declared) => declared.id(),
            // The outbox was created after the stream opened.
            None if inserted.is_row => {
                let registry = Registry::new(database).load().await?;
                let found = registry.component(outbox);
                self.components.extend(found.clone());
                found.map_or_else(|| outbox.to_owned(), |component| component.id())
            }
            None => return Ok(None),
        };
        let decoded = inserted.row.ok().filter(|_| self.with_state);
        let event = decoded.as_ref().map(|(row, _)| &row.event);
        let payload = event.map(|it| it.payload_value()).unwrap_or_default();
        let content_type = event.and_then(|it| it.payload().content_type());
        let row = inserted.summary;
        Ok(Some(CommittedRow {
            id: row.id,
            component,
            lane: row.lane,
            pending: row.pending,
            name: row.name,
            key: row.key,
            state: self.with_state.then(|| extended_json::relaxed(payload)),
            content_type: content_type.map(str::to_owned),
        }))
    }
}

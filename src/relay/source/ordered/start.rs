//! Creates the cursors of ordered sinks.

use std::sync::Arc;

use bson::Timestamp;

use crate::{
    error::Result,
    relay::worker::Worker,
    routing::routes::Routes,
    store::{
        Store, access,
        change_stream::InsertStream,
        cursors::{CursorStore, Phase},
    },
};

/// Creates the missing cursors of the ordered `sinks` for a declared outbox. Idempotent. The
/// snapshot, which can take minutes, runs later.
///
/// Call this before registering the sinks, so that each of their rows is either already in the
/// outbox or committed after the cursor's start. `starts_now` names the sinks whose backlog the
/// caller is about to mark as skipped.
///
/// # Errors
///
/// Fails if the user may not open a change stream, or if a MongoDB operation fails.
pub(crate) async fn create_cursors(
    store: &Store,
    routes: &Routes,
    sinks: &[Arc<Worker>],
    starts_now: &[&str],
) -> Result<()> {
    for sink in ordered_sinks(routes, sinks) {
        let start = if starts_now.contains(&sink) {
            Some(CursorStore::new(store, sink).next_start().await?)
        } else {
            None
        };
        create_cursor(store, sink, start).await?;
    }
    Ok(())
}

/// Returns the names of the ordered `sinks` that have one of `routes`.
pub(crate) fn ordered_sinks<'a>(routes: &Routes, sinks: &'a [Arc<Worker>]) -> Vec<&'a str> {
    let ordered = sinks.iter().filter(|sink| sink.options.order.is_ordered());
    let names = ordered.map(|sink| &*sink.name);
    names
        .filter(|name| !routes.for_sink(name).is_empty())
        .collect()
}

/// Creates a cursor that streams from `start`, or else one that begins with the existing rows.
pub(super) async fn create_cursor(
    store: &Store,
    sink: &str,
    start: Option<Timestamp>,
) -> Result<()> {
    // Fail early, because rows would pile up for a sink that cannot read its stream.
    access::ensure_authorized(InsertStream::open_outbox(store).await)?;
    let cursors = CursorStore::new(store, sink);
    if let Some(start) = start {
        return cursors.create(Phase::Stream, start).await;
    }
    let start = cursors.next_start().await?;
    cursors.create(Phase::Snapshot, start).await?;
    cursors.stream_if_empty().await
}

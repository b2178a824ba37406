//! Creates the cursors of ordered sinks.

use std::sync::Arc;

use crate::{
    error::Result, registry::cursors::Start, relay::pipeline::worker::Worker,
    routing::routes::Routes, store::StoreRef,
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
/// Fails if the user may not open a change stream, or if a database operation fails.
pub(crate) async fn create_cursors(
    store: &StoreRef,
    routes: &Routes,
    sinks: &[Arc<Worker>],
    starts_now: impl Fn(&str) -> bool,
) -> Result<()> {
    for sink in ordered_sinks(routes, sinks) {
        let start = if starts_now(sink) {
            Start::Now
        } else {
            Start::Existing
        };
        store.cursor(sink).create(start).await?;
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

//! Row search and pagination.
//!
//! A *key* groups the events of one entity, which an ordered outbox numbers in sequence. A
//! *bounded* search examines only `SCAN_WINDOW` rows of each index, and so can miss matches.

use std::{cmp::Ordering, time::Duration};

use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;

use super::{Date, Operator, OutboxHandle, load_registry, sinks::require_sink};
use crate::{
    error::{Error, Result},
    model::route::RouteId,
    registry::RegistrySnapshot,
    store::inspect::{
        Coverage, KnownRoute, MergedStream, RowMatch, RowQuery, SCAN_WINDOW, StateFilter,
    },
};

/// Explains a search of all states that finds nothing.
pub(crate) const NO_MATCH_HINT: &str = "ids and keys must be whole, a field path looks like \
    payload.orderId, and delivered rows are deleted after the retention period";

/// The rows that match a filter, in the order of [`search`].
pub(crate) struct Listing<'a> {
    rows: MergedStream<'a, (&'a OutboxHandle, RowMatch)>,
    /// A removed sink can still have dead letters, so its name is an error only if nothing matches.
    unknown_sink: Option<Error>,
}

impl<'a> Listing<'a> {
    pub(crate) async fn open(operator: Operator<'a>, filter: &'a RowQuery) -> Result<Self> {
        let registry = load_registry(operator.database, operator.outboxes).await?;
        let unknown_sink = filter
            .sink
            .as_deref()
            .and_then(|sink| require_sink(sink, &registry, operator.database).err());
        let rows = search(operator.outboxes, &registry, filter).await?;
        Ok(Self { rows, unknown_sink })
    }

    pub(crate) async fn next(&mut self) -> Result<Option<RowMatch>> {
        match (self.rows.next().await?, self.unknown_sink.take()) {
            (None, Some(error)) => Err(error),
            (row, _) => Ok(row.map(|(_, row)| row)),
        }
    }
}

/// Streams the rows of `outboxes` that match `filter`: those of a key in sequence order, and
/// others in time order.
pub(super) async fn search<'a: 'f, 'f>(
    outboxes: &'a [OutboxHandle],
    registry: &RegistrySnapshot,
    filter: &'f RowQuery,
) -> Result<MergedStream<'f, (&'a OutboxHandle, RowMatch)>> {
    if filter.key.is_none() {
        return scan(outboxes, registry, filter).await;
    }

    // No index has a key's finished rows in sequence order, so read them all, sort them in memory
    // and keep the first `limit`.
    let unlimited = RowQuery {
        // A limit of 0 means no limit.
        limit: 0,
        // The rows are sorted below, so this only decides which of them a bounded search sees.
        newest: scans_newest_first(filter),
        ..filter.clone()
    };
    let limit = filter.max_rows().map_or(usize::MAX, |max| max as usize);
    let keep_first = |rows: &mut Vec<(&OutboxHandle, RowMatch)>| {
        rows.sort_by(|(_, a), (_, b)| {
            if filter.newest {
                compare_in_key(b, a)
            } else {
                compare_in_key(a, b)
            }
        });
        rows.truncate(limit);
    };

    let mut matches = scan(outboxes, registry, &unlimited).await?;
    let mut rows = Vec::new();
    while let Some(row) = matches.next().await? {
        rows.push(row);
        // Bound the memory at twice the limit.
        if rows.len() / 2 >= limit {
            keep_first(&mut rows);
        }
    }
    keep_first(&mut rows);

    // Wrap the sorted rows in the type that `scan` returns. A single stream needs no sort key and
    // no further limit.
    MergedStream::new(vec![stream::iter(rows).map(Ok).boxed()], |_| None, u64::MAX).await
}

/// The rows of a key are sorted after the scan, whose direction then only decides which rows a
/// bounded search examines.
fn scans_newest_first(filter: &RowQuery) -> bool {
    if filter.key.is_none() {
        return filter.newest;
    }
    !filter.state().is_backlog() && filter.state() != StateFilter::Scheduled
}

/// Each outbox numbers a key on its own. Rows without a number follow, in the order they were due.
fn compare_in_key(a: &RowMatch, b: &RowMatch) -> Ordering {
    fn place(matched: &RowMatch) -> impl Ord {
        let number = matched.row.seq.map(|seq| (&matched.outbox, seq));
        (
            number.is_none(),
            number,
            matched.row.pending,
            &matched.row.id,
        )
    }
    place(a).cmp(&place(b))
}

/// Streams the rows of `outboxes` that match `filter`, in time order.
pub(super) async fn scan<'a: 'f, 'f>(
    outboxes: &'a [OutboxHandle],
    registry: &RegistrySnapshot,
    filter: &'f RowQuery,
) -> Result<MergedStream<'f, (&'a OutboxHandle, RowMatch)>> {
    let mut streams = Vec::new();
    for outbox in outboxes {
        let routes = known_routes(outbox, registry, filter);
        for stream in outbox
            .store
            .query(&outbox.component.id(), filter, &routes)
            .await?
        {
            streams.push(stream.map_ok(move |row| (outbox, row)).boxed());
        }
    }

    let limit = filter.max_rows().map_or(u64::MAX, u64::from);
    MergedStream::new(streams, |(_, row)| filter.sort_key(&row.row), limit).await
}

/// Returns the routes of `outbox`, including the former patterns of its sinks.
fn known_routes(
    outbox: &OutboxHandle,
    registry: &RegistrySnapshot,
    filter: &RowQuery,
) -> Vec<KnownRoute> {
    let mut routes = Vec::new();
    let mut add = |route: &RouteId, since| {
        let route = route.clone();
        routes.push(KnownRoute { route, since });
    };

    for sink in registry.sinks_for(outbox.name()) {
        for entry in &sink.routes {
            add(&entry.route, Some(entry.since));
        }
        for route in &sink.former_patterns {
            add(route, None);
        }
    }

    // Until a relay registers, the configuration is the only source of labels.
    if registry.route_ids(outbox.name()).next().is_none() && filter.sink.is_none() {
        for route in &outbox.routes.list {
            add(&route.id, Some(Date(i64::MIN)));
        }
    }
    routes
}

const PAGE_SIZE: usize = 100;

const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Pagination is capped because loading a page rereads all earlier pages.
pub(crate) const MAX_PAGES: usize = SCAN_WINDOW / PAGE_SIZE;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Page {
    pub(crate) rows: Vec<RowMatch>,
    pub(crate) has_more: bool,
    /// Whether rows may be missing because the search stopped at [`SCAN_WINDOW`].
    pub(crate) scan_limited: bool,
    /// Set if only rows from before this time may be missing.
    pub(crate) searched_since: Option<Date>,
}

/// Returns a page of the rows that match `filter`. `index` is zero-based, below [`MAX_PAGES`].
pub(crate) async fn load_page(
    outboxes: &[OutboxHandle],
    registry: &RegistrySnapshot,
    filter: &RowQuery,
    index: usize,
) -> Result<Page> {
    // A search has no offset, so read all pages up to this one, and drop the earlier ones below.
    let filter = RowQuery {
        // One extra row shows whether another page follows.
        limit: u32::try_from((index + 1) * PAGE_SIZE + 1).unwrap_or(u32::MAX),
        timeout: Some(PAGE_TIMEOUT),
        ..filter.clone()
    };

    let mut matches = search(outboxes, registry, &filter).await?;
    let mut rows = Vec::new();
    while let Some((_, row)) = matches.next().await? {
        rows.push(row);
    }

    let mut rows = rows.split_off(rows.len().min(index * PAGE_SIZE));
    let has_more = rows.len() > PAGE_SIZE;
    rows.truncate(PAGE_SIZE);

    // Find out whether a bounded search stopped before it had examined every row. That affects only
    // the last page, unless the rows are those of a key, which are sorted after the scan.
    let may_lack_rows = !has_more || filter.key.is_some();
    let coverage = if may_lack_rows {
        // Ask about the same direction in which `search` has scanned.
        let scanned = RowQuery {
            newest: scans_newest_first(&filter),
            ..filter.clone()
        };
        coverage(outboxes, registry, &scanned).await?
    } else {
        Coverage::Complete
    };

    Ok(Page {
        rows,
        has_more,
        scan_limited: coverage != Coverage::Complete,
        searched_since: match coverage {
            // Only rows from before this time may be missing. With `Partial`, any may be.
            Coverage::Since(time) => Some(time),
            Coverage::Complete | Coverage::Partial => None,
        },
    })
}

/// Returns which rows [`scan`] examines.
pub(super) async fn coverage(
    outboxes: &[OutboxHandle],
    registry: &RegistrySnapshot,
    filter: &RowQuery,
) -> Result<Coverage> {
    let mut coverage = Coverage::Complete;
    for outbox in outboxes {
        let routes = known_routes(outbox, registry, filter);
        coverage = coverage.max(outbox.store.coverage(filter, &routes).await?);
    }
    Ok(coverage)
}

//! Row search and pagination.
//!
//! A row that matches from the start of a list to its end is in it exactly once, however it changes
//! meanwhile. No connection or server cursor stays open between two rows, or between two pages.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt, future::ready, stream::BoxStream};
use serde::{Serialize, Serializer};
use toa_outbox_core::{
    error::{Error, Result},
    model::route::RouteId,
    store::{
        DatabaseRef,
        inspect::{
            Coverage, Cursor, KnownRoute, MergedStream, RowMatch, RowQuery, SCAN_WINDOW, Start,
            Visit,
        },
    },
};

use super::{Date, Operator, OutboxHandle, load_registry, sinks::require_sink};
use crate::registry::RegistrySnapshot;

/// Explains a search of all states that finds nothing.
pub const NO_MATCH_HINT: &str = "ids and keys must be whole, a field path looks like \
    payload.orderId, and delivered rows are deleted after the retention period";

/// The number of rows on a page whose filter has no limit.
const PAGE_SIZE: u32 = 100;

/// The server-side time limit of each request for a page that may stop early.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The rows that match a filter, in the order of [`search`].
pub struct Listing<'a> {
    rows: MergedStream<'a, (&'a OutboxHandle, RowMatch)>,
    unknown_sink: Option<Error>,
}

impl<'a> Listing<'a> {
    pub async fn open(operator: Operator<'a>, filter: &'a RowQuery) -> Result<Self> {
        let registry = load_registry(operator.database, operator.outboxes).await?;
        let unknown_sink = check_sink(filter, &registry, operator.database).err();
        let rows = search(operator.outboxes, &registry, filter).await?;
        Ok(Self { rows, unknown_sink })
    }

    pub async fn next(&mut self) -> Result<Option<RowMatch>> {
        match (self.rows.next().await?, self.unknown_sink.take()) {
            (None, Some(error)) => Err(error),
            (row, _) => Ok(row.map(|(_, row)| row)),
        }
    }
}

/// Fails if `filter` names an unknown sink. A removed sink can still have dead letters, so this is
/// an error only if nothing matches.
fn check_sink(
    filter: &RowQuery,
    registry: &RegistrySnapshot,
    database: &DatabaseRef,
) -> Result<()> {
    let sink = filter.sink.as_deref();
    sink.map_or(Ok(()), |sink| require_sink(sink, registry, database))
}

/// How the rows of a key are ordered.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyOrder {
    Sequence,
    /// Like those of any other filter.
    Ignored,
}

impl KeyOrder {
    fn of(filter: &RowQuery) -> Self {
        if filter.key.is_some() {
            Self::Sequence
        } else {
            Self::Ignored
        }
    }

    /// Returns the value by which the rows of several outboxes are interleaved.
    fn sort_key(self, filter: &RowQuery, matched: &RowMatch) -> Option<i64> {
        if self == Self::Ignored {
            return filter.sort_key(&matched.row);
        }

        // Each outbox numbers a key on its own, so its numbered rows stay together.
        let row = &matched.row;
        let due = row.pending.filter(|_| row.seq.is_none());
        let time = due.map_or(-i64::MAX, |due| due.0);
        Some(if filter.newest {
            time.saturating_neg()
        } else {
            time
        })
    }
}

/// Streams the rows of `outboxes` that match `filter`: those of a key in sequence order, and
/// others in the [order](RowQuery::order) of their state.
///
/// The caller may take any time, and may replay or discard the rows that it has received.
pub(super) async fn search<'a: 'f, 'f>(
    outboxes: &'a [OutboxHandle],
    registry: &RegistrySnapshot,
    filter: &'f RowQuery,
) -> Result<MergedStream<'f, (&'a OutboxHandle, RowMatch)>> {
    stream(outboxes, registry, filter, KeyOrder::of(filter)).await
}

/// Like [`search`], but does not sort the rows of a key, which takes reading all of them.
pub(super) async fn scan<'a: 'f, 'f>(
    outboxes: &'a [OutboxHandle],
    registry: &RegistrySnapshot,
    filter: &'f RowQuery,
) -> Result<MergedStream<'f, (&'a OutboxHandle, RowMatch)>> {
    stream(outboxes, registry, filter, KeyOrder::Ignored).await
}

async fn stream<'a: 'f, 'f>(
    outboxes: &'a [OutboxHandle],
    registry: &RegistrySnapshot,
    filter: &'f RowQuery,
    order: KeyOrder,
) -> Result<MergedStream<'f, (&'a OutboxHandle, RowMatch)>> {
    let start = Start {
        started: Some(Date(registry.read_at)),
        window: filter.window(),
        ..Start::default()
    };

    let mut streams = Vec::new();
    for outbox in outboxes {
        let visits = walk(outbox, registry, filter, order, start.clone()).await?;
        let to_row = move |visit: Visit| ready(Ok(visit.row.map(|row| (outbox, row))));
        streams.push(visits.try_filter_map(to_row).boxed());
    }

    let limit = filter.max_rows().map_or(u64::MAX, u64::from);
    MergedStream::new(streams, move |(_, row)| order.sort_key(filter, row), limit).await
}

async fn walk<'a>(
    outbox: &'a OutboxHandle,
    registry: &RegistrySnapshot,
    filter: &RowQuery,
    order: KeyOrder,
    start: Start,
) -> Result<BoxStream<'a, Result<Visit>>> {
    let component = outbox.component.id();
    let routes = known_routes(outbox, registry, filter);
    match order {
        KeyOrder::Sequence => {
            outbox
                .store
                .walk_key(&component, filter, &routes, start)
                .await
        }
        KeyOrder::Ignored => outbox.store.walk(&component, filter, &routes, start).await,
    }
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

    // Until a relay registers, the configuration is the only source of routes.
    if registry.route_ids(outbox.name()).next().is_none() && filter.sink.is_none() {
        for route in &outbox.routes.list {
            add(&route.id, Some(Date(i64::MIN)));
        }
    }
    routes
}

pub struct Page {
    pub rows: Vec<RowMatch>,
    /// Where the list continues, unless it is complete.
    pub next: Option<Cursor>,
    /// Whether the search stopped at [`SCAN_WINDOW`], so that the page may be short, or lack rows
    /// that would sort before those on it. They are on the next pages.
    pub scan_limited: bool,
}

impl Serialize for Page {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let page = serde_json::json!({
            "rows": self.rows,
            "hasMore": self.next.is_some(),
            "next": self.next.as_ref().map(Cursor::to_string),
            "scanLimited": self.scan_limited,
        });
        page.serialize(serializer)
    }
}

/// How much a page examines to find its rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Effort {
    /// At most [`SCAN_WINDOW`] entries of each index.
    Bounded,
    Unbounded,
}

/// Returns the rows that match `filter` and follow the cursor `after`, up to its limit or else
/// [`PAGE_SIZE`]. A filter with ids has a single page.
pub async fn load_page(
    operator: Operator<'_>,
    registry: &RegistrySnapshot,
    filter: &RowQuery,
    after: Option<&Cursor>,
    effort: Effort,
) -> Result<Page> {
    let start = Cursor::new(filter, Date(registry.read_at));
    let mut cursor = after.cloned().unwrap_or(start);
    cursor.check(filter)?;

    let size = filter.max_rows().unwrap_or(PAGE_SIZE);
    let is_bounded = effort == Effort::Bounded;
    let filter = &RowQuery {
        // One extra row shows whether another page follows.
        limit: size.saturating_add(1),
        timeout: is_bounded.then_some(PAGE_TIMEOUT),
        ..filter.clone()
    };
    let order = KeyOrder::of(filter);

    let mut streams = Vec::new();
    for outbox in operator.outboxes {
        let start = Start {
            mark: cursor.mark(outbox.name()),
            started: Some(cursor.started),
            window: (is_bounded && filter.may_stop_early()).then_some(SCAN_WINDOW),
        };
        let visits = walk(outbox, registry, filter, order, start).await?;
        streams.push(visits.map_ok(move |visit| (outbox, visit)).boxed());
    }
    // A stop has no sort key, so it comes directly after the last row of its outbox.
    let sort_key =
        |(_, visit): &(&OutboxHandle, Visit)| order.sort_key(filter, visit.row.as_ref()?);
    let mut visits = MergedStream::new(streams, sort_key, u64::MAX).await?;

    let mut rows = Vec::new();
    let mut is_full = false;
    let mut scan_limited = false;
    while let Some((outbox, Visit { row, mark })) = visits.next().await? {
        scan_limited |= row.is_none() || mark.is_in_partial_key();
        is_full = row.is_some() && rows.len() == size as usize && filter.ids.is_empty();
        if is_full {
            break;
        }
        rows.extend(row);
        cursor.advance(outbox.name(), mark);
    }

    if rows.is_empty() && after.is_none() {
        check_sink(filter, registry, operator.database)?;
    }
    Ok(Page {
        rows,
        next: (is_full || scan_limited).then_some(cursor),
        scan_limited,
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

//! The row query behind `list`, `replay`, `discard` and the console.

use std::time::Duration;

use bson::{Bson, DateTime, Document, RawDocument, doc};
use clap::{Args, ValueEnum};
use futures::{
    StreamExt, TryStreamExt,
    future::{ready, try_join_all},
    stream::{BoxStream, try_unfold},
};
use mongodb::options::AggregateOptions;
use serde::Serialize;

use super::{EVENT_KEY_PATHS, RowSummary, event_key_expr, id_candidates, summary_projection};
use crate::{
    error::Result,
    model::{
        lane::LANES,
        route::{NAMED_PREFIX, RouteId},
        row::{Date, EventKind, now_millis},
        transition::SkipCause,
    },
    routing::routes::matches_name,
    store::{
        DeadDelivery, Store,
        backlog::RowFilter,
        codec,
        inspect::parse,
        migrate::{ID_INDEX, TTL_INDEX},
        state::has_entry,
        timed,
    },
};

/// The number of rows that a [bounded](Filter::is_bounded) query examines per index.
pub(crate) const SCAN_WINDOW: usize = 10_000;

/// One row more than the window, so that its last page can tell whether more rows follow.
const MAX_SCANNED: i64 = SCAN_WINDOW as i64 + 1;

/// Rows per cursor batch. Bounds memory use when a listing has no limit.
const BATCH_SIZE: u32 = 1000;

/// The delivery state that a [`Filter`] selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum StateFilter {
    /// Not delivered yet, and not scheduled for later
    Outstanding,
    /// Scheduled for later
    Scheduled,
    /// Outstanding after a failed attempt
    Retrying,
    /// Dead-lettered
    Dead,
    /// Finished on every sink, or delivered to the one given with --sink
    Delivered,
    /// Discarded, expired, cancelled, unroutable, or from before the sink's start
    Skipped,
    /// Malformed or altered, so it cannot be delivered
    Unreadable,
    /// Outstanding, scheduled, dead-lettered, delivered or skipped
    All,
}

/// Selects rows, and deliveries within them.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct Filter {
    /// Row ids, as printed by `list`
    #[arg(value_name = "ID")]
    pub(crate) ids: Vec<String>,
    /// Only rows in this state
    #[arg(long)]
    pub(crate) state: Option<StateFilter>,
    /// Only deliveries to this sink
    #[arg(long, value_name = "NAME")]
    pub(crate) sink: Option<String>,
    /// Only deliveries with this label, or of named events with this name; can be repeated
    #[arg(long = "label", value_name = "LABEL")]
    pub(crate) labels: Vec<String>,
    /// Only deliveries whose last error or skip reason is exactly this text
    #[arg(long, value_name = "TEXT")]
    pub(crate) reason: Option<String>,
    /// Only rows that became due, dead or delivered at or after this time (RFC 3339, or an age such
    /// as 2h)
    #[arg(long, value_name = "TIME", value_parser = parse::timestamp)]
    pub(crate) since: Option<DateTime>,
    /// Only rows that became due, dead or delivered before this time
    #[arg(long, visible_alias = "older-than", value_name = "TIME", value_parser = parse::timestamp)]
    pub(crate) until: Option<DateTime>,
    /// Only rows in this lane
    #[arg(long, value_parser = clap::value_parser!(u8).range(0..128))]
    pub(crate) lane: Option<u8>,
    /// Only rows with this ordering key, event key or entity id
    #[arg(long, value_name = "KEY")]
    pub(crate) key: Option<String>,
    /// Only rows that match this MongoDB filter
    #[arg(long = "where", value_name = "JSON", value_parser = parse::filter)]
    pub(crate) condition: Option<Document>,
    /// Maximum number of rows, or 0 for no limit; ignored if ids are given
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub(crate) limit: u32,
    /// Start with the newest row
    #[arg(long)]
    pub(crate) newest: bool,
    /// If not empty, only these dead letters, each as collection, row id and displayed route.
    #[arg(skip)]
    pub(crate) dead_letters: Vec<(String, String, RouteId)>,
    /// Caps the cost of a console page by examining only [`SCAN_WINDOW`] rows of each index.
    #[arg(skip)]
    pub(crate) is_bounded: bool,
    /// The server-side time limit of each query.
    #[arg(skip)]
    pub(crate) timeout: Option<Duration>,
    /// Makes [`StateFilter::Delivered`] keep rows on which some of the selected routes are skipped.
    #[arg(skip)]
    pub(crate) allows_skipped: bool,
}

#[derive(Serialize)]
pub(crate) struct RowMatch {
    pub(crate) component: String,
    pub(crate) collection: String,
    #[serde(flatten, serialize_with = "RowSummary::serialize_with_name")]
    pub(crate) row: RowSummary,
    /// Why the row is unreadable. Checked only for named ids and [`StateFilter::Unreadable`].
    pub(crate) problem: Option<String>,
    pub(crate) bytes: u64,
    #[serde(skip)]
    pub(crate) stored_id: Bson,
    #[serde(skip)]
    kind: EventKind,
}

impl RowMatch {
    /// Returns `true` if `route` matches the row's event. Does not evaluate label conditions.
    pub(crate) fn is_carried_by(&self, route: &RouteId) -> bool {
        match (self.kind, &self.row.name) {
            (EventKind::Named, Some(name)) => matches_name(route, name),
            _ => route.kind() == self.kind,
        }
    }
}

/// The rows of a query that one index covers. The scans of a query are disjoint.
struct Scan {
    /// The condition that the index answers.
    base: Document,
    index: Option<&'static str>,
    /// The remaining conditions, including the time range.
    residual: Document,
    time_field: &'static str,
    /// Whether the index returns rows in `time_field` order.
    is_sorted: bool,
}

impl Filter {
    pub(crate) fn state(&self) -> StateFilter {
        self.state.unwrap_or(if self.ids.is_empty() {
            StateFilter::Outstanding
        } else {
            StateFilter::All
        })
    }

    pub(crate) fn max_rows(&self) -> Option<u32> {
        (self.limit > 0 && self.ids.is_empty()).then_some(self.limit)
    }

    pub(crate) fn matches(&self, row: &RowSummary, route: &RouteId, error: Option<&str>) -> bool {
        let name = row
            .name
            .as_ref()
            .filter(|_| route.kind() == EventKind::Named);
        let is_match = |label: &String| **label == *route.label || Some(label) == name;
        self.sink.as_ref().is_none_or(|sink| **sink == *route.sink)
            && (self.labels.is_empty() || self.labels.iter().any(is_match))
            && (self.reason.is_none() || self.reason.as_deref() == error)
    }

    pub(crate) fn dead_deliveries<'a>(
        &'a self,
        matched: &'a RowMatch,
    ) -> impl Iterator<Item = &'a DeadDelivery> {
        matched.row.dead.iter().filter(move |dead| {
            let at = DateTime::from_millis(dead.at.0);
            let is_listed = |(collection, id, route): &(String, String, RouteId)| {
                (collection, id) == (&matched.collection, &matched.row.id)
                    && *route == matched.row.display_route(&dead.route)
            };
            self.matches(&matched.row, &dead.route, Some(&dead.error))
                && self.since.is_none_or(|since| at >= since)
                && self.until.is_none_or(|until| at < until)
                && (self.dead_letters.is_empty() || self.dead_letters.iter().any(is_listed))
        })
    }

    pub(crate) fn sort_key(&self, row: &RowSummary) -> Option<i64> {
        let sign = if self.newest { -1 } else { 1 };
        if self.state() == StateFilter::Dead {
            return row.dead.iter().map(|dead| dead.at.0 * sign).min();
        }
        Some(row.published_at.or(row.pending)?.0.saturating_mul(sign))
    }

    fn time_range(&self, field: &str) -> Document {
        let bounds = [("$gte", self.since), ("$lt", self.until)].into_iter();
        let bounds = bounds.filter_map(|(operator, time)| {
            let time = match field {
                "pending" => Bson::from(time?.timestamp_millis()),
                _ => Bson::from(time?),
            };
            Some((operator.to_owned(), time))
        });
        let bounds: Document = bounds.collect();
        if bounds.is_empty() {
            return bounds;
        }
        doc! { field: bounds }
    }

    /// Returns the condition that a selected route carries the row's event, or `None` if no row can
    /// match. New and delivered rows do not store their routes, so they are matched by this.
    fn implied(&self, routes: &[(RouteId, Date)]) -> Option<Document> {
        if self.reason.is_some() {
            return None;
        }
        if self.sink.is_none() && self.labels.is_empty() {
            return Some(doc! {});
        }
        let branches = Vec::from_iter(routes.iter().filter_map(|(route, _)| self.carries(route)));
        (!branches.is_empty()).then(|| doc! { "$or": branches })
    }

    /// Returns the condition that `route` carries the row's event, or `None` if it is not selected.
    fn carries(&self, route: &RouteId) -> Option<Document> {
        let is_change = doc! { "$type": "object" };
        let named = |name| doc! { "event.name": name, "event.state": { "$not": &is_change } };
        if self.sink.as_ref().is_some_and(|sink| **sink != *route.sink) {
            return None;
        }
        if !self.labels.is_empty() && !self.labels.iter().any(|label| **label == *route.label) {
            let names = self.labels.iter().filter(|name| matches_name(route, name));
            let names = Vec::from_iter(names);
            return (!names.is_empty()).then(|| named(doc! { "$in": names }));
        }
        if route.kind() == EventKind::Change {
            return Some(doc! { "event.state": &is_change });
        }
        let pattern = route
            .label
            .split_once(':')
            .map_or("*", |(_, pattern)| pattern);
        let regex = format!(r"^\Q{}\E$", pattern.replace('*', r"\E.*\Q"));
        Some(named(doc! { "$regex": regex }))
    }

    /// Returns the scans that answer this filter, given the collection's routes and when each was
    /// registered.
    fn scans(&self, store: &Store, routes: &[(RouteId, Date)]) -> Vec<Scan> {
        let state = self.state();
        let mut entry = Document::new();
        if let Some(sink) = &self.sink {
            entry.insert("sink", sink);
        }
        if !self.labels.is_empty() {
            entry.insert("label", doc! { "$in": &self.labels });
        }
        if let Some(reason) = &self.reason {
            entry.insert("error", reason);
        } else if state == StateFilter::Retrying {
            entry.insert("error", doc! { "$exists": true });
        }
        let elem_match = |field: &str, entry: &Document| {
            if entry.is_empty() {
                return Document::new();
            }
            let by_label = doc! { field: { "$elemMatch": entry } };
            if self.labels.is_empty() {
                return by_label;
            }
            let mut named = entry.clone();
            named.insert("label", doc! { "$regex": format!(r"^\Q{NAMED_PREFIX}") });
            let by_name =
                doc! { "event.name": { "$in": &self.labels }, field: { "$elemMatch": named } };
            doc! { "$or": [by_label, by_name] }
        };
        let scan = |base, index, time_field, is_sorted, residual: Document| Scan {
            residual: doc! { "$and": [residual, self.time_range(time_field)] },
            base,
            index,
            time_field,
            is_sorted,
        };
        let by_pending = |kind: RowFilter<'_>, residual| {
            let index = Some(kind.index());
            scan(kind.filter(), index, "pending", false, residual)
        };

        let implied = self.implied(routes);
        let is_implied = implied.is_some();
        let implied = implied.unwrap_or_default();
        // Listing every lane lets the server merge the index ranges in `pending` order.
        let mut new = RowFilter::New.filter();
        new.insert("lane", doc! { "$in": Vec::from_iter(0..i32::from(LANES)) });
        let now = now_millis();
        let is_scheduled = doc! { "notBefore": { "$gt": DateTime::from_millis(now) } };
        let residual = match state {
            StateFilter::Outstanding => doc! { "$and": [&implied], "$nor": [is_scheduled] },
            StateFilter::Scheduled => {
                // `pending` is indexed, and is never earlier than `notBefore`.
                new.insert("pending", doc! { "$gt": now });
                doc! { "$and": [&implied, is_scheduled] }
            }
            _ => implied.clone(),
        };
        let new = scan(new, Some(RowFilter::New.index()), "pending", true, residual);
        let delivered = doc! { "published": true, "publishedAt": { "$gte": DateTime::MIN } };
        let finished = |residual| {
            scan(
                delivered.clone(),
                Some(TTL_INDEX),
                "publishedAt",
                true,
                residual,
            )
        };
        let partial = self
            .sink
            .as_deref()
            .map_or(RowFilter::Partial, RowFilter::OutstandingFor);
        let partial = by_pending(partial, elem_match("deliveries", &entry));
        let unfinished = |residual: Document| {
            [RowFilter::Partial, RowFilter::Dead].map(|kind| by_pending(kind, residual.clone()))
        };
        let stored = vec![elem_match("deliveries", &entry), elem_match("dead", &entry)];

        let mut skip_entry = entry.clone();
        if let Some(reason) = skip_entry.remove("error") {
            skip_entry.insert("reason", reason);
        }
        let has_skip = doc! { "$and": [{ "skipped": { "$type": "array" } }, elem_match("skipped", &skip_entry)] };
        let selected = routes
            .iter()
            .filter_map(|(route, since)| Some((self.carries(route)?, predates(route, *since))));
        let mut skipped = vec![has_skip.clone()];
        if self
            .reason
            .as_ref()
            .is_none_or(|reason| reason == SkipCause::BeforeStart.as_str())
        {
            skipped.extend(
                selected
                    .clone()
                    .map(|(carries, predates)| doc! { "$and": [carries, predates] }),
            );
        }
        let skipped = doc! { "$or": skipped };

        let mut scans = Vec::new();
        match state {
            StateFilter::Outstanding => {
                scans.extend(is_implied.then_some(new));
                scans.push(partial);
            }
            StateFilter::Scheduled => scans.extend(is_implied.then_some(new)),
            StateFilter::Retrying => scans.push(partial),
            StateFilter::Dead => {
                entry.extend(self.time_range("at"));
                scans.push(Scan {
                    base: doc! { "$and": [RowFilter::AnyDead.filter(), elem_match("dead", &entry)] },
                    index: Some(RowFilter::AnyDead.index()),
                    residual: doc! {},
                    time_field: "dead.at",
                    is_sorted: false,
                });
            }
            // Without a sink or label, this selects every finished row.
            StateFilter::Delivered if is_implied && implied.is_empty() => {
                scans.push(finished(doc! {}))
            }
            StateFilter::Delivered if is_implied => {
                let routed = selected
                    .map(|(carries, predates)| doc! { "$and": [carries], "$nor": [predates] });
                let mut delivered = doc! { "$or": Vec::from_iter(routed) };
                if !self.allows_skipped {
                    delivered.insert("$nor", vec![has_skip]);
                }
                scans.push(finished(delivered.clone()));
                if self.sink.is_some() {
                    scans.extend(unfinished(doc! { "$and": [delivered], "$nor": stored }));
                }
            }
            StateFilter::Delivered => {}
            StateFilter::Skipped => {
                scans.push(finished(skipped.clone()));
                scans.extend(unfinished(skipped));
            }
            StateFilter::All => {
                let mut clauses = vec![skipped];
                clauses.extend(is_implied.then(|| implied.clone()));
                scans.extend(is_implied.then_some(new));
                scans.push(finished(doc! { "$or": &clauses }));
                clauses.extend(stored);
                scans.extend(unfinished(doc! { "$or": clauses }));
            }
            StateFilter::Unreadable => {
                let suspects = store.suspect_filters(true).into_iter();
                scans.extend(
                    suspects.map(|(base, index)| scan(base, index, "pending", false, doc! {})),
                );
            }
        }
        if self.ids.is_empty() || scans.is_empty() {
            return scans;
        }
        // Named rows take one lookup by `_id`. Without further conditions it also finds rows that
        // are too malformed for any scan.
        let is_any = state == StateFilter::All && self.since.or(self.until).is_none();
        let ids: Vec<Bson> = self.ids.iter().flat_map(|id| id_candidates(id)).collect();
        let branches = scans
            .iter()
            .map(|scan| doc! { "$and": [&scan.base, &scan.residual] })
            .chain((is_any && is_implied).then_some(implied));
        vec![Scan {
            base: doc! { "_id": { "$in": ids } },
            index: Some(ID_INDEX),
            residual: doc! { "$or": Vec::from_iter(branches) },
            time_field: scans[0].time_field,
            is_sorted: false,
        }]
    }

    /// Returns `true` if rows are read with their events, so that they can be validated.
    fn needs_validation(&self) -> bool {
        self.state() == StateFilter::Unreadable || !self.ids.is_empty()
    }

    /// Returns `true` if only [`SCAN_WINDOW`] rows of `scan` are examined. The server reads ahead
    /// to the end of the window, so a scan that stops at the row limit by itself has none.
    fn is_windowed(&self, scan: &Scan) -> bool {
        let is_selective = self.sink.is_some()
            || !self.labels.is_empty()
            || self.reason.is_some()
            || self.key.is_some()
            || self.condition.is_some();
        let needs_window = match self.state() {
            // This list is always complete, because operators act on it.
            StateFilter::Dead => false,
            StateFilter::Delivered | StateFilter::All => is_selective || !scan.is_sorted,
            _ => true,
        };
        self.is_bounded && self.ids.is_empty() && needs_window
    }

    /// Returns the stage that selects the index range of `scan`.
    fn index_stage(&self, scan: &Scan) -> Document {
        if scan.is_sorted {
            doc! { "$match": { "$and": [&scan.base, self.time_range(scan.time_field)] } }
        } else {
            doc! { "$match": &scan.base }
        }
    }

    fn pipeline(&self, scan: Scan) -> Vec<Document> {
        // Only the client can tell whether a row is unreadable, so the server cannot sort or limit.
        let is_exact = self.state() != StateFilter::Unreadable;
        let direction = if self.newest { -1 } else { 1 };
        let sort = is_exact.then(|| doc! { "$sort": { scan.time_field: direction } });
        let mut stages = vec![self.index_stage(&scan)];
        stages.extend(sort.clone().filter(|_| scan.is_sorted));
        stages.extend(
            self.is_windowed(&scan)
                .then(|| doc! { "$limit": MAX_SCANNED }),
        );
        stages.push(doc! { "$match": scan.residual });
        if let Some(lane) = self.lane {
            stages.push(doc! { "$match": { "lane": i32::from(lane) } });
        }
        if let Some(key) = &self.key {
            let values = id_candidates(key);
            let by_event = |path| doc! { format!("event.{path}"): { "$in": &values } };
            let mut branches = Vec::from(EVENT_KEY_PATHS.map(by_event));
            branches.push(doc! { "key": key });
            stages.push(doc! { "$match": { "$or": branches } });
        }
        if let Some(condition) = &self.condition {
            stages.push(doc! { "$match": condition });
        }
        stages.push(doc! { "$set": {
            "_bytes": { "$bsonSize": "$$ROOT" },
            "_hasState": { "$eq": [{ "$type": "$event.state" }, "object"] },
            "_eventKey": event_key_expr("$event"),
        } });
        if !self.needs_validation() {
            stages.push(doc! { "$project": summary_projection() });
        }
        stages.extend(sort.filter(|_| !scan.is_sorted));
        let limit = self.max_rows().filter(|_| is_exact);
        stages.extend(limit.map(|limit| doc! { "$limit": i64::from(limit) }));
        stages
    }
}

/// Matches the rows that [`RowSummary::skip_if_predates`] shows as skipped on `route`.
fn predates(route: &RouteId, since: Date) -> Document {
    let lists = ["deliveries", "dead", "skipped", "reopened"];
    doc! {
        "$or": [
            { "routed": { "$type": "array", "$ne": route.fingerprint() } },
            { "routed": null, "publishedAt": { "$lt": since } },
        ],
        "$nor": lists.map(|list| doc! { list: has_entry(route) }).to_vec(),
    }
}

impl Store {
    /// Returns the rows that match `filter`, as streams that are each sorted by
    /// [`Filter::sort_key`].
    pub(crate) async fn query(
        &self,
        component: &str,
        filter: &Filter,
        routes: &[(RouteId, Date)],
    ) -> Result<Vec<BoxStream<'_, Result<RowMatch>>>> {
        let options = AggregateOptions::builder()
            .allow_disk_use(true)
            .batch_size(BATCH_SIZE)
            .max_time(filter.timeout)
            .build();
        let (needs_validation, state) = (filter.needs_validation(), filter.state());
        let open = |scan: Scan| async {
            let (index, stages) = (scan.index.unwrap_or(ID_INDEX), filter.pipeline(scan));
            let cursor = self.aggregate(&stages, index, options.clone());
            timed(&self.rows, "querying rows", cursor).await
        };
        let mut streams = Vec::new();
        for cursor in try_join_all(filter.scans(self, routes).into_iter().map(open)).await? {
            let (component, routes) = (component.to_owned(), routes.to_vec());
            let rows = try_unfold(cursor, move |mut cursor| async move {
                let next = timed(&self.rows, "reading rows", cursor.try_next()).await?;
                Ok(next.map(|row| (row, cursor)))
            });
            let rows = rows.try_filter_map(move |raw| {
                let matched = self.to_match(&component, &raw, &routes, needs_validation);
                let is_match = state != StateFilter::Unreadable || matched.problem.is_some();
                ready(Ok(is_match.then_some(matched)))
            });
            streams.push(rows.boxed());
        }
        Ok(streams)
    }

    /// Returns `true` if [`query`](Self::query) leaves rows unexamined because `filter` is bounded.
    pub(crate) async fn exceeds_window(
        &self,
        filter: &Filter,
        routes: &[(RouteId, Date)],
    ) -> Result<bool> {
        let options = AggregateOptions::builder().max_time(filter.timeout).build();
        for scan in filter.scans(self, routes) {
            if !filter.is_windowed(&scan) {
                continue;
            }
            let stages = [
                filter.index_stage(&scan),
                doc! { "$skip": MAX_SCANNED },
                doc! { "$limit": 1 },
                doc! { "$project": { "_id": 1 } },
            ];
            let cursor = self.aggregate(&stages, scan.index.unwrap_or(ID_INDEX), options.clone());
            let mut cursor = timed(&self.rows, "querying rows", cursor).await?;
            let next = timed(&self.rows, "reading rows", cursor.try_next()).await?;
            if next.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn to_match(
        &self,
        component: &str,
        raw: &RawDocument,
        routes: &[(RouteId, Date)],
        needs_validation: bool,
    ) -> RowMatch {
        let row = RowSummary::from_raw(raw);
        let is_named = row.name.is_some() && !raw.get_bool("_hasState").unwrap_or(false);
        let mut matched = RowMatch {
            component: component.to_owned(),
            collection: self.collection().to_owned(),
            problem: needs_validation.then(|| self.diagnose(raw)).flatten(),
            bytes: codec::get_i64(raw, "_bytes").unwrap_or(0).unsigned_abs(),
            stored_id: codec::raw_id(raw).unwrap_or(Bson::Null),
            kind: if is_named {
                EventKind::Named
            } else {
                EventKind::Change
            },
            row,
        };
        for (route, since) in routes {
            if matched.is_carried_by(route) {
                matched.row.skip_if_predates(route, *since);
            }
        }
        matched
    }
}

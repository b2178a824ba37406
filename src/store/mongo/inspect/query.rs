//! Translates a [`Filter`] into aggregation pipelines.

use bson::{Bson, DateTime, Document, doc};
use futures::{
    StreamExt, TryStreamExt,
    future::{ready, try_join_all},
    stream::{BoxStream, try_unfold},
};
use mongodb::options::AggregateOptions;

use super::{EVENT_KEY_PATHS, event_key_expr, summary_projection};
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
        StoredId,
        backlog::RowFilter,
        evidence::FINISHED_ELSEWHERE_AT,
        inspect::{Filter, RowMatch, SCAN_WINDOW, StateFilter, cause},
        mongo::{
            MongoStore,
            rows::{opaque, update::has_entry},
            schema::create::{ID_INDEX, TTL_INDEX, UNCONFIRMED_INDEX, finished_elsewhere},
            timed,
        },
        state::LISTS,
        value_candidates,
    },
};

/// One row more than the window, so that its last page can tell whether more rows follow.
const MAX_SCANNED: i64 = SCAN_WINDOW as i64 + 1;

/// Rows per cursor batch. Bounds memory use when a listing has no limit.
const BATCH_SIZE: u32 = 1000;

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
        if self.sink.as_ref().is_some_and(|sink| **sink != *route.sink) {
            return None;
        }
        if !self.labels.is_empty() && !self.labels.iter().any(|label| **label == *route.label) {
            let names = self.labels.iter().filter(|name| matches_name(route, name));
            let names = Vec::from_iter(names);
            return (!names.is_empty()).then(|| is_named(doc! { "$in": names }));
        }
        Some(is_carried_by(route))
    }

    /// If the reason is a cause, returns the start of its errors. The server can match only that.
    fn cause_prefix(&self) -> Option<&str> {
        cause::literal_prefix(self.reason.as_deref()?)
    }

    /// Returns `true` if the server evaluates the whole filter, so that it can apply the limit.
    fn is_exact(&self) -> bool {
        self.state() != StateFilter::Unreadable && self.cause_prefix().is_none()
    }

    /// Evaluates what the server cannot, for a filter that is not [exact](Self::is_exact).
    fn confirms(&self, matched: &RowMatch) -> bool {
        let row = &matched.row;
        let mut failed = row
            .unfinished()
            .filter(|(_, route, error)| self.matches(row, route, *error));
        match self.state() {
            StateFilter::Unreadable => matched.problem.is_some(),
            StateFilter::Dead => self.dead_deliveries(matched).next().is_some(),
            StateFilter::Outstanding | StateFilter::Retrying => {
                failed.any(|(is_dead, ..)| !is_dead)
            }
            StateFilter::All => failed.next().is_some(),
            StateFilter::Scheduled | StateFilter::Delivered | StateFilter::Skipped => false,
        }
    }

    /// Returns the scans that answer this filter, given the collection's routes and when each was
    /// registered.
    fn scans(&self, routes: &[(RouteId, Date)]) -> Vec<Scan> {
        let state = self.state();
        let mut entry = Document::new();
        if let Some(sink) = &self.sink {
            entry.insert("sink", sink);
        }
        if !self.labels.is_empty() {
            entry.insert("label", doc! { "$in": &self.labels });
        }
        if let Some(prefix) = self.cause_prefix() {
            let literal = prefix.replace(r"\E", r"\E\\E\Q");
            entry.insert("error", doc! { "$regex": format!(r"^\Q{literal}\E") });
        } else if let Some(reason) = &self.reason {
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
        let selected = routes.iter().filter_map(|(route, since)| {
            Some((self.carries(route)?, unsent(route, *since, routes)))
        });
        let (mut skipped, mut unconfirmed) = (vec![has_skip.clone()], Vec::new());
        for (carries, causes) in selected.clone() {
            for (cause, condition) in causes {
                let condition = doc! { "$and": [&carries, condition] };
                if cause == SkipCause::Unconfirmed {
                    unconfirmed.push(condition.clone());
                }
                if self.reason.as_ref().is_none_or(|it| it == cause.as_str()) {
                    skipped.push(condition);
                }
            }
        }
        let skipped = doc! { "$or": skipped };
        // Someone else may finish a row without `publishedAt`, which no other scan finds.
        let undated = |residual| {
            let lacks = doc! { FINISHED_ELSEWHERE_AT: null, "publishedAt": null, "dead": null };
            let base = finished_elsewhere(&lacks);
            scan(base, Some(UNCONFIRMED_INDEX), "pending", false, residual)
        };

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
            // Without a sink or label, this selects every finished row that lost no message.
            StateFilter::Delivered if is_implied && implied.is_empty() => {
                let lost = Vec::from_iter(
                    (!self.allows_skipped).then_some(SkipCause::Unroutable.as_str()),
                );
                let mut delivered = doc! {
                    "skipped.reason": { "$nin": lost },
                    "$or": [{ "routed": { "$type": "array" } }, { "reopened": { "$type": "array" } }],
                };
                if !self.allows_skipped {
                    unconfirmed.push(doc! { "deliveries": { "$type": "object" } });
                    delivered.insert("$nor", unconfirmed);
                }
                scans.push(finished(delivered))
            }
            StateFilter::Delivered if is_implied => {
                let routed = selected.map(|(carries, causes)| {
                    let conditions = causes.map(|(_, condition)| condition);
                    doc! { "$and": [carries], "$nor": conditions.to_vec() }
                });
                let mut delivered = doc! { "$or": Vec::from_iter(routed) };
                if !self.allows_skipped {
                    unconfirmed.push(has_skip);
                    delivered.insert("$nor", unconfirmed);
                }
                scans.push(finished(delivered.clone()));
                if self.sink.is_some() {
                    scans.extend(unfinished(doc! { "$and": [delivered], "$nor": stored }));
                }
            }
            StateFilter::Delivered => {}
            StateFilter::Skipped => {
                scans.push(finished(skipped.clone()));
                scans.push(undated(skipped.clone()));
                scans.extend(unfinished(skipped));
            }
            StateFilter::All => {
                let mut clauses = vec![skipped];
                clauses.extend(is_implied.then(|| implied.clone()));
                scans.extend(is_implied.then_some(new));
                scans.push(finished(doc! { "$or": &clauses }));
                scans.push(undated(doc! { "$or": &clauses }));
                clauses.extend(stored);
                scans.extend(unfinished(doc! { "$or": clauses }));
            }
            StateFilter::Unreadable => {
                let suspects = MongoStore::suspect_filters(true).into_iter();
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
        let ids: Vec<Bson> = self
            .ids
            .iter()
            .flat_map(|id| value_candidates(id))
            .collect();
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
        // Only the client can tell whether a row is unreadable, and sorting all suspects is costly.
        let is_sortable = self.state() != StateFilter::Unreadable;
        let direction = if self.newest { -1 } else { 1 };
        let sort = is_sortable.then(|| doc! { "$sort": { scan.time_field: direction } });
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
        if let Some(partition) = &self.partition {
            stages.push(doc! { "$match": { "skipped.partition": partition } });
        }
        if let Some(key) = &self.key {
            let values = value_candidates(key);
            let by_event = |path| doc! { format!("event.{path}"): { "$in": &values } };
            let mut branches = Vec::from(EVENT_KEY_PATHS.map(by_event));
            branches.push(doc! { "key": key });
            stages.push(doc! { "$match": { "$or": branches } });
        }
        if let Some(condition) = &self.condition {
            stages.push(doc! { "$match": condition });
        }
        if !self.needs_validation() {
            stages.push(doc! { "$set": {
                "_bytes": { "$bsonSize": "$$ROOT" },
                "_hasState": { "$eq": [{ "$type": "$event.state" }, "object"] },
                "_eventKey": event_key_expr("$event"),
            } });
            stages.push(doc! { "$project": summary_projection() });
        }
        stages.extend(sort.filter(|_| !scan.is_sorted));
        let limit = self.max_rows().filter(|_| self.is_exact());
        stages.extend(limit.map(|limit| doc! { "$limit": i64::from(limit) }));
        stages
    }
}

fn is_named(name: Document) -> Document {
    doc! { "event.name": name, "event.state": { "$not": { "$type": "object" } } }
}

fn is_carried_by(route: &RouteId) -> Document {
    if route.kind() == EventKind::Change {
        return doc! { "event.state": { "$type": "object" } };
    }
    let pattern = route
        .label
        .split_once(':')
        .map_or("*", |(_, pattern)| pattern);
    let regex = format!(r"^\Q{}\E$", pattern.replace('*', r"\E.*\Q"));
    is_named(doc! { "$regex": regex })
}

/// Must agree with `RowSummary::is_delivered_on`, for the rows that `route` carries.
fn is_delivered_on(route: &RouteId) -> Document {
    let entries = ["deliveries", "dead", "skipped"].map(|list| doc! { list: has_entry(route) });
    doc! {
        "$and": [is_carried_by(route)],
        "$or": [{ "routed": route.fingerprint() }, { "reopened": has_entry(route) }],
        "$nor": entries.to_vec(),
    }
}

/// Returns each cause that `RowMatch::with_routes` gives for `route`, and the rows that have it.
fn unsent(route: &RouteId, since: Date, routes: &[(RouteId, Date)]) -> [(SkipCause, Document); 2] {
    let is_unlisted = doc! { "$nor": LISTS.map(|list| doc! { list: has_entry(route) }).to_vec() };
    let is_foreign = doc! {
        "routed": null,
        "$or": [{ "published": true }, { "deliveries": { "$type": "object" } }],
    };
    let is_earlier = bson::bson!([
        { FINISHED_ELSEWHERE_AT: { "$lt": since } },
        { FINISHED_ELSEWHERE_AT: null, "publishedAt": { "$lt": since } },
        { FINISHED_ELSEWHERE_AT: null, "publishedAt": null, "pending": { "$lt": since.0 } },
    ]);
    let mut predates = doc! { "$and": [&is_unlisted], "$or": [
        { "routed": { "$type": "array", "$ne": route.fingerprint() } },
        { "$and": [&is_foreign], "$or": &is_earlier },
    ] };
    let is_pattern = |it: &RouteId| it.sink == route.sink && it.kind() == EventKind::Named;
    let others = routes
        .iter()
        .filter(|it| it.0 != *route && is_pattern(&it.0));
    let delivered = Vec::from_iter(others.map(|it| is_delivered_on(&it.0)));
    if is_pattern(route) && !delivered.is_empty() {
        predates.insert("$nor", delivered);
    }
    let unconfirmed = doc! { "$or": [
        { "published": true, "deliveries": has_entry(route) },
        { "$and": [is_unlisted, is_foreign], "$nor": is_earlier },
    ] };
    [
        (SkipCause::BeforeStart, predates),
        (SkipCause::Unconfirmed, unconfirmed),
    ]
}

impl MongoStore {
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
        let needs_validation = filter.needs_validation();
        let open = |scan: Scan| async {
            let (index, stages) = (scan.index.unwrap_or(ID_INDEX), filter.pipeline(scan));
            let cursor = self.aggregate(&stages, index, options.clone());
            let mut cursors = vec![timed(&self.rows(), "querying rows", cursor).await?];
            let ids = Vec::from_iter(filter.ids.iter().flat_map(|id| StoredId::candidates(id)));
            for id_filter in ids.iter().filter_map(opaque::id_filter) {
                // The first stage selects the ids.
                let cursor = self.aggregate_opaque(id_filter, &stages[1..]);
                cursors.push(timed(&self.rows(), "querying rows", cursor).await?);
            }
            Result::<_>::Ok(cursors)
        };
        let mut streams = Vec::new();
        let cursors = try_join_all(filter.scans(routes).into_iter().map(open)).await?;
        for cursor in cursors.into_iter().flatten() {
            let (component, routes) = (component.to_owned(), routes.to_vec());
            let filter = filter.clone();
            let rows = try_unfold(cursor, move |mut cursor| async move {
                let next = timed(&self.rows(), "reading rows", cursor.try_next()).await?;
                Ok(next.map(|row| (row, cursor)))
            });
            let rows = rows.try_filter_map(move |raw| {
                let matched = self
                    .to_match(&component, &raw, needs_validation)
                    .with_routes(&routes);
                let is_match = filter.is_exact() || filter.confirms(&matched);
                ready(Ok(is_match.then_some(matched)))
            });
            streams.push(rows.boxed());
        }
        Ok(streams)
    }

    pub(crate) async fn exceeds_window(
        &self,
        filter: &Filter,
        routes: &[(RouteId, Date)],
    ) -> Result<bool> {
        let options = AggregateOptions::builder().max_time(filter.timeout).build();
        for scan in filter.scans(routes) {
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
            let mut cursor = timed(&self.rows(), "querying rows", cursor).await?;
            let next = timed(&self.rows(), "reading rows", cursor.try_next()).await?;
            if next.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

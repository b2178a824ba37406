//! Reads the rows that a [`Filter`] may select.
//!
//! [`Filter::select`] decides. The conditions here choose the indexes, and keep the server from
//! sending the rows that plainly do not match.

use std::{collections::HashSet, sync::Arc};

use bson::{Bson, DateTime, Document, RawDocument, RawDocumentBuf, doc};
use futures::{
    StreamExt, TryStreamExt,
    future::try_join_all,
    stream::{BoxStream, try_unfold},
};
use mongodb::{Cursor, options::AggregateOptions};

use super::{
    history::has_key,
    summary::{event_key_expr, summarize, summary_projection},
};
use crate::{
    error::Result,
    model::{
        lane::LANES,
        route::{NAMED_PREFIX, RouteId},
        row::{EventKind, RowRef, Stamp, now_millis},
        transition::SkipCause,
    },
    routing::routes::matches_name,
    store::{
        RemainingRoutes, StoredId,
        backlog::RowFilter,
        evidence::FINISHED_ELSEWHERE_AT,
        id::value_candidates,
        inspect::{Coverage, Filter, KnownRoute, RowMatch, StateFilter, cause},
        mongo::{
            codec,
            collection::MongoStore,
            connection::request::timed,
            expr::has_type,
            rows::{toa, update::has_entry},
            schema::ddl::{
                HISTORY_INDEX, ID_INDEX, TTL_INDEX, UNCONFIRMED_INDEX, finished_elsewhere,
            },
        },
        state,
    },
};

/// Rows per cursor batch. Bounds memory use when a listing has no limit.
const BATCH_SIZE: u32 = 1000;

const DEAD_AT: &str = "dead.at";

/// The rows of a query that one index covers. The scans of a query are disjoint.
#[derive(Clone)]
struct Scan {
    /// The condition that the index answers.
    base: Document,
    index: &'static str,
    /// The remaining conditions, including the time range.
    residual: Document,
    time_field: &'static str,
    /// Whether the index returns rows in `time_field` order.
    is_sorted: bool,
}

impl Scan {
    fn new(base: Document, index: &'static str, residual: Document) -> Self {
        Self {
            base,
            index,
            residual,
            time_field: "pending",
            is_sorted: false,
        }
    }

    fn of(class: RowFilter<'_>, residual: Document) -> Self {
        Self::new(class.filter(), class.index(), residual)
    }

    fn sorted_by(self, time_field: &'static str) -> Self {
        Self {
            time_field,
            is_sorted: true,
            ..self
        }
    }
}

impl Filter {
    fn time_range(&self, field: &str) -> Document {
        let bounds = [("$gte", self.since), ("$lt", self.until)].into_iter();
        let bounds: Document = bounds
            .filter_map(|(operator, time)| {
                let time = match field {
                    "pending" => Bson::from(time?.0),
                    _ => Bson::from(time?),
                };
                Some((operator.to_owned(), time))
            })
            .collect();
        if bounds.is_empty() {
            return bounds;
        }
        doc! { field: bounds }
    }

    /// Returns the condition that a selected route carries the row's event, or `None` if no row can
    /// match. New and delivered rows do not store their routes, so they are matched by this.
    fn implied(&self, routes: &[KnownRoute]) -> Option<Document> {
        if self.reason.is_some() {
            return None;
        }
        if self.sink.is_none() && self.labels.is_empty() {
            return Some(doc! {});
        }

        let branches: Vec<_> = routes
            .iter()
            .filter_map(|it| self.carries(&it.route))
            .collect();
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

    /// Returns the condition that `list` has an entry for a selected route that meets `entry`.
    fn lists(&self, list: &str, mut entry: Document) -> Document {
        if let Some(sink) = &self.sink {
            entry.insert("sink", sink);
        }
        if entry.is_empty() && self.labels.is_empty() {
            return entry;
        }
        if self.labels.is_empty() {
            return doc! { list: { "$elemMatch": entry } };
        }

        let mut named = entry.clone();
        named.insert("label", doc! { "$regex": format!(r"^\Q{NAMED_PREFIX}") });
        entry.insert("label", doc! { "$in": &self.labels });
        doc! { "$or": [
            { list: { "$elemMatch": entry } },
            { "event.name": { "$in": &self.labels }, list: { "$elemMatch": named } },
        ] }
    }

    /// Returns the condition on the error of an outstanding delivery or a dead letter.
    fn has_error(&self) -> Document {
        let Some(reason) = &self.reason else {
            return match self.state() {
                StateFilter::Retrying => doc! { "error": { "$exists": true } },
                _ => doc! {},
            };
        };

        // Of a cause, the server can match only the text that its errors start with.
        match cause::literal_prefix(reason).map(|it| it.replace(r"\E", r"\E\\E\Q")) {
            Some(prefix) => doc! { "error": { "$regex": format!(r"^\Q{prefix}\E") } },
            None => doc! { "error": reason },
        }
    }

    /// Matches the rows that list a selected skip, or lack the evidence for a selected route.
    fn may_be_skipped(&self, routes: &[KnownRoute]) -> Document {
        let reason = self.reason.as_ref();
        let entry = reason.map(|it| doc! { "reason": it }).unwrap_or_default();
        let is_array = doc! { "skipped": { "$type": "array" } };
        let mut branches = vec![doc! { "$and": [is_array, self.lists("skipped", entry)] }];
        for KnownRoute { route, .. } in routes.iter().filter(|it| it.since.is_some()) {
            let unsent = [
                (
                    SkipCause::BeforeStart,
                    doc! { "routed": { "$ne": route.fingerprint() } },
                ),
                (SkipCause::ToaManaged, toa::is_written_by_toa()),
                (SkipCause::Unconfirmed, doc! { "routed": null }),
                (
                    SkipCause::Unconfirmed,
                    doc! { "published": true, "deliveries": has_entry(route) },
                ),
            ];
            for (cause, condition) in unsent {
                if reason.is_none_or(|it| it == cause.as_str()) {
                    branches.extend(
                        self.carries(route)
                            .map(|it| doc! { "$and": [it, condition] }),
                    );
                }
            }
        }
        doc! { "$or": branches }
    }

    /// Matches the rows that a relay took on, for the selected sink if there is one.
    fn may_be_delivered(&self, routes: &[KnownRoute]) -> Document {
        let routed = self
            .sink
            .as_ref()
            .map_or(doc! { "$type": "array" }, |sink| {
                let routes = routes.iter().filter(|it| *it.route.sink == **sink);
                doc! { "$in": Vec::from_iter(routes.map(|it| it.route.fingerprint())) }
            });

        let mut condition =
            doc! { "$or": [{ "routed": routed }, { "reopened": { "$type": "array" } }] };
        if !self.allows_skipped && !self.restricts_routes() {
            condition.insert(
                "skipped.reason",
                doc! { "$ne": SkipCause::Unroutable.as_str() },
            );
        }
        condition
    }

    /// Scans the rows without `deliveries` whose event meets `implied`.
    fn scan_new(&self, implied: &Document) -> Scan {
        // Listing every lane lets the server merge the index ranges in `pending` order.
        let mut base = RowFilter::New.filter();
        base.insert("lane", doc! { "$in": Vec::from_iter(0..i32::from(LANES)) });

        let now = now_millis();
        let is_scheduled = doc! { "notBefore": { "$gt": DateTime::from_millis(now) } };
        let residual = match self.state() {
            StateFilter::Outstanding => doc! { "$and": [implied], "$nor": [is_scheduled] },
            StateFilter::Scheduled => {
                // `pending` is indexed, and is never earlier than `notBefore`.
                base.insert("pending", doc! { "$gt": now });
                doc! { "$and": [implied, is_scheduled] }
            }
            _ => implied.clone(),
        };
        Scan::new(base, RowFilter::New.index(), residual).sorted_by("pending")
    }

    /// Returns the scans that cover the selected state.
    fn state_scans(&self, routes: &[KnownRoute]) -> Vec<Scan> {
        let implied = self.implied(routes);
        let new = implied.as_ref().map(|implied| self.scan_new(implied));
        let stored = ["deliveries", "dead"].map(|list| self.lists(list, self.has_error()));
        let class = self
            .sink
            .as_deref()
            .map_or(RowFilter::Partial, RowFilter::OutstandingFor);
        let partial = Scan::of(class, stored[0].clone());
        let unfinished = |residual: Document| {
            [RowFilter::Partial, RowFilter::Dead].map(|class| Scan::of(class, residual.clone()))
        };
        let finished = |residual| {
            let base = doc! { "published": true, "publishedAt": { "$gte": DateTime::MIN } };
            Scan::new(base, TTL_INDEX, residual).sorted_by("publishedAt")
        };
        // Someone else may finish a row without `publishedAt`, which no other scan finds.
        let undated = |residual| {
            let lacks = doc! { FINISHED_ELSEWHERE_AT: null, "publishedAt": null, "dead": null };
            Scan::new(finished_elsewhere(&lacks), UNCONFIRMED_INDEX, residual)
        };
        let mut scans = Vec::new();
        match self.state() {
            StateFilter::Outstanding => scans.extend(new.into_iter().chain([partial])),
            StateFilter::Scheduled => scans.extend(new),
            StateFilter::Retrying => scans.push(partial),
            StateFilter::Dead => {
                let mut entry = self.has_error();
                entry.extend(self.time_range("at"));
                let base =
                    doc! { "$and": [RowFilter::AnyDead.filter(), self.lists("dead", entry)] };
                let mut scan = Scan::new(base, RowFilter::AnyDead.index(), doc! {});
                scan.time_field = DEAD_AT;
                scans.push(scan);
            }
            StateFilter::Delivered => {
                let Some(implied) = implied else { return scans };
                let delivered = doc! { "$and": [implied, self.may_be_delivered(routes)] };
                scans.push(finished(delivered.clone()));
                if self.sink.is_some() {
                    scans.extend(unfinished(
                        doc! { "$and": [delivered], "$nor": stored.to_vec() },
                    ));
                }
            }
            StateFilter::Skipped => {
                let skipped = self.may_be_skipped(routes);
                scans.extend([finished(skipped.clone()), undated(skipped.clone())]);
                scans.extend(unfinished(skipped));
            }
            StateFilter::All => {
                let mut clauses = Vec::from_iter(implied);
                clauses.push(self.may_be_skipped(routes));
                scans.extend(new);
                scans.push(finished(doc! { "$or": &clauses }));
                scans.push(undated(doc! { "$or": &clauses }));
                clauses.extend(stored);
                scans.extend(unfinished(doc! { "$or": clauses }));
            }
            StateFilter::Unreadable => {
                for (base, index) in MongoStore::suspect_filters(true) {
                    scans.push(Scan::new(base, index.unwrap_or(ID_INDEX), doc! {}));
                }
            }
        }
        for scan in scans.iter_mut().filter(|it| it.time_field != DEAD_AT) {
            scan.residual = doc! { "$and": [&scan.residual, self.time_range(scan.time_field)] };
        }
        scans
    }

    /// Returns the scans that answer this filter, given the outbox's routes.
    fn scans(&self, routes: &[KnownRoute]) -> Vec<Scan> {
        let scans = self.state_scans(routes);
        if self.ids.is_empty() || scans.is_empty() {
            return scans;
        }

        // Named rows take one lookup by `_id`. Without further conditions it also finds rows that
        // are too malformed for any scan.
        let is_any = self.state() == StateFilter::All && self.since.or(self.until).is_none();
        let ids: Vec<_> = self
            .ids
            .iter()
            .flat_map(|id| value_candidates(id))
            .collect();
        let branches = scans
            .iter()
            .map(|scan| doc! { "$and": [&scan.base, &scan.residual] })
            .chain(self.implied(routes).filter(|_| is_any));
        let residual = doc! { "$or": Vec::from_iter(branches) };
        vec![Scan {
            time_field: scans[0].time_field,
            ..Scan::new(doc! { "_id": { "$in": ids } }, ID_INDEX, residual)
        }]
    }

    /// Returns `true` if a scan may pass over many rows for each one that it returns.
    fn is_selective(&self) -> bool {
        self.restricts_routes()
            || self.key.is_some()
            || self.partition.is_some()
            || self.condition.is_some()
            || !matches!(self.state(), StateFilter::Delivered | StateFilter::All)
    }

    /// Returns how many rows of `scan` are examined. The server reads ahead to the end of the
    /// window, so a scan that stops at the row limit by itself has none.
    fn window_of(&self, scan: &Scan) -> Option<i64> {
        let window = self.window().map(|rows| rows as i64);
        window.filter(|_| self.is_selective() || !scan.is_sorted)
    }

    /// Returns `true` if the selected state depends on a list of the row that is empty or cannot be
    /// parsed. [`Filter::select`] would miss such a row although `status` counts it, so the
    /// server's match stands. That does not hold for a cause, which the server cannot match.
    fn reads_broken_list(&self, raw: &RawDocument) -> bool {
        let is_broken = |list: &str, parsed: usize| match raw.get_array(list) {
            Ok(entries) => parsed == 0 || parsed < entries.into_iter().count(),
            Err(_) => !matches!(raw.get(list), Ok(None)),
        };
        let deliveries = || match state::parse_remaining(raw) {
            Ok(RemainingRoutes::All) => false,
            Ok(RemainingRoutes::Only(deliveries)) => deliveries.is_empty(),
            Err(_) => true,
        };
        let dead = || is_broken("dead", state::parse_dead(raw).len());
        let skipped = || {
            raw.get_array("skipped").is_ok()
                && is_broken("skipped", state::parse_skipped(raw).len())
        };

        let reason = self.reason.as_deref();
        reason.and_then(cause::literal_prefix).is_none()
            && match self.state() {
                StateFilter::Outstanding | StateFilter::Retrying => deliveries(),
                StateFilter::Dead => dead(),
                StateFilter::Skipped => skipped(),
                StateFilter::All => deliveries() || dead() || skipped(),
                StateFilter::Scheduled | StateFilter::Delivered | StateFilter::Unreadable => false,
            }
    }

    /// Returns the condition that selects the index range of `scan`.
    fn index_range(&self, scan: &Scan) -> Document {
        if scan.is_sorted {
            doc! { "$and": [&scan.base, self.time_range(scan.time_field)] }
        } else {
            scan.base.clone()
        }
    }

    fn time_order(&self, scan: &Scan) -> Document {
        let direction = if self.newest { -1 } else { 1 };
        doc! { scan.time_field: direction }
    }

    fn pipeline(&self, scan: &Scan) -> Vec<Document> {
        // Only the client can tell whether a row is unreadable, and sorting all suspects is costly.
        let is_sortable = self.state() != StateFilter::Unreadable;
        let mut order = self.time_order(scan);
        if !scan.is_sorted {
            // A sort in memory orders equal times differently for each limit, so pages would
            // overlap.
            order.insert("_id", 1);
        }
        let sort = is_sortable.then(|| doc! { "$sort": order });

        let mut stages = vec![doc! { "$match": self.index_range(scan) }];
        stages.extend(sort.clone().filter(|_| scan.is_sorted));
        stages.extend(self.window_of(scan).map(|rows| doc! { "$limit": rows }));
        stages.push(doc! { "$match": &scan.residual });

        if let Some(lane) = self.lane {
            stages.push(doc! { "$match": { "lane": i32::from(lane) } });
        }
        if let Some(partition) = &self.partition {
            stages.push(doc! { "$match": { "skipped.partition": partition } });
        }
        if let Some(key) = &self.key {
            stages.push(doc! { "$match": has_key(key) });
        }
        if let Some(condition) = &self.condition {
            stages.push(doc! { "$match": condition });
        }

        if !self.needs_validation() {
            stages.push(doc! { "$set": {
                "_bytes": { "$bsonSize": "$$ROOT" },
                "_hasState": has_type("$event.state", "object"),
                "_eventKey": event_key_expr("$event"),
            } });
            stages.push(doc! { "$project": summary_projection() });
        }
        stages.extend(sort.filter(|_| !scan.is_sorted));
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

/// What the scans of one query share.
struct Query {
    component: String,
    filter: Filter,
    routes: Vec<KnownRoute>,
}

/// The selected rows of one scan.
///
/// The server first returns only as many rows as the filter asks for, so that it need not sort all
/// of them. If the filter rejects any of those, the scan is repeated without a limit.
struct Matches<'a> {
    store: &'a MongoStore,
    query: Arc<Query>,
    scan: Scan,
    cursor: Cursor<RawDocumentBuf>,
    /// How many more rows the server may return, if it has a limit.
    remaining: Option<u32>,
    /// The rows that were returned under the limit.
    seen: HashSet<(String, Option<Stamp>)>,
    has_rejected: bool,
}

impl Matches<'_> {
    async fn next(&mut self) -> Result<Option<RowMatch>> {
        let store = self.store;
        let query = &*self.query;
        let component = &query.component;
        let filter = &query.filter;
        let routes = &query.routes;
        loop {
            let Some(raw) = timed(&store.rows(), "reading rows", self.cursor.try_next()).await?
            else {
                if self.remaining.take() != Some(0) || !self.has_rejected {
                    return Ok(None);
                }
                self.cursor = store.open_query(filter, &self.scan, None).await?;
                continue;
            };

            let matched = store.to_match(component, &raw, filter.needs_validation());
            let id = (matched.row.id.clone(), matched.stored.stamp);
            if let Some(remaining) = &mut self.remaining {
                *remaining -= 1;
                self.seen.insert(id);
            } else if self.seen.contains(&id) {
                continue;
            }

            if filter.reads_broken_list(&raw) {
                return Ok(Some(matched.with_routes(routes)));
            }
            match filter.select(matched, routes) {
                Some(matched) => return Ok(Some(matched)),
                None => self.has_rejected = true,
            }
        }
    }
}

impl MongoStore {
    /// A query that leaves out the payload must compute the fields `_bytes` and `_hasState` first.
    fn to_match(&self, component: &str, raw: &RawDocument, needs_validation: bool) -> RowMatch {
        let row = summarize(raw);
        let has_state = raw.get_bool("_hasState").unwrap_or_else(|_| {
            raw.get_document("event")
                .is_ok_and(|event| event.get_document("state").is_ok())
        });
        let diagnosis = needs_validation.then(|| self.diagnose(raw)).flatten();

        RowMatch {
            component: component.to_owned(),
            outbox: self.collection.to_string(),
            problem: diagnosis.map(|it| it.message),
            bytes: codec::get_i64(raw, "_bytes")
                .map_or(raw.as_bytes().len() as u64, i64::unsigned_abs),
            stored: RowRef {
                id: codec::read_id(raw, "_id").unwrap_or_else(|| StoredId::from_bson(Bson::Null)),
                stamp: codec::read_stamp(raw),
            },
            is_toa_managed: self.is_toa_managed(raw),
            has_sink: false,
            kind: if row.name.is_some() && !has_state {
                EventKind::Named
            } else {
                EventKind::Change
            },
            row,
        }
    }

    pub(crate) async fn query(
        &self,
        component: &str,
        filter: &Filter,
        routes: &[KnownRoute],
    ) -> Result<Vec<BoxStream<'_, Result<RowMatch>>>> {
        let query = &Arc::new(Query {
            component: component.to_owned(),
            filter: filter.clone(),
            routes: routes.to_vec(),
        });

        let open = |scan: Scan| async move {
            let query = query.clone();
            if scan.index != TTL_INDEX || !filter.is_selective() || filter.window().is_some() {
                return self.open_matches(query, scan).await;
            }

            let slices = self.slices(filter.index_range(&scan), filter);
            let open = move |base| {
                self.open_matches(
                    query.clone(),
                    Scan {
                        base,
                        ..scan.clone()
                    },
                )
            };
            let rows = slices.and_then(open).try_flatten();
            Ok(rows.boxed())
        };

        let scans = self.plan_scans(filter, routes).await?;
        try_join_all(scans.into_iter().map(open)).await
    }

    /// Returns the scans of `filter`, with the key index for the finished rows if that is possible.
    async fn plan_scans(&self, filter: &Filter, routes: &[KnownRoute]) -> Result<Vec<Scan>> {
        let mut scans = filter.scans(routes);
        if let Some(key) = &filter.key
            && let Some(scan) = scans.iter_mut().find(|it| it.index == TTL_INDEX)
            && let Some(base) = self.indexed_history(key).await?
        {
            scan.residual = doc! { "$and": [&scan.base, &scan.residual] };
            (scan.base, scan.index, scan.is_sorted) = (base, HISTORY_INDEX, false);
        }
        Ok(scans)
    }

    async fn open_matches(
        &self,
        query: Arc<Query>,
        scan: Scan,
    ) -> Result<BoxStream<'_, Result<RowMatch>>> {
        let filter = &query.filter;
        // Most rows that are examined for being unreadable are rejected.
        let limit = filter
            .max_rows()
            .filter(|_| filter.state() != StateFilter::Unreadable);
        let cursor = self.open_query(filter, &scan, limit).await?;

        let matches = Matches {
            store: self,
            query,
            scan,
            cursor,
            remaining: limit,
            seen: HashSet::new(),
            has_rejected: false,
        };
        let rows = try_unfold(matches, |mut matches| async move {
            Ok(matches.next().await?.map(|row| (row, matches)))
        });
        Ok(rows.boxed())
    }

    async fn open_query(
        &self,
        filter: &Filter,
        scan: &Scan,
        limit: Option<u32>,
    ) -> Result<Cursor<RawDocumentBuf>> {
        let options = AggregateOptions::builder()
            .allow_disk_use(true)
            .batch_size(BATCH_SIZE)
            .max_time(filter.timeout)
            .build();

        let mut stages = filter.pipeline(scan);
        stages.extend(limit.map(|limit| doc! { "$limit": i64::from(limit) }));
        let cursor = self.aggregate(&stages, scan.index, options);
        timed(&self.rows(), "querying rows", cursor).await
    }

    pub(crate) async fn coverage(
        &self,
        filter: &Filter,
        routes: &[KnownRoute],
    ) -> Result<Coverage> {
        let options = AggregateOptions::builder().max_time(filter.timeout).build();
        let mut coverage = Coverage::Complete;
        for scan in self.plan_scans(filter, routes).await? {
            let Some(window) = filter.window_of(&scan) else {
                continue;
            };

            let mut stages = vec![doc! { "$match": filter.index_range(&scan) }];
            if scan.is_sorted {
                stages.push(doc! { "$sort": filter.time_order(&scan) });
            }
            stages.extend([
                doc! { "$skip": window },
                doc! { "$limit": 1 },
                doc! { "$project": { "_id": 0, scan.time_field: 1 } },
            ]);

            let cursor = self.aggregate(&stages, scan.index, options.clone());
            let mut cursor = timed(&self.rows(), "querying rows", cursor).await?;
            let next = timed(&self.rows(), "reading rows", cursor.try_next()).await?;
            if let Some(row) = next.as_deref().map(summarize) {
                let time = row.published_at.or(row.pending).filter(|_| scan.is_sorted);
                coverage = coverage.max(Coverage::stopping_at(time, filter));
            }
        }
        Ok(coverage)
    }
}

//! Executes a [`RowQuery`]: chooses its [scans](Scan), lists their rows, and reads those by `_id`.

use async_trait::async_trait;
use bson::{Bson, Document, RawDocument, RawDocumentBuf, doc};
use futures::TryStreamExt;
use mongodb::{Cursor, options::AggregateOptions};
use toa_outbox_core::{
    error::Result,
    model::{event::EventKind, row::RowRef},
    store::{
        RemainingRoutes, StoredId,
        id::value_candidates,
        inspect::{
            DeliveryState, KnownRoute, ListOrder, MAX_ROUND, Place, PrimaryKey, RowMatch, RowQuery,
            Search, Slice, SliceRequest, StateFilter, cause,
        },
        state,
    },
};

use super::{
    query::Conditions,
    scan::{Scan, SortField},
    slice::{Slicer, bound_after},
    summary::{event_key_expr, primary_key, summarize, summary_projection},
};
use crate::{
    codec,
    collection::MongoStore,
    connection::request::timed,
    expr::has_type,
    schema::ddl::{DELIVERIES_INDEX, HISTORY_INDEX, ID_INDEX, TTL_INDEX},
};

/// Documents per cursor batch. The server also limits a batch to 16 MiB.
const BATCH_SIZE: u32 = 10_000;

pub(super) struct MongoSearch<'a> {
    store: &'a MongoStore,
    component: String,
    filter: RowQuery,
    routes: Vec<KnownRoute>,
    /// The condition that a row is in one of the scans by state.
    selection: Document,
    scans: Vec<Scan>,
}

impl<'a> MongoSearch<'a> {
    pub(super) async fn new(
        store: &'a MongoStore,
        component: &str,
        filter: &RowQuery,
        routes: &[KnownRoute],
    ) -> Result<Self> {
        let scans = Conditions(filter).scans(routes);
        let mut search = Self {
            store,
            component: component.to_owned(),
            filter: filter.clone(),
            routes: routes.to_vec(),
            selection: Conditions(filter).selection(&scans, routes),
            scans,
        };
        if !search.scans.is_empty() {
            search.choose_indexes().await?;
        }
        Ok(search)
    }

    /// Replaces the scans by state with those that yield the order of the list at the least cost.
    async fn choose_indexes(&mut self) -> Result<()> {
        if !self.filter.ids.is_empty() {
            let ids = self.filter.ids.iter().flat_map(|id| value_candidates(id));
            let base = doc! { "_id": { "$in": Vec::from_iter(ids) } };
            self.scans = vec![Scan::new(base, ID_INDEX, self.selection.clone())];
            return Ok(());
        }

        if let Some(ids) = self.filter.endpoint_ids(&self.store.collection) {
            let base = doc! { "_id": { "$gte": ids.start, "$lt": ids.end } };
            let scan = Scan::new(base, ID_INDEX, self.selection.clone());
            self.scans = vec![Scan {
                field: SortField::Id,
                ..scan
            }];
            return Ok(());
        }

        let has_key_index = self.use_key_index().await?;
        if self.filter.order() != ListOrder::PrimaryKey {
            let undated: Vec<_> = self.scans.iter().flat_map(Scan::without_time).collect();
            self.scans.extend(undated);
            return Ok(());
        }

        // The indexes by state are not in this order, so they help only if they have few rows.
        let has_period = self.filter.since.or(self.filter.until).is_some();
        if !has_key_index && (!has_period || self.exceeds(MAX_ROUND).await?) {
            let scan = Scan::new(doc! {}, ID_INDEX, self.selection.clone());
            self.scans = vec![scan.sorted_by(SortField::Id)];
            return Ok(());
        }

        // A replay moves a row back to the outstanding ones, so those are listed once more.
        let outstanding = self
            .scans
            .iter()
            .find(|scan| scan.index == DELIVERIES_INDEX);
        self.scans.extend(outstanding.cloned());
        for scan in &mut self.scans {
            scan.base = scan.index_range(&self.filter);
            scan.field = SortField::Id;
            scan.is_sorted = false;
        }
        Ok(())
    }

    /// Looks the finished rows of the filter's key up in the optional index, if that is possible.
    async fn use_key_index(&mut self) -> Result<bool> {
        let is_finished = |scan: &&mut Scan| scan.index == TTL_INDEX && scan.is_sorted;
        let finished = self.scans.iter_mut().find(is_finished);
        let (Some(key), Some(scan)) = (&self.filter.key, finished) else {
            return Ok(false);
        };
        let Some(base) = self.store.indexed_history(key).await? else {
            return Ok(false);
        };

        scan.residual = doc! { "$and": [&scan.base, &scan.residual] };
        scan.base = base;
        scan.index = HISTORY_INDEX;
        scan.is_sorted = false;
        Ok(true)
    }

    fn slicer<'s>(&'s self, scan: &'s Scan) -> Slicer<'s> {
        Slicer {
            store: self.store,
            filter: &self.filter,
            scan,
        }
    }

    async fn list_places(
        &self,
        scan: &Scan,
        range: Document,
        request: SliceRequest<'_>,
    ) -> Result<Vec<Place>> {
        let stages = self.list_stages(scan, range, request);
        let mut cursor = self.open(&stages, scan.index).await?;

        let mut places = Vec::new();
        while let Some(raw) = self.next(&mut cursor).await? {
            places.push(Place {
                time: codec::get_i64(&raw, "time").unwrap_or(0),
                key: primary_key(&raw),
            });
        }
        Ok(places)
    }

    /// Returns the stages that yield the `time` and `_id` of the first rows in `range`.
    fn list_stages(&self, scan: &Scan, range: Document, request: SliceRequest) -> Vec<Document> {
        let filter = &self.filter;
        let mut stages = vec![doc! { "$match": range }];
        if let Some(window) = filter.window().filter(|_| !scan.is_sorted) {
            stages.push(doc! { "$limit": window as i64 });
        } else if filter.order() == ListOrder::DeadLetter {
            // Keeps the server from taking the bounds of the index from the residual.
            stages.push(doc! { "$limit": i64::MAX });
        }
        stages.push(doc! { "$match": &scan.residual });
        stages.extend(Conditions(filter).common_stages());

        let direction = if filter.newest { -1 } else { 1 };
        let limit = doc! { "$limit": request.places as i64 };
        if scan.field == SortField::Id && scan.is_sorted {
            let order = doc! { "$sort": { "_id": direction } };
            stages.extend([order, limit, doc! { "$project": { "_id": 1 } }]);
            return stages;
        }

        stages.extend(scan.field.time_stages());
        if let Some(after) = request.after {
            stages.push(doc! { "$match": follows(after, filter.newest) });
        }
        // No index orders the rows that have the same time.
        stages.extend([
            doc! { "$sort": { "time": direction, "_id": direction } },
            limit,
        ]);
        stages
    }

    async fn open(&self, stages: &[Document], index: &str) -> Result<Cursor<RawDocumentBuf>> {
        let options = AggregateOptions::builder()
            .allow_disk_use(true)
            .batch_size(BATCH_SIZE)
            .max_time(self.filter.timeout)
            .build();
        let cursor = self.store.aggregate(stages, index, options);
        timed(&self.store.rows(), "querying rows", cursor).await
    }

    async fn next(&self, cursor: &mut Cursor<RawDocumentBuf>) -> Result<Option<RawDocumentBuf>> {
        timed(&self.store.rows(), "reading rows", cursor.try_next()).await
    }

    fn select(&self, raw: &RawDocument) -> Option<RowMatch> {
        let filter = &self.filter;
        let matched = self
            .store
            .to_match(&self.component, raw, filter.needs_validation());
        if filter.endpoint.is_none() && Conditions(filter).reads_broken_list(raw) {
            return Some(matched.with_routes(&self.routes, filter));
        }
        filter.select(matched, &self.routes)
    }
}

#[async_trait]
impl Search for MongoSearch<'_> {
    fn ranges(&self) -> usize {
        self.scans.len()
    }

    async fn list(&self, range: usize, mut request: SliceRequest<'_>) -> Result<Slice> {
        let scan = &self.scans[range];
        let (range, end) = self.slicer(scan).next(request).await?;
        let is_within = |place: &Place| {
            end.as_ref()
                .is_none_or(|end| self.filter.compare(place, end).is_le())
        };

        loop {
            let mut places = self.list_places(scan, range.clone(), request).await?;
            // The other dead letters of a row may lie beyond the slice.
            places.retain(is_within);

            let last = places.get(request.places - 1).cloned();
            // No request could continue after a key that is not UTF-8.
            if last
                .as_ref()
                .is_none_or(|last| last.key.as_opaque().is_none())
            {
                let end = last.or_else(|| end.clone());
                return Ok(Slice { places, end });
            }
            request.places *= 2;
        }
    }

    async fn exceeds(&self, entries: usize) -> Result<bool> {
        for scan in &self.scans {
            let stages = [
                doc! { "$match": scan.index_range(&self.filter) },
                doc! { "$skip": entries as i64 },
                doc! { "$limit": 1 },
                doc! { "$count": "rows" },
            ];
            let mut cursor = self.open(&stages, scan.index).await?;
            if self.next(&mut cursor).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn read(&self, keys: &[&PrimaryKey]) -> Result<Vec<(PrimaryKey, RowMatch)>> {
        let mut stages = vec![
            doc! { "$match": has_primary_key(keys) },
            doc! { "$match": &self.selection },
        ];
        stages.extend(Conditions(&self.filter).common_stages());

        // Unless the client must validate the row, send a summary instead of the payload. What the
        // summary needs from the payload is computed first.
        if !self.filter.needs_validation() {
            stages.push(doc! { "$set": {
                "_bytes": { "$bsonSize": "$$ROOT" },
                "_hasState": has_type("$event.state", "object"),
                "_eventKey": event_key_expr("$event"),
            } });
            stages.push(doc! { "$project": summary_projection() });
        }

        let mut rows = Vec::new();
        let mut cursor = self.open(&stages, ID_INDEX).await?;
        while let Some(raw) = self.next(&mut cursor).await? {
            rows.extend(self.select(&raw).map(|row| (primary_key(&raw), row)));
        }
        Ok(rows)
    }
}

/// Matches the rows with these keys. If one is not UTF-8, it matches all rows with such a key.
fn has_primary_key(keys: &[&PrimaryKey]) -> Document {
    let ids: Vec<_> = keys.iter().map(|key| key.to_bson()).collect();
    let is_listed = doc! { "_id": { "$in": ids } };
    if keys.iter().all(|key| key.as_opaque().is_none()) {
        return is_listed;
    }

    // No pattern matches a string that is not UTF-8.
    let is_opaque = doc! { "_id": { "$type": "string", "$not": { "$regex": "^" } } };
    doc! { "$or": [is_listed, is_opaque, { "_id": { "$type": "object" } }] }
}

/// Matches the results of [`SortField::time_stages`] that come after `place`.
fn follows(place: &Place, is_descending: bool) -> Document {
    let operator = if is_descending { "$lt" } else { "$gt" };
    let bound = bson::bson!([place.time, bound_after(&place.key, is_descending)]);
    doc! { "$expr": { operator: [["$time", "$_id"], { "$literal": bound }] } }
}

impl Conditions<'_> {
    /// Returns `true` if the selected state depends on a list of the row that is empty or cannot be
    /// parsed. [`RowQuery::select`] would miss such a row although `status` counts it, so the
    /// server's match stands. That does not hold for a cause, which the server cannot match.
    fn reads_broken_list(&self, raw: &RawDocument) -> bool {
        let reason = self.reason.as_deref();
        if reason.and_then(cause::literal_prefix).is_some() {
            return false;
        }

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

        match self.state() {
            StateFilter::Backlog | StateFilter::Retrying => deliveries(),
            StateFilter::Dead => dead(),
            StateFilter::Skipped => skipped(),
            StateFilter::All => deliveries() || dead() || skipped(),
            _ => false,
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
            problem: diagnosis.map(|diagnosis| diagnosis.message),
            bytes: codec::get_i64(raw, "_bytes")
                .map_or(raw.as_bytes().len() as u64, i64::unsigned_abs),
            stored: RowRef {
                id: codec::read_id(raw, "_id").unwrap_or_else(|| StoredId::from_bson(Bson::Null)),
                stamp: codec::read_stamp(raw),
            },
            is_toa_managed: self.is_toa_managed(raw),
            has_sink: false,
            ended_at: None,
            later_routes: Vec::new(),
            state: DeliveryState::Pending,
            kind: if row.name.is_some() && !has_state {
                EventKind::Named
            } else {
                EventKind::Change
            },
            row,
        }
    }
}

//! Reads the rows that a [`Filter`] may select.
//!
//! [`Filter::select`] decides. An index selects by state and time, and the server drops the rows of
//! other keys and events. `LIMIT` does not bound such a statement, so it covers only one
//! [slice](SCAN_WINDOW) of the index.

use futures::{
    StreamExt, TryStreamExt,
    stream::{BoxStream, try_unfold},
};

use crate::{
    error::Result,
    model::{
        route::NAMED_PREFIX,
        row::{Date, now_millis},
    },
    store::{
        inspect::{Filter, SCAN_WINDOW, StateFilter},
        sql::{
            connection::driver::Record,
            rows::{codec::Projection, scan::Scan, table::Table},
            schema::columns::{DEAD, FINISHED, NEW, PARTIAL},
        },
    },
};

/// What remains to be examined of one index.
pub(super) struct Search<'a> {
    table: &'a Table,
    filter: Filter,
    scan: Scan,
    /// See [`Scan::between`]. The scan has no other bounds, because SQLite uses only one per side.
    bounds: [Option<(i64, i64)>; 2],
}

impl Table {
    /// Returns the disjoint searches that cover the selected state and time range.
    pub(super) async fn searches(&self, filter: &Filter) -> Result<Vec<Search<'_>>> {
        let states: &[_] = match (filter.state(), &filter.sink) {
            (StateFilter::Outstanding, _) => &[NEW, PARTIAL],
            (StateFilter::Unreadable, _) => &[NEW, PARTIAL, DEAD],
            (StateFilter::Scheduled, _) => &[NEW],
            (StateFilter::Retrying, _) => &[PARTIAL],
            (StateFilter::Dead, _) => &[],
            (StateFilter::Delivered, None) => &[FINISHED],
            (StateFilter::Delivered | StateFilter::Skipped, _) => &[PARTIAL, DEAD, FINISHED],
            (StateFilter::All, _) => &[NEW, PARTIAL, DEAD, FINISHED],
        };
        let mut scans = Vec::new();
        let mut since = filter.since;
        for &state in states {
            if state == FINISHED
                && let Some(key) = filter.key.as_deref().filter(|it| is_bindable(it))
                && let Some(index) = self.database.find_key_index(&self.name).await?
            {
                scans.push(self.scan_history(&index, key));
            } else {
                scans.push(self.scan_state(state));
            }
        }
        match filter.state() {
            StateFilter::Dead => scans.push(self.scan_dead(filter.sink.as_deref())),
            StateFilter::Skipped | StateFilter::All => scans.push(self.scan_undated()),
            StateFilter::Scheduled => since = since.max(Some(Date(now_millis() + 1))),
            _ => {}
        }
        let mut bounds = [since, filter.until].map(|time| Some((time?.0, -i64::MAX)));
        if filter.newest {
            bounds.reverse();
        }
        let search = |mut scan: Scan| {
            scan.is_descending = filter.newest;
            Search {
                table: self,
                filter: filter.clone(),
                scan,
                bounds,
            }
        };
        Ok(scans.into_iter().map(search).collect())
    }
}

impl<'a> Search<'a> {
    /// Returns the time and id of the entry that follows the next slice, if there is one.
    pub(super) async fn find_slice_end(&self) -> Result<Option<(i64, i64)>> {
        let dialect = self.table.dialect();
        let rows = self.filter.window();
        let rest = self.scan.between(dialect, self.bounds);
        let sql = rest.select_nth(dialect, rows.unwrap_or(SCAN_WINDOW));
        let entries = self.table.fetch("listing rows", &sql, &self.scan.params);
        Ok(entries.await?.first().map(|it| (it.int(2), it.int(0))))
    }

    pub(super) fn into_stream(self, projection: Projection) -> BoxStream<'a, Result<Record>> {
        let slices = try_unfold(Some(self), move |search| async move {
            let Some(mut search) = search else {
                return Result::<_>::Ok(None);
            };
            let table = search.table;
            let end = search.find_slice_end().await?;
            let [after, before] = search.bounds;
            let slice = search
                .scan
                .between(table.dialect(), [after, end.or(before)]);
            let rows = table.read([search.narrow(slice)], projection);
            let next = end.filter(|_| search.filter.window().is_none());
            let rest = next.map(|(time, id)| {
                search.filter.progress.add_slice();
                let step = if search.filter.newest { -1 } else { 1 };
                search.bounds[0] = Some((time, id.saturating_sub(step)));
                search
            });
            Ok(Some((rows.into_stream(), rest)))
        });
        slices.try_flatten().boxed()
    }

    /// Drops the rows of other keys and events. A lax collation only lets more rows through.
    fn narrow(&self, mut scan: Scan) -> Scan {
        let filter = &self.filter;
        let mut conditions = Vec::new();
        if let Some(key) = filter.key.as_deref().filter(|it| is_bindable(it)) {
            conditions.push(format!("msg_key = {}", scan.params.bind(key)));
        }

        let is_name = |label: &String| is_bindable(label) && !label.starts_with(NAMED_PREFIX);
        if !filter.labels.is_empty()
            && filter.labels.iter().all(is_name)
            && filter.state() != StateFilter::Unreadable
        {
            // The name as it is listed, or else any stored label that is not a pattern.
            conditions.push(format!(
                "(substr(name, 1, 129) IN ({}) \
                 OR replace(delivery, '\"label\":\"{NAMED_PREFIX}', '') LIKE '%\"label\"%')",
                scan.params.bind_all(&filter.labels)
            ));
        }

        let on_row = |condition: String| match filter.state() {
            StateFilter::Dead => format!("{} IS NOT NULL", self.table.lookup("id", &condition)),
            _ => condition,
        };
        conditions.into_iter().map(on_row).fold(scan, Scan::and)
    }
}

/// PostgreSQL rejects null characters.
fn is_bindable(text: &str) -> bool {
    !text.contains('\0')
}

//! Executes a [`RowQuery`]: lists the rows of its [ranges](Range), and reads those by id.

use std::collections::BTreeSet;

use async_trait::async_trait;
use toa_outbox_core::{
    error::Result,
    store::{
        StoredId,
        inspect::{KnownRoute, Place, PrimaryKey, RowMatch, RowQuery, Search, Slice, SliceRequest},
    },
};

use super::{
    condition::Condition,
    range::{Range, any_exceeds, key_spellings, serial},
};
use crate::{
    connection::{
        driver::{NO_PARAMS, list},
        record::Record,
    },
    rows::{
        codec::{Projection, column},
        scan::Entry,
        table::Table,
    },
};

pub(super) struct SqlSearch<'a> {
    table: &'a Table,
    component: String,
    filter: RowQuery,
    routes: Vec<KnownRoute>,
    /// The spellings of the filter's key.
    keys: BTreeSet<String>,
    condition: Option<Condition>,
    /// Empty if the filter has ids, which then are the only range.
    ranges: Vec<Range<'a>>,
}

impl<'a> SqlSearch<'a> {
    pub(super) async fn new(
        table: &'a Table,
        component: &str,
        filter: &RowQuery,
        routes: &[KnownRoute],
    ) -> Result<Self> {
        let condition = filter.condition.as_ref().map(Condition::new).transpose()?;
        let ranges = if filter.ids.is_empty() {
            table.ranges(filter).await?
        } else {
            Vec::new()
        };

        Ok(Self {
            table,
            component: component.to_owned(),
            filter: filter.clone(),
            routes: routes.to_vec(),
            keys: key_spellings(filter),
            condition,
            ranges,
        })
    }

    /// Lists all rows that the filter has the id of.
    async fn list_ids(&self) -> Result<Slice> {
        // An id is typed as text, which may denote several stored values.
        let ids = self.filter.ids.iter();
        let ids: Vec<_> = ids.flat_map(|id| StoredId::candidates(id)).collect();
        let records = self.table.read_by_ids(&ids, Projection::Summary).await?;

        let read_place = |record: &Record| {
            Ok(Place {
                time: record.int(column::PENDING).unwrap_or(Place::UNDATED),
                key: PrimaryKey::Serial(record.int(column::ID)?),
            })
        };
        let places = records.iter().map(read_place).collect::<Result<_>>()?;
        Ok(Slice { places, end: None })
    }

    /// Returns the ids with the sizes of their rows, by which a batch of payloads is bounded.
    async fn read_sizes(&self, ids: Vec<i64>) -> Result<Vec<Entry>> {
        let table = self.table.dialect().by_primary_key(&self.table.name);
        let sql = format!("SELECT id, size FROM {table} WHERE id IN ({})", list(ids));
        let records = self.table.fetch("listing rows", &sql, NO_PARAMS).await?;

        // Only a damaged table has a row without a size.
        let read_entry = |record: &Record| Ok((record.int(0)?, record.int(1).unwrap_or(0)));
        records.iter().map(read_entry).collect()
    }

    /// Evaluates the key and the condition, which [`RowQuery::select`] leaves to the store.
    fn select(&self, record: Record) -> Option<RowMatch> {
        if let Some(condition) = &self.condition
            && !condition.matches(&self.table.to_fields(record.clone()))
        {
            return None;
        }

        let needs_validation = self.filter.needs_validation();
        let matched = self
            .table
            .to_match(&self.component, record, needs_validation)?;
        let keys = &self.keys;
        let has_key = keys.is_empty() || matched.row.key.iter().any(|key| keys.contains(key));
        self.filter
            .select(matched, &self.routes)
            .filter(|_| has_key)
    }
}

#[async_trait]
impl Search for SqlSearch<'_> {
    fn ranges(&self) -> usize {
        self.ranges.len().max(1)
    }

    async fn list(&self, range: usize, request: SliceRequest<'_>) -> Result<Slice> {
        match self.ranges.get(range) {
            Some(range) => range.list(&self.filter, request).await,
            None => self.list_ids().await,
        }
    }

    async fn exceeds(&self, entries: usize) -> Result<bool> {
        any_exceeds(&self.ranges, entries).await
    }

    async fn read(&self, keys: &[&PrimaryKey]) -> Result<Vec<(PrimaryKey, RowMatch)>> {
        let ids: Vec<_> = keys.iter().map(|key| serial(key)).collect();
        let mut records = if self.filter.needs_validation() || self.condition.is_some() {
            let entries = self.read_sizes(ids).await?;
            self.table.read_entries(entries, Projection::Full)
        } else {
            // A summary leaves out the payload, so its size does not matter.
            let entries = ids.into_iter().map(|id| (id, 0));
            self.table.read_entries(entries, Projection::Summary)
        };

        let mut rows = Vec::new();
        while let Some(batch) = records.next().await? {
            for record in batch {
                let key = PrimaryKey::Serial(record.int(column::ID)?);
                rows.extend(self.select(record).map(|row| (key, row)));
            }
        }
        Ok(rows)
    }
}

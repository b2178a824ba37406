//! The rows that the Toa framework manages.
//!
//! Toa lists the destinations that still need a row in its `outstanding` array, and sets
//! `published` once that is empty. Finishing such a row would take it from those destinations, so
//! we never modify it. Only ordered sinks deliver it, and only their cursors record that.
//!
//! In an outbox that was [taken over](toa_outbox_core::store::StoreOptions::takes_over), a row that
//! waits for nothing but Toa's events is ours, and our first update removes its array.

use bson::{Bson, Document, RawDocument, doc};
use mongodb::{IndexModel, options::UpdateModifications};
use toa_outbox_core::{error::Result, store::backlog::ToaOutbox};

use super::update::RowUpdate;
use crate::{
    codec::{self, EVENTS, OUTSTANDING},
    collection::MongoStore,
    connection::request::timed,
    schema::{ddl, drift},
};

/// Matches the rows that Toa wrote, unless we have updated them.
pub(crate) fn is_written_by_toa() -> Document {
    doc! { OUTSTANDING: { "$type": "array" } }
}

/// Returns the fields that [`codec::is_toa_managed`] needs.
pub(crate) fn projection() -> Document {
    doc! { OUTSTANDING: 1 }
}

impl RowUpdate {
    /// Restricts the update to the rows that we may modify. Every update goes through this.
    pub(crate) fn exclude_toa_managed(mut self, takes_over: bool) -> Self {
        self.filter = exclude_managed(self.filter, takes_over);
        if !takes_over {
            return self;
        }

        let unset = |fields: Bson| doc! { "$unset": fields };
        match &mut self.update {
            UpdateModifications::Pipeline(stages) => stages.push(unset(OUTSTANDING.into())),
            UpdateModifications::Document(update) => update.extend(unset(projection().into())),
            _ => {}
        }
        self
    }
}

fn exclude_managed(mut filter: Document, takes_over: bool) -> Document {
    let is_ours = if takes_over {
        doc! { "$not": { "$elemMatch": { "$ne": EVENTS } }, "$ne": [] }
    } else {
        doc! { "$not": { "$type": "array" } }
    };
    filter.insert(OUTSTANDING, is_ours);
    filter
}

impl MongoStore {
    pub(crate) fn is_toa_managed(&self, raw: &RawDocument) -> bool {
        codec::is_toa_managed(raw, self.options.takes_over)
    }

    /// Restricts a filter to the rows that we may modify.
    pub(crate) fn exclude_toa_managed(&self, filter: Document) -> Document {
        exclude_managed(filter, self.options.takes_over)
    }

    /// Returns [`is_toa_managed`](Self::is_toa_managed) as an aggregation expression.
    pub(crate) fn is_toa_managed_expr(&self) -> Document {
        let field = format!("${OUTSTANDING}");
        let has_others = doc! { "$not": [{ "$setEquals": [&field, [EVENTS]] }] };
        let is_managed = if self.options.takes_over {
            Bson::from(has_others)
        } else {
            Bson::from(true)
        };
        doc! { "$cond": [{ "$isArray": field }, is_managed, false] }
    }

    /// Returns whether Toa manages the newest row, or `None` if there is no row.
    async fn is_newest_toa_managed(&self) -> Result<Option<bool>> {
        if self.options.takes_over {
            return Ok(Some(false));
        }

        let rows = &self.rows();
        let query = rows
            .find_one(doc! {})
            .sort(doc! { "_id": -1 })
            .projection(projection());
        let row = timed(rows, "reading the newest row", query).await?;
        Ok(row.map(|raw| self.is_toa_managed(&raw)))
    }

    /// Returns `true` if Toa owns the schema of the outbox, which has `indexes`, and drops ours.
    pub(crate) async fn has_toa_schema(&self, indexes: &[IndexModel]) -> Result<bool> {
        let is_newest = self.is_newest_toa_managed().await?;
        // All of Toa's rows may have expired.
        Ok(is_newest.unwrap_or_else(|| drift::has_index(indexes, ddl::TOA_INDEX)))
    }

    pub(crate) async fn read_toa_outbox(&self) -> Result<Option<ToaOutbox>> {
        if self.is_newest_toa_managed().await? != Some(true) {
            return Ok(None);
        }

        let indexes = timed(&self.rows(), "listing indexes", self.visible_indexes()).await?;
        Ok(Some(ToaOutbox {
            retention: drift::shortest_expiry(&indexes),
            has_our_indexes: drift::missing_indexes(&indexes).next().is_none(),
        }))
    }
}

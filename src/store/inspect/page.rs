//! A page of rows, for somebody who looks at a screen: however many there are, it costs the same.

use std::time::Duration;

use bson::{RawDocumentBuf, doc};
use mongodb::options::AggregateOptions;

use super::{
    super::{Store, all, ensure::TTL_INDEX, waiting::Kept},
    Kind, Wanted, unpublished, without_content,
};
use crate::error::Result;

/// How many rows are looked through at most for a page, of those that an index has for what is asked.
pub(crate) const WINDOW: usize = 10_000;

/// How long the server may look for them. Only where an index is missing it takes longer than some moments.
const LONGEST: Duration = Duration::from_secs(2);

impl Store {
    /// The first of the rows that are wanted, without their events: those that have waited for longest, or the newest. A filter of the
    /// operator's own is tried on [`WINDOW`] rows.
    pub(crate) async fn page(
        &self,
        mut wanted: Wanted,
        is_newest_first: bool,
    ) -> Result<Vec<RawDocumentBuf>> {
        let direction = if is_newest_first { -1 } else { 1 };
        let order = doc! { "$sort": match wanted.kind {
            Kind::Published => doc! { "publishedAt": direction },
            _ => doc! { "pending": direction },
        } };
        let window = doc! { "$limit": WINDOW as i64 };
        let own = wanted.filter.take();
        let own = own.map_or_else(Vec::new, |own| vec![window.clone(), doc! { "$match": own }]);
        let page = [
            doc! { "$limit": i64::from(wanted.limit) },
            doc! { "$project": without_content() },
        ];
        let kind = wanted.kind;
        let partly = wanted.sink.as_deref().map_or(Kept::Partly, Kept::OwedTo);
        let partly = doc! { "$match": partly.filter() };
        let fits = wanted.into_filter(true);
        // Of these an index knows the order.
        let ordered = match kind {
            Kind::Published => Some((doc! { "published": true }, TTL_INDEX)),
            Kind::Failing => None,
            _ => {
                let [(whole, _), _] = unpublished();
                Some((whole, Kept::Whole.index()))
            }
        };
        let mut parts = Vec::new();
        if let Some((filter, index)) = ordered {
            let these = doc! { "$match": { "$and": [filter, fits.clone()] } };
            parts.push(([vec![these, order.clone()], own.clone()].concat(), index));
        }
        // Of these no index knows more than the sink, so the first that it has are put in order.
        if kind != Kind::Published {
            let these = vec![partly, window, doc! { "$match": fits }];
            parts.push(([these, own, vec![order]].concat(), Kept::Partly.index()));
        }
        let mut found = Vec::new();
        for (mut stages, index) in parts {
            stages.extend(page.clone());
            let options = AggregateOptions::builder().max_time(LONGEST).build();
            let rows = self.aggregate(&stages, index, options);
            found.extend(all(&self.rows, "looking for rows", rows).await?);
        }
        Ok(found)
    }
}

//! Lists the partitions in which messages wait for a consumer, with a few index lookups for each.

use bson::{RawDocumentBuf, doc};
use mongodb::options::{AggregateOptions, Collation};
use toa_outbox_core::{
    error::Result,
    model::row::Date,
    store::{backlog::WaitingPartition, state::parse_skipped},
};

use super::update::waiting::is_indexed;
use crate::{codec, collection::MongoStore, connection::request::fetch_all, schema::ddl};

impl MongoStore {
    pub(super) async fn list_waiting(
        &self,
        sink: &str,
        max: usize,
    ) -> Result<Vec<WaitingPartition>> {
        let mut partitions = Vec::new();
        let mut after = None;
        while partitions.len() < max
            && let Some((name, row)) = self.next_partition(sink, after.as_deref()).await?
        {
            let waits = parse_skipped(&row)
                .iter()
                .any(|entry| entry.waits_in() == Some(&name));
            if waits && let Some(id) = codec::stored_id(&row) {
                partitions.push(WaitingPartition {
                    name: name.clone(),
                    row: id,
                    lane: codec::decode_lane(&row).unwrap_or(0),
                    since: codec::get_i64(&row, "pending").map(Date),
                });
            }
            after = Some(name);
        }
        Ok(partitions)
    }

    /// Returns the least partition `after` another, with its first row.
    ///
    /// The server cannot sort by a multikey index. One shard still answers in index order, but any
    /// shard may answer first, so this repeats until there is no lesser name.
    async fn next_partition(
        &self,
        sink: &str,
        after: Option<&str>,
    ) -> Result<Option<(String, RawDocumentBuf)>> {
        let mut least: Option<(String, RawDocumentBuf)> = None;
        loop {
            let before = least.as_ref().map(|(name, _)| name.as_str());
            match self.find_partition(sink, after, before).await? {
                None => return Ok(least),
                lesser => least = lesser,
            }
        }
    }

    /// Returns a partition strictly between `after` and `before`, with one of its rows.
    async fn find_partition(
        &self,
        sink: &str,
        after: Option<&str>,
        before: Option<&str>,
    ) -> Result<Option<(String, RawDocumentBuf)>> {
        let mut range = after.map_or(doc! { "$gte": "" }, |name| doc! { "$gt": name });
        if let Some(name) = before {
            range.insert("$lt", name);
        }
        let stages = [
            doc! { "$match": is_indexed(doc! { "sink": sink, "partition": range }) },
            doc! { "$limit": 1 },
            doc! { "$project": { "lane": 1, "pending": 1, "skipped": 1 } },
        ];

        // Makes the server compare the names as we do, whatever the collection's default is.
        let bytewise = Collation::builder().locale("simple").build();
        let options = AggregateOptions::builder().collation(bytewise).build();
        let query = self.aggregate(&stages, ddl::DROPPED_INDEX, options);
        let mut rows = fetch_all(&self.rows(), "looking for waiting messages", query).await?;

        let is_in_range = |name: &String| {
            after.is_none_or(|after| name.as_str() > after)
                && before.is_none_or(|before| name.as_str() < before)
        };
        Ok(rows.pop().and_then(|row| {
            let name = parse_skipped(&row)
                .into_iter()
                .filter(|entry| *entry.route.sink == *sink)
                .filter_map(|entry| entry.partition)
                .filter(is_in_range)
                .min()?;
            Some((name, row))
        }))
    }
}

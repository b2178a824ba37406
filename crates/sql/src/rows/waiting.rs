//! Lists the partitions in which messages wait for a consumer, with one index lookup for each.

use toa_outbox_core::{
    error::Result, model::transition::SkippedDelivery, store::backlog::WaitingPartition,
};

use super::{
    codec::{self, Projection, column},
    table::Table,
};
use crate::{
    connection::{driver::Params, record::Record},
    text,
};

impl Table {
    pub(super) async fn list_waiting(
        &self,
        sink: &str,
        max: usize,
    ) -> Result<Vec<WaitingPartition>> {
        let mut partitions = Vec::new();
        let mut after = None;
        while partitions.len() < max
            && let Some((key, id)) = self.next_partition(sink, after.as_deref()).await?
        {
            let mut rows = self.read_entries([(id, 0)], Projection::Summary);
            let records = rows.next().await?.unwrap_or_default();
            partitions.extend(records.iter().find_map(|row| to_partition(row, &key)));
            after = Some(key);
        }
        Ok(partitions)
    }

    /// Returns the least [key](text::encode_key) of a partition `after` another, and its first row.
    async fn next_partition(
        &self,
        sink: &str,
        after: Option<&str>,
    ) -> Result<Option<(String, i64)>> {
        let mut params = Params::default();
        let sink = params.bind(sink);
        let is_next = after.map_or("TRUE".into(), |key| {
            format!("unroutable > {}", params.bind(key))
        });
        let sql = format!(
            "SELECT unroutable, row_id FROM {} WHERE unroutable IS NOT NULL AND sink = {sink} \
             AND {is_next} AND {} ORDER BY unroutable, row_id LIMIT 1",
            self.dialect().indexed(&self.deliveries(), "unroutable"),
            self.is_live(),
        );

        let entries = self
            .poll("looking for waiting messages", &sql, &params)
            .await?;
        let Some(entry) = entries.first() else {
            return Ok(None);
        };
        Ok(Some((entry.text(0)?.to_owned(), entry.int(1)?)))
    }
}

/// Returns the partition with this `key`, if a message of the row waits there. The key may be
/// truncated, so the name comes from the row.
fn to_partition(record: &Record, key: &str) -> Option<WaitingPartition> {
    let state = codec::parse_state(record);
    let name = state
        .skipped
        .iter()
        .filter_map(SkippedDelivery::waits_in)
        .find(|name| text::encode_key(name) == key)?;

    Some(WaitingPartition {
        name: name.to_owned(),
        row: codec::stored_id(record)?,
        lane: codec::read_lane(record).unwrap_or(0),
        since: codec::read_date(record, column::PENDING),
    })
}

//! Deletes the rows that a copy has inherited. `created_at` dates every row.

use async_trait::async_trait;
use toa_outbox_core::{
    error::Result,
    store::{
        BATCH_SIZE,
        inherited::{CopyTime, InheritedRows},
    },
};

use super::table::Table;
use crate::connection::{
    driver::{NO_PARAMS, list},
    record::integers,
};

const OPERATION: &str = "deleting inherited rows";

#[async_trait]
impl InheritedRows for Table {
    async fn delete_inherited(&self, copied: CopyTime) -> Result<u64> {
        let is_inherited = match copied {
            CopyTime::Now => format!("id <= {}", self.max_id().await?),
            CopyTime::At(time) => format!("created_at < {}", time.0),
        };

        let mut deleted = 0;
        let mut after = 0;
        loop {
            let select = format!(
                "SELECT id FROM {} WHERE id > {after} AND {is_inherited} \
                 ORDER BY id LIMIT {BATCH_SIZE}",
                self.quoted(),
            );
            let ids = integers(&self.fetch(OPERATION, &select, NO_PARAMS).await?, 0)?;
            let Some(&last) = ids.last() else {
                return Ok(deleted);
            };
            after = last;

            // Ids can repeat in a table that is partitioned by time.
            let delete = format!(
                "{} WHERE id IN ({}) AND {is_inherited}",
                self.dialect().delete_from(&self.name),
                list(ids),
            );
            let database = &self.database;
            deleted += self
                .write_batch(|| database.update(OPERATION, &self.name, &delete, NO_PARAMS))
                .await?;
        }
    }
}

//! Applies an outbox's retention through a TTL index.

use std::time::Duration;

use bson::doc;
use mongodb::{
    action::{Action, FindOne},
    error::Error as DriverError,
};
use toa_outbox_core::{
    error::{
        Result,
        mongo::{
            code,
            codes::{INDEX_NOT_FOUND, INDEX_OPTIONS_CONFLICT},
            is_refused,
        },
    },
    model::retention::Retention,
    store::FinishedRows,
};

use super::{
    ddl::{TTL_INDEX, ttl_index},
    drift,
    drift::SchemaDrift,
};
use crate::{collection::MongoStore, connection::request::with_hint, error::MongoErrorExt};

/// Limits the search for a finished row, which no index supports.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);

impl MongoStore {
    /// Finds out whether a TTL index expires the finished rows, or else whether there are any.
    pub(super) async fn read_finished_rows(&self) -> Result<FinishedRows> {
        let indexes = self
            .visible_indexes()
            .await
            .map_err(|error| self.error("listing indexes", error))?;
        // An expiry that is no valid retention, such as zero seconds, cannot be adopted as one.
        if let Some(retention) = drift::shortest_expiry(&indexes).map(Retention::For)
            && retention.is_valid()
        {
            return Ok(FinishedRows::Expiring(retention));
        }

        let collection = &self.rows();
        // No index is named, but `with_hint` falls back to `_id` if the server forbids table scans.
        let query = with_hint(None, |hint| {
            collection
                .find_one(doc! { "published": true })
                .optional(hint, FindOne::hint)
                .projection(doc! { "_id": 1 })
                .max_time(SCAN_TIMEOUT)
        });
        let result = query
            .await
            .map_err(|error| self.error("looking for finished rows", error));
        match result {
            Ok(None) => Ok(FinishedRows::None),
            Ok(Some(_)) => Ok(FinishedRows::Retained),
            // Assume that the search would have found one. That is the safe answer, because rows
            // that exist may be history that the user wants to keep.
            Err(error) if error.is_timeout() => Ok(FinishedRows::Retained),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn update_ttl_index(&self, retention: Retention) -> Result<()> {
        // The retention of Toa's rows is Toa's to decide.
        if self.read_toa_outbox().await?.is_some() {
            return Ok(());
        }

        let result = match self.try_update_ttl_index(retention).await {
            // Another process concurrently created the index with a different retention.
            Err(error) if code(&error) == Some(INDEX_OPTIONS_CONFLICT) => {
                self.try_update_ttl_index(retention).await
            }
            result => result,
        };
        result.map_err(|error| self.error("updating the TTL index", error))
    }

    async fn try_update_ttl_index(&self, retention: Retention) -> Result<(), DriverError> {
        let indexes = self.visible_indexes().await?;
        // Creating an index would bring back a collection that was renamed or dropped.
        if indexes.is_empty() {
            return Ok(());
        }

        for drift in drift::ttl_drift(&indexes, Some(retention)) {
            let SchemaDrift::Retention { actual, expected } = drift else {
                continue;
            };
            match (actual.period(), expected.period()) {
                (_, None) => self.drop_ttl_index().await?,
                (None, Some(expiry)) => {
                    self.create_indexes(vec![ttl_index(expiry)]).await?;
                }
                (Some(_), Some(expiry)) => self.change_expiry(expiry).await?,
            }
        }
        Ok(())
    }

    /// The role `readWrite` lacks `collMod`, but can rebuild the index. No row expires meanwhile.
    async fn change_expiry(&self, expiry: Duration) -> Result<(), DriverError> {
        let seconds = i64::try_from(expiry.as_secs()).unwrap_or(i64::MAX);
        let index = doc! { "name": TTL_INDEX, "expireAfterSeconds": seconds };
        let command = doc! { "collMod": &*self.collection, "index": index };
        match self.database().run_command(command).await {
            Err(error) if is_refused(&error) => {
                self.drop_ttl_index().await?;
                self.create_indexes(vec![ttl_index(expiry)]).await
            }
            result => result.map(drop),
        }
    }

    async fn drop_ttl_index(&self) -> Result<(), DriverError> {
        match self.rows().drop_index(TTL_INDEX).await {
            // Another instance dropped it first.
            Err(error) if code(&error) == Some(INDEX_NOT_FOUND) => Ok(()),
            result => result,
        }
    }
}

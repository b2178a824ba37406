//! The server's topology and clock.

use crate::error::store_error;
use std::time::Duration;

use bson::{Bson, Document, Timestamp, doc};
use mongodb::{Database, error::Error as DriverError};
use toa_outbox_core::error::Result;

/// The wire version of MongoDB 6.0.
const MIN_WIRE_VERSION: i32 = 17;

#[derive(Debug)]
pub struct Hello(pub(crate) Document);

impl Hello {
    pub async fn fetch(database: &Database) -> Result<Self> {
        let to_error = |error| store_error("detecting the server topology", database.name(), error);
        let hello = database
            .run_command(doc! { "hello": 1 })
            .await
            .map_err(to_error)?;

        // An uninitiated replica set member has no `setName`, so it looks like a standalone server.
        if hello.get_bool("isreplicaset").unwrap_or(false) {
            let message = "the replica set is not initialized; if it is new, run rs.initiate()";
            return Err(to_error(DriverError::custom(message.to_owned())));
        }
        Ok(Self(hello))
    }

    /// Returns `true` for a replica set or sharded cluster. Both also support change streams.
    pub fn supports_transactions(&self) -> bool {
        self.is_mongos() || self.0.contains_key("setName")
    }

    /// Returns `true` for a replica set member that accepts no writes.
    pub(crate) fn is_secondary(&self) -> bool {
        self.0.get_bool("secondary").unwrap_or(false)
    }

    /// Returns `true` for MongoDB 6.0 or later.
    pub(crate) fn is_supported(&self) -> bool {
        self.0
            .get_i32("maxWireVersion")
            .is_ok_and(|version| version >= MIN_WIRE_VERSION)
    }

    /// Returns `true` for the router of a sharded cluster.
    pub(crate) fn is_mongos(&self) -> bool {
        self.0.get_str("msg").is_ok_and(|msg| msg == "isdbgrid")
    }

    /// Returns the server's time in Unix milliseconds.
    pub(crate) fn local_time(&self) -> Option<i64> {
        let time = self.0.get_datetime("localTime").ok()?;
        Some(time.timestamp_millis())
    }

    /// Returns the age of the last write that a majority has, or `None` if it has every write.
    pub(crate) fn majority_lag(&self) -> Option<Duration> {
        let last_write = self.0.get_document("lastWrite").ok()?;
        let written_at = last_write.get_datetime("majorityWriteDate").ok()?;
        let now = self.0.get_datetime("localTime").ok()?;
        let is_behind = last_write.get("majorityOpTime") != last_write.get("opTime");
        is_behind.then(|| now.saturating_duration_since(*written_at))
    }

    /// Returns a cluster time that is at or after every write majority-committed so far.
    pub(crate) fn operation_time(&self) -> Option<Timestamp> {
        self.0.get("operationTime").and_then(Bson::as_timestamp)
    }
}

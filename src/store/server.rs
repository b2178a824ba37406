//! What kind of server answers, and what time it has.

#[cfg(feature = "sidecar")]
mod clock;

use bson::{Bson, Document, Timestamp, doc};
use mongodb::{Database, error::Error as DriverError};

use crate::error::{Error, Result};
#[cfg(feature = "sidecar")]
pub(crate) use clock::ClockSkew;

/// What a server says of itself.
#[derive(Debug)]
pub(crate) struct Hello(Document);

impl Hello {
    pub(crate) async fn fetch(database: &Database) -> Result<Self> {
        let hello = database.run_command(doc! { "hello": 1 }).await;
        let operation = "asking what kind of server this is";
        let to_error = |error| Error::store(operation, database.name(), error);
        let hello = hello.map_err(to_error)?;
        // A member that was never initiated names no set, and would pass for a standalone server.
        if hello.get_bool("isreplicaset").unwrap_or(false) {
            let message =
                "its replica set has no configuration yet; if it is new, run rs.initiate()";
            return Err(to_error(DriverError::custom(message.to_owned())));
        }
        Ok(Self(hello))
    }

    /// Whether the deployment can commit a row with its entity and has change streams: a replica set or a sharded
    /// cluster.
    pub(crate) fn supports_transactions(&self) -> bool {
        let is_router = self.0.get_str("msg").is_ok_and(|msg| msg == "isdbgrid");
        is_router || self.0.contains_key("setName")
    }

    /// What time it is for the server, in milliseconds since the epoch.
    pub(super) fn local_time(&self) -> Option<i64> {
        let time = self.0.get_datetime("localTime").ok()?;
        Some(time.timestamp_millis())
    }

    /// A point in the order of all commits that comes after everything a majority has by now.
    pub(super) fn operation_time(&self) -> Option<Timestamp> {
        self.0.get("operationTime").and_then(Bson::as_timestamp)
    }
}

//! Deletes scheduled rows that are not due yet.

use std::time::Duration;

use bson::doc;
use mongodb::ClientSession;

use crate::{
    error::{Result, UNAUTHORIZED},
    model::row::RowId,
    store::{
        id,
        mongo::{MongoStore, codec, primary, timed},
    },
    util::clock::millis,
};

const LIFETIME_PARAMETER: &str = "transactionLifetimeLimitSeconds";
const DEFAULT_LIFETIME: Duration = Duration::from_secs(60);

/// The server looks for expired transactions every half lifetime, and at least this often.
const MAX_ABORT_INTERVAL: Duration = Duration::from_secs(60);

/// `Unauthorized`, `CommandNotFound`, `InvalidOptions`, `CommandNotSupported`, `AtlasError`.
const UNAVAILABLE_CODES: [i32; 5] = [UNAUTHORIZED, 59, 72, 115, 8000];

impl MongoStore {
    /// Returns how long a transaction can stay open before the server aborts it. Assumes the
    /// default limit if the server does not reveal its own.
    pub(crate) async fn max_transaction_duration(&self) -> Result<Duration> {
        let database = &self.database();
        let admin = database.client().database("admin");
        let command = admin.run_command(doc! { "getParameter": 1, LIFETIME_PARAMETER: 1 });
        let command = command.selection_criteria(primary());
        let operation = "reading the transaction lifetime limit";
        let seconds = match timed(&self.rows(), operation, command).await {
            Ok(reply) => reply.get(LIFETIME_PARAMETER).and_then(|limit| {
                let seconds = limit.as_i64().or(limit.as_i32().map(i64::from))?;
                u64::try_from(seconds).ok()
            }),
            Err(error) if UNAVAILABLE_CODES.iter().any(|&code| error.has_code(code)) => None,
            Err(error) => return Err(error),
        };
        let lifetime = seconds.map_or(DEFAULT_LIFETIME, Duration::from_secs);
        Ok(lifetime + (lifetime / 2).min(MAX_ABORT_INTERVAL))
    }

    /// Deletes the row `id` if it is scheduled for more than `margin` after the server's current
    /// time. Returns `true` if it did.
    pub(crate) async fn delete_scheduled(
        &self,
        session: &mut ClientSession,
        id: &RowId,
        margin: Duration,
    ) -> Result<bool> {
        let collection = &self.rows();
        let filter = doc! {
            "_id": id::to_bson(id),
            "notBefore": { "$type": "date" },
            "$expr": { "$gt": ["$notBefore", { "$add": ["$$NOW", millis(margin)] }] },
        };
        let request = collection.delete_one(codec::exclude_toa_managed(filter));
        let result = request.session(session).await;
        let result = result.map_err(|error| self.error("cancelling a scheduled row", error))?;
        Ok(result.deleted_count > 0)
    }
}

//! Waits for PostgreSQL's synchronous standbys without holding a lock.
//!
//! A commit keeps its locks while it waits for them. All relays in a group write their heartbeats
//! to one row, so behind a lagging standby they would queue for it until their leases expire. A
//! group is therefore committed locally, and the response is held back until a *barrier*, a later
//! commit of an unrelated row, has been replicated. The log is replicated in order, so that covers
//! whatever the request wrote or read.

use toa_outbox_core::error::{Error, Result};

use crate::{
    connection::{driver::NO_PARAMS, handle::SqlHandle},
    dialect::Dialect,
    names::META,
};

const OPERATION: &str = "waiting for the synchronous standbys";

/// Changes with a restart or a failover, either of which may have lost a local commit.
const SERVER_ID: &str = "(extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint";

/// Precedes a statement whose commit [`SqlHandle::replicated`] waits for instead.
pub(super) const COMMIT_LOCALLY: &str = "SET LOCAL synchronous_commit = local";

impl SqlHandle {
    /// Runs `request`, and then waits until the synchronous standbys, if any, have its effects.
    pub(super) async fn replicated<T>(
        &self,
        request: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        if self.dialect != Dialect::Postgres {
            return request.await;
        }

        // Identify the server by its start time before the request, because a restart or failover
        // may lose a local commit. The query returns no row if there are no synchronous standbys.
        let database = self.prioritized();
        let sql =
            format!("SELECT {SERVER_ID} WHERE current_setting('synchronous_standby_names') <> ''");
        let servers = database.query(OPERATION, META, &sql, NO_PARAMS).await?;
        let output = request.await?;
        let Some(server) = servers.first() else {
            return Ok(output);
        };

        // Commit the barrier: insert a row and delete it again. If the server has changed, nothing
        // is inserted, so nothing is deleted.
        let server = server.int(0)?;
        let name = rand::random::<u64>();
        let barrier = format!(
            "INSERT INTO {META} (kind, name, body) SELECT 'barrier', '{name}', '' \
             WHERE {SERVER_ID} = {server}; \
             DELETE FROM {META} WHERE kind = 'barrier' AND name = '{name}'"
        );
        let deleted = database
            .update(OPERATION, META, &barrier, NO_PARAMS)
            .await?;
        if deleted == 0 {
            let problem = "the server has restarted or failed over";
            return Err(Error::store(OPERATION, self.qualify(META), problem));
        }

        Ok(output)
    }
}

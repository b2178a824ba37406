//! The `snapshot` phase of a cursor, which makes the existing rows outstanding for a new ordered
//! sink. Every instance runs it, and the first to finish ends it. It races with:
//!
//! - **A faster instance**, whose owner may already be delivering. Each batch holds the phase in
//!   its transaction, so it cannot reopen a row that the sink has received since.
//! - **Retention.** If the server deletes finished rows, their period is restarted first. If relays
//!   do, they wait while an outbox [is backfilling](Registry::is_backfilling).
//! - **Registrations.** A batch routes its rows, so it reads the registry after they were listed.
//!   If that is stale by the time of the update, no row matches and the batch is repeated.
//! - **Completions** that were prepared before the sink was registered. They would finish a new row
//!   without the sink, so new rows are routed too, unless there is no other sink.

#![expect(
    clippy::disallowed_types,
    reason = "a new sink is added to existing rows"
)]

use bson::Bson;
use futures::TryStreamExt;
use toa_outbox_core::{
    error::{Result, StoreErrorKind},
    model::{row::RowRef, transition::Transition},
    routing::routes::Routes,
    store::{
        StoredId, any_rows,
        feed::ordered::{Phase, Retained, SNAPSHOT_OPERATION, cursor_id},
    },
    util::backoff::retry_delays,
};
use tokio::time::sleep;

use super::{
    Registry,
    cursors::SinkCursor,
    records::{StoredCursor, encode},
};

impl SinkCursor {
    /// Makes every existing row outstanding for the sink, so that retention cannot delete it, and
    /// ends the `snapshot` phase. Does nothing in other phases. Rows that are scheduled for later
    /// stay unrouted, and so do all new rows if it is the
    /// [only sink](super::RegistrySnapshot::is_only_sink).
    pub async fn snapshot(&self, routes: &Routes) -> Result<()> {
        let registry = &self.registry;
        let outbox = self.store.outbox();
        if !registry.is_in_snapshot(outbox, &self.sink).await? {
            return Ok(());
        }

        let snapshot = registry.load_routes(outbox).await?;
        self.renew_ttl().await?;
        let mut scan = self.rows.scan(Retained::Lacking {
            routes: &routes.ids_for_sink(&self.sink),
            skips_new: snapshot.is_only_sink(outbox, &self.sink),
        });

        while let Some(ids) = scan.try_next().await? {
            if !ids.is_empty() && !self.add_routes(&any_rows(ids), routes).await? {
                return Ok(());
            }
        }
        self.end_snapshot().await
    }

    /// Restarts the retention period of finished rows. This is much faster than the snapshot,
    /// during which they could otherwise expire.
    async fn renew_ttl(&self) -> Result<()> {
        let mut scan = self.rows.scan(Retained::Expiring);
        while let Some(ids) = scan.try_next().await? {
            let rows = any_rows(ids);
            self.store
                .apply_stored(&rows, &Transition::RenewTtl)
                .await?;
        }
        Ok(())
    }

    /// Makes `rows` outstanding for the sink. Returns `false` if the `snapshot` phase has ended.
    async fn add_routes(&self, rows: &[RowRef<StoredId>], routes: &Routes) -> Result<bool> {
        let outbox = self.store.outbox();
        let mut delays = retry_delays();
        loop {
            let snapshot = self.registry.load_routes(outbox).await?;
            let registry = &snapshot.registered_routes(outbox, routes);
            // The first instance to finish ends the snapshot, so it adds the others' routes too.
            let transition = Transition::AddRoutes {
                routes: &registry.routes_to(&self.sink),
                registry,
            };

            match self.rows.apply_in_snapshot(rows, &transition).await {
                // Retry with a new registry snapshot. After a failover, the server's clock may find
                // this one stale before we do, and the batch would pass for done.
                Err(error) if error.store_kind() == Some(StoreErrorKind::TransactionAborted) => {
                    sleep(delays.next().unwrap_or_default()).await
                }
                Ok(Some(0)) if !snapshot.is_fresh() => {}
                result => return Ok(result?.is_some()),
            }
        }
    }

    /// Ends the `snapshot` phase, if any. The backlog is then whatever is outstanding.
    pub async fn end_snapshot(&self) -> Result<()> {
        let max_id = match self.log() {
            Some(log) => log.max_id(self.store.outbox()).await?,
            None => None,
        };
        self.leave_snapshot(max_id).await
    }

    /// Moves on to a backlog that ends at `max_id`, or else to the stream.
    pub(super) async fn leave_snapshot(&self, max_id: Option<Bson>) -> Result<()> {
        let advance = |cursor: &mut StoredCursor| match &max_id {
            Some(max_id) => {
                cursor.set_phase(Phase::Backlog);
                cursor.max_id = Some(max_id.clone());
            }
            None => cursor.set_phase(Phase::Stream),
        };

        // A commit log updates in place. Every batch of a slower instance changes the cursor there,
        // which would starve a swap.
        if let Some(log) = self.log() {
            let mut changes = StoredCursor::default();
            advance(&mut changes);
            let fields = encode(&changes);
            return log
                .set_fields(SNAPSHOT_OPERATION, &self.id, Some(Phase::Snapshot), fields)
                .await;
        }

        let edit = |cursor: &mut StoredCursor, _| {
            if cursor.phase() == Phase::Snapshot {
                advance(cursor);
            }
        };
        self.registry
            .update(SNAPSHOT_OPERATION, &self.id, edit)
            .await
    }
}

impl Registry {
    /// Returns `true` while a new ordered sink has yet to claim the finished rows of `outbox`.
    pub(crate) async fn is_backfilling(&self, outbox: &str) -> Result<bool> {
        let snapshot = self.load_routes(outbox).await?;
        for sink in snapshot.records(outbox).iter() {
            if sink.has_cursor()
                && !sink.is_removed()
                && self.is_in_snapshot(outbox, &sink.sink).await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn is_in_snapshot(&self, outbox: &str, sink: &str) -> Result<bool> {
        let id = cursor_id(outbox, sink);
        let cursor: Option<StoredCursor> = self.get(SNAPSHOT_OPERATION, &id).await?;
        Ok(cursor.is_some_and(|cursor| cursor.phase() == Phase::Snapshot))
    }
}

#[cfg(test)]
mod tests {
    use bson::{Document, doc};
    use toa_outbox_core::{
        routing::{
            component::Component,
            label::Label,
            selector::{Selector, build_routes},
        },
        store::StoreOptions,
    };
    use toa_outbox_mongodb::MongoDatabase;

    use super::*;
    use crate::registry::{cursors::Start, snapshot::REGISTRY_MAX_AGE};
    use test_support::{shared_mongo, unique};

    const OUTBOX: &str = "pots_outbox";

    fn cursor(database: &mongodb::Database) -> SinkCursor {
        let database = MongoDatabase::shared(database);
        let store = database.store(OUTBOX, StoreOptions::default());
        Registry::new(&database).cursor(&store, "new")
    }

    /// The process may stop right after the renewal, before the snapshot has updated any row.
    #[tokio::test]
    #[ignore = "needs MongoDB"]
    async fn renewal_keeps_dead_letters_out_of_ttl_index() {
        let client = shared_mongo().await.client().await;
        let database = client.database(&unique("origin"));
        let rows = database.collection::<Document>(OUTBOX);
        let epoch = bson::DateTime::from_millis(0);
        let dead = doc! { "sink": "hook", "label": "created", "at": epoch };
        let dead = doc! { "_id": "dead", "published": true, "dead": [dead] };
        let delivered = doc! { "_id": "delivered", "published": true, "publishedAt": epoch };
        rows.insert_many([&dead, &delivered]).await.unwrap();

        let cursors = cursor(&database);
        cursors.renew_ttl().await.unwrap();

        let find = async |id| rows.find_one(doc! { "_id": id }).await.unwrap().unwrap();
        assert_eq!(find("dead").await, dead);
        assert!(*find("delivered").await.get_datetime("publishedAt").unwrap() > epoch);
    }

    #[tokio::test]
    #[ignore = "needs MongoDB"]
    async fn snapshot_survives_conflict_outlasting_registry_freshness() {
        let client = shared_mongo().await.client().await;
        let database = client.database(&unique("origin"));
        let pots = Component::new("tea", "pots").labels([Label::created()]);
        let routes = build_routes(&pots, [("new", &Selector::all())]).unwrap();
        let cursors = cursor(&database);
        let rows = database.collection::<Document>(OUTBOX);
        let delivery = doc! { "sink": "other", "label": "created", "nextAttemptAt": 0_i64 };
        let row = doc! { "published": false, "deliveries": [delivery], "event": { "state": {} } };
        rows.insert_one(row).await.unwrap();
        cursors.create(Start::Existing).await.unwrap();

        let mut session = client.start_session().await.unwrap();
        session.start_transaction().await.unwrap();
        let lock = rows.update_one(doc! {}, doc! { "$set": { "held": true } });
        lock.session(&mut session).await.unwrap();
        let release = async {
            sleep(REGISTRY_MAX_AGE * 2).await;
            session.abort_transaction().await.unwrap();
        };

        let (result, ()) = tokio::join!(cursors.snapshot(&routes), release);
        result.unwrap();
        let count = rows
            .count_documents(doc! { "deliveries.sink": "new" })
            .await;
        assert_eq!(count.unwrap(), 1);
    }
}

//! Gives the ordered sinks of a discovering sidecar commit order from a new outbox's first row.
//!
//! An outbox is discovered only after it has rows, so a cursor that started then would have to read
//! them in id order. It starts at the sink's [`Watermark`] instead.

use std::{sync::Arc, time::Duration};

use bson::Timestamp;
use mongodb::Database;
use tokio::{sync::Mutex, time::Instant};

use super::start::{create_cursor, ordered_sinks};
use crate::{
    error::Result,
    relay::worker::Worker,
    routing::routes::Routes,
    store::{Store, cursors::Watermark},
};

/// How often to advance the watermarks, so that they stay within the oplog.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(60);

/// The watermarks of a sidecar's ordered sinks. Empty if it has no such sinks.
#[derive(Default)]
pub(crate) struct Watermarks(Option<Inner>);

struct Inner {
    database: Database,
    sinks: Vec<Arc<str>>,
    /// The cluster time before this instance registered its sinks.
    opened_at: Timestamp,
    /// The next watermark, and when to store it. The delay lets discovery create the cursors of
    /// the outboxes it lists, which need the previous watermark.
    next: Mutex<(Watermark, Instant)>,
}

impl Watermarks {
    /// Creates the missing watermarks of the ordered `sinks`. Call this before registering them.
    pub(crate) async fn open(database: &Database, sinks: &[Arc<Worker>]) -> Result<Self> {
        let ordered = sinks.iter().filter(|sink| sink.options.order.is_ordered());
        let sinks: Vec<_> = ordered.map(|sink| sink.name.clone()).collect();
        if sinks.is_empty() {
            return Ok(Self::default());
        }
        let watermark = Watermark::measure(database).await?;
        for sink in &sinks {
            watermark.create(database, sink).await?;
        }
        Ok(Self(Some(Inner {
            database: database.clone(),
            sinks,
            opened_at: watermark.start,
            // After a long outage, the stored watermarks may no longer be in the oplog.
            next: Mutex::new((watermark, Instant::now())),
        })))
    }

    /// Like [`create_cursors`](super::create_cursors), but may be called after registering the sinks.
    pub(crate) async fn create_cursors(
        &self,
        store: &Store,
        routes: &Routes,
        sinks: &[Arc<Worker>],
        starts_now: &[&str],
    ) -> Result<()> {
        let Some(inner) = &self.0 else {
            return Ok(());
        };
        for sink in ordered_sinks(routes, sinks) {
            let start = if starts_now.contains(&sink) {
                Some(inner.opened_at)
            } else {
                let watermark = Watermark::load(&inner.database, sink).await?;
                watermark.and_then(|watermark| watermark.before_first_row(store.collection()))
            };
            create_cursor(store, sink, start).await?;
        }
        Ok(())
    }

    /// Advances the watermarks at most once a minute. Call this after each discovery round has
    /// attached its outboxes.
    pub(crate) async fn advance(&self) -> Result<()> {
        let Some(inner) = &self.0 else {
            return Ok(());
        };
        let mut next = inner.next.lock().await;
        let (watermark, due_at) = &*next;
        if Instant::now() < *due_at {
            return Ok(());
        }
        for sink in &inner.sinks {
            watermark.replace(&inner.database, sink).await?;
        }
        let watermark = Watermark::measure(&inner.database).await?;
        *next = (watermark, Instant::now() + ADVANCE_INTERVAL);
        Ok(())
    }
}

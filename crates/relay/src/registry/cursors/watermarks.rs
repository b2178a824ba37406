//! Records which outboxes had rows at a point in time, per discovering ordered sink.
//!
//! A change stream from that time returns every row of any other outbox. This does not depend on
//! the sink's state, so an old or overwritten watermark is still correct.
//!
//! An outbox is discovered only after it has rows. Starting its cursor at the sink's *watermark*,
//! that record, lets the sink receive even those first rows in commit order.

use std::{sync::Arc, time::Duration};

use bson::{Timestamp, doc};
use futures::{StreamExt, future::ready, stream};
use toa_outbox_core::{
    error::Result,
    store::{
        DatabaseRef, StoreOptions,
        documents::{Key, NO_DEADLINE},
        feed::ordered::CommitLog,
    },
};
use tokio::{sync::Mutex, time::Instant};

use super::Start;
use crate::registry::{
    Registry,
    records::{Watermark, encode},
};

const SAVE_OPERATION: &str = "saving the watermark of an ordered sink";

const CONCURRENCY: usize = 16;

/// How often to advance the watermarks, so that they stay within the oplog.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(60);

/// Gives the ordered sinks of a discovering sidecar commit order from a new outbox's first row.
///
/// An outbox is discovered only after it has rows, so a cursor that started then would have to read
/// them in id order. It starts at an earlier time instead, the sink's watermark.
pub(crate) struct Watermarks {
    database: DatabaseRef,
    sinks: Vec<Arc<str>>,
    /// The cluster time before this instance registered its sinks.
    opened_at: Timestamp,
    /// The next watermark, and when to store it. The delay lets discovery create the cursors of
    /// the outboxes it lists, which need the previous watermark.
    next: Mutex<(Watermark, Instant)>,
}

impl Watermarks {
    /// Stores a watermark for each of the ordered `sinks` that has none. Call it before they are
    /// registered. Returns `None` if there are no sinks, or if the database has no commit log and
    /// so needs no watermarks.
    pub(crate) async fn open(database: &DatabaseRef, sinks: Vec<Arc<str>>) -> Result<Option<Self>> {
        let Some(log) = database
            .capabilities()
            .commit_log
            .filter(|_| !sinks.is_empty())
        else {
            return Ok(None);
        };

        // Take a cluster time, and list the outboxes that have rows from before it.
        let watermark = Watermark::measure(database, log).await?;
        for sink in &sinks {
            let id = Watermark::id(sink);
            let key = Key::Registry(&id);
            if let (None, _) = database.get_document(SAVE_OPERATION, key).await? {
                let mut new = doc! { "_id": &id };
                new.extend(encode(&watermark));
                // Insert it. If another instance was faster, its watermark is just as good.
                database
                    .swap_document(SAVE_OPERATION, key, None, Some(&new), NO_DEADLINE)
                    .await?;
            }
        }

        Ok(Some(Self {
            database: database.clone(),
            sinks,
            opened_at: watermark.start,
            // Have the first `advance` replace the existing watermarks without delay: after a long
            // outage, they may be older than the oplog.
            next: Mutex::new((watermark, Instant::now())),
        }))
    }

    /// Returns where the cursor of `sink` begins in a discovered outbox.
    pub(crate) async fn start(&self, outbox: &str, sink: &str, starts_now: bool) -> Result<Start> {
        if starts_now {
            return Ok(Start::Since(self.opened_at));
        }

        let operation = "reading the watermark of an ordered sink";
        let (stored, _) = self
            .database
            .get_document(operation, Key::Registry(&Watermark::id(sink)))
            .await?;
        let watermark = stored.and_then(|stored| bson::deserialize_from_document(stored).ok());
        let start = watermark.and_then(|watermark: Watermark| watermark.before_first_row(outbox));
        Ok(start.map_or(Start::Existing, Start::At))
    }

    /// Advances the watermarks if that is due. Call this after each discovery round has attached
    /// its outboxes.
    pub(crate) async fn advance(&self) -> Result<()> {
        let mut next = self.next.lock().await;
        let (watermark, due_at) = &*next;
        if let Some(log) = self.database.capabilities().commit_log
            && *due_at <= Instant::now()
        {
            for sink in &self.sinks {
                log.set_fields(
                    SAVE_OPERATION,
                    &Watermark::id(sink),
                    None,
                    encode(watermark),
                )
                .await?;
            }
            let watermark = Watermark::measure(&self.database, log).await?;
            *next = (watermark, Instant::now() + ADVANCE_INTERVAL);
        }
        Ok(())
    }
}

impl Registry {
    /// Deletes the watermark of a removed sink, if it has one.
    pub async fn delete_watermark(&self, sink: &str) -> Result<()> {
        let operation = "removing the watermark of an ordered sink";
        self.delete(operation, &Watermark::id(sink)).await
    }
}

impl Watermark {
    /// Reads the cluster time, and then which outboxes have rows.
    async fn measure(database: &DatabaseRef, log: &dyn CommitLog) -> Result<Self> {
        let start = log.next_start().await?;
        let keep_non_empty = |name: String| async move {
            let store = database.store(&name, StoreOptions::default());
            // An unreadable outbox may have rows.
            store.has_rows().await.unwrap_or(true).then_some(name)
        };
        let names = stream::iter(log.list_names().await?)
            .map(keep_non_empty)
            .buffered(CONCURRENCY)
            .filter_map(ready);
        Ok(Self {
            start,
            non_empty: names.collect().await,
        })
    }

    /// Returns a time that precedes every row of `outbox`, if one is known.
    fn before_first_row(&self, outbox: &str) -> Option<Timestamp> {
        let had_rows = self.non_empty.iter().any(|name| name == outbox);
        (!had_rows).then_some(self.start)
    }
}

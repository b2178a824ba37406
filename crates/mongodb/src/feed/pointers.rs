//! Follows an outbox's inserts in commit order, and reads each row from the outbox.
//!
//! An insert in the oplog serves only as a *pointer* to its row. The oplog also has inserts that a
//! restore has undone, and its copy of a row shows no later edits.

use std::collections::{HashMap, VecDeque};

use bson::{Bson, RawDocumentBuf, Timestamp, doc};
use mongodb::options::ReadConcern;
use toa_outbox_core::{
    error::{Error, Result},
    model::row::{RowId, RowRef, now_millis},
    store::{
        feed::{
            change_stream::ChangeStream,
            ordered::{FeedError, FeedStart},
        },
        id,
    },
};
use tokio::{sync::mpsc, task::JoinSet, time::Instant};

use super::change_stream::{ChangeEvent, InsertStream};
use crate::{codec, collection::MongoStore, connection::request::fetch_all, error::MongoErrorExt};

/// The limits of one lookup. Its last row may exceed the size.
const MAX_ROWS: usize = 500;
const MAX_BYTES: usize = 1024 * 1024;

/// One step of the stream.
pub(super) struct Pointer {
    /// `None` if the stream was idle.
    pub(crate) event: Option<ChangeEvent>,
    /// The resume token after this step.
    pub(super) token: Option<Bson>,
    /// The cluster time that an idle stream has reached.
    pub(crate) position: Option<Timestamp>,
    pub(super) received_at: Instant,
    /// The row as it is stored, unless it is scheduled or gone.
    pub(crate) row: Option<RawDocumentBuf>,
    /// When `row` was read, in Unix milliseconds.
    pub(crate) read_at: i64,
}

impl Pointer {
    /// Returns the row to read. Scheduled rows bypass the stream.
    fn target(&self) -> Option<RowRef> {
        let inserted = self.event.as_ref()?.document()?;
        codec::read_ref(inserted).filter(|_| !codec::is_scheduled(inserted))
    }

    /// Returns the size of the row in bytes.
    fn size(&self) -> usize {
        self.event.as_ref().map_or(0, ChangeEvent::size)
    }
}

pub(super) struct PointerStream<'a> {
    outbox: &'a MongoStore,
    unread: mpsc::Receiver<Pointer>,
    ready: VecDeque<Pointer>,
    /// Reads ahead, because the driver cannot tell whether the next event would have to wait.
    reader: JoinSet<Result<(), FeedError>>,
}

impl<'a> PointerStream<'a> {
    pub(crate) async fn open(outbox: &'a MongoStore, start: &FeedStart) -> Result<Self, FeedError> {
        let token = start
            .token
            .clone()
            .map(bson::deserialize_from_bson)
            .transpose()
            .map_err(|error| FeedError::HistoryLost(error.to_string()))?;
        // Boxed, so that the future for each row stays small.
        let stream = Box::pin(InsertStream::resume_outbox(outbox, start.time, token))
            .await
            .map_err(classify)?;

        let (sender, unread) = mpsc::channel(MAX_ROWS);
        let mut reader = JoinSet::new();
        reader.spawn(read(stream, sender));
        Ok(Self {
            outbox,
            unread,
            ready: VecDeque::new(),
            reader,
        })
    }

    /// Not cancel safe. Discard the stream after an error or a cancellation.
    pub(crate) async fn next(&mut self) -> Result<Pointer, FeedError> {
        loop {
            if let Some(pointer) = self.ready.pop_front() {
                return Ok(pointer);
            }

            let Some(first) = self.unread.recv().await else {
                return Err(self.failure().await);
            };
            self.take_batch(first);
            self.read_rows().await?;
        }
    }

    /// Moves `first` to `ready`, and then as many waiting pointers as one lookup may have.
    fn take_batch(&mut self, first: Pointer) {
        let mut bytes = first.size();
        self.ready.push_back(first);

        while self.ready.len() < MAX_ROWS
            && bytes < MAX_BYTES
            && let Ok(pointer) = self.unread.try_recv()
        {
            bytes += pointer.size();
            self.ready.push_back(pointer);
        }
    }

    /// Returns the error that ended the reader.
    async fn failure(&mut self) -> FeedError {
        match self.reader.join_next().await {
            Some(Ok(Err(error))) => error,
            Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down, and about to cancel this task too.
            _ => std::future::pending().await,
        }
    }

    /// Reads the rows of the `ready` pointers with one query, and stores each in its pointer.
    ///
    /// Reads the primary's latest data, because the majority snapshot of a new primary may lack a
    /// row. One that is missed anyway stays outstanding, and the feed's scan finds it.
    async fn read_rows(&mut self) -> Result<()> {
        // A pointer has no target if it is no insert of a valid row, or the row is scheduled.
        let targets: Vec<_> = self.ready.iter().map(Pointer::target).collect();
        let ids: Vec<_> = targets
            .iter()
            .flatten()
            .map(|target| id::to_bson(&target.id))
            .collect();
        if ids.is_empty() {
            return Ok(());
        }

        let collection = &self.outbox.rows();
        let read_at = now_millis();
        let query = collection
            .find(doc! { "_id": { "$in": ids } })
            // With room for one more than can match, the first reply closes the cursor.
            .batch_size(MAX_ROWS as u32 + 1)
            .read_concern(ReadConcern::local());
        let rows = fetch_all(collection, "reading the rows of an ordered sink", query).await?;

        let mut rows: HashMap<RowId, (RowRef, RawDocumentBuf)> = rows
            .into_iter()
            .filter_map(|raw| {
                let row = codec::read_ref(&raw)?;
                Some((row.id.clone(), (row, raw)))
            })
            .collect();

        let mut missing = 0_usize;
        for (pointer, target) in self.ready.iter_mut().zip(targets) {
            let Some(target) = target else { continue };
            // A later row may have reused the id. `matches` tells them apart, and that row has its
            // own pointer.
            if rows
                .get(&target.id)
                .is_some_and(|(row, _)| target.matches(row))
            {
                pointer.row = rows.remove(&target.id).map(|(_, raw)| raw);
                pointer.read_at = read_at;
            } else {
                missing += 1;
            }
        }

        if missing > 0 {
            tracing::info!(
                table = self.outbox.namespace(),
                rows = missing,
                "skipping inserts whose rows were deleted or replaced, as by a restore"
            );
        }
        Ok(())
    }
}

/// Forwards the stream until it fails or the receiver is dropped.
async fn read(mut stream: InsertStream, pointers: mpsc::Sender<Pointer>) -> Result<(), FeedError> {
    loop {
        let result = stream.next_event().await;
        let event = match result {
            Ok(event) => event,
            // The stream closes if the collection is dropped or renamed.
            Err(error) if stream.is_closed => return Err(history_lost(error)),
            Err(error) => return Err(classify(error)),
        };
        let (token, position) = match &event {
            Some(event) => (event.document().and(event.resume_token()), None),
            None => (stream.resume_token(), stream.cluster_time()),
        };

        let pointer = Pointer {
            event,
            token,
            position,
            received_at: Instant::now(),
            row: None,
            read_at: 0,
        };
        if pointers.send(pointer).await.is_err() {
            return Ok(());
        }
    }
}

fn classify(error: Error) -> FeedError {
    if error.is_history_lost() {
        history_lost(error)
    } else {
        FeedError::Failed(error)
    }
}

/// Only an error of the driver can mean that the history is lost.
fn history_lost(error: Error) -> FeedError {
    match error.mongo_source() {
        // Leave out the operation, whose mention of privileges would mislead.
        Some(source) => FeedError::HistoryLost(source.kind.to_string()),
        None => FeedError::Failed(error),
    }
}

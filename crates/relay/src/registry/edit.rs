//! Atomic updates of registry documents: read, edit, then compare and swap.
//!
//! An edit works on a [`Record`], and [only its changes](Lossless) are applied to the document.
//! The time that an edit sees precedes its write by at most [`MAX_EDIT_AGE`].

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use bson::{DateTime, Document, doc};
use toa_outbox_core::{error::Result, store::documents::Key};

use super::{
    Registry, millis,
    records::{Lossless, Record},
};

/// With the backoff, this allows for about half a minute of contention.
const MAX_RETRIES: usize = 80;

/// How long after its read an edit may be written, by the server's clock. An older one is repeated.
///
/// Activation and cleanup are timed from the read, so their delays must have this much to spare:
/// [`REGISTRY_MAX_AGE`](super::REGISTRY_MAX_AGE) over the longest omit window, and
/// [`PROPAGATION_DELAY`](super::PROPAGATION_DELAY) over the last update from a stale snapshot.
pub(super) const MAX_EDIT_AGE: Duration = Duration::from_secs(2);

/// A trait object, so that the retry loop is not compiled for each of the many edits.
type Edit<'a, T> = dyn Fn(&mut Option<Document>, DateTime) -> bson::error::Result<T> + Sync + 'a;

impl Registry {
    /// Applies `edit` to a document (`None` if it is missing) and the server's time, and stores the
    /// result. Starts over after a conflict, up to `MAX_RETRIES` times. Errors name the
    /// `operation`.
    ///
    /// An unchanged document is swapped too, because the version that was read may not be durable.
    async fn modify<T>(
        &self,
        operation: &'static str,
        id: &Document,
        edit: &Edit<'_, T>,
    ) -> Result<T> {
        let key = Key::Registry(id);
        let mut delays = ExponentialBuilder::default()
            .with_min_delay(Duration::from_millis(4))
            .with_max_delay(Duration::from_millis(250))
            .with_max_times(MAX_RETRIES)
            .with_jitter()
            .build();

        loop {
            let (old, now) = self.database.get_document(operation, key).await?;
            let mut new = old.clone();
            let output = edit(&mut new, DateTime::from_millis(now))
                .map_err(|error| self.damaged(operation, id, error))?;
            if old.is_none() && new.is_some() {
                self.check_not_dropped().await?;
            }

            // The server refuses the swap after the deadline, so the time that `edit` saw is
            // recent.
            let deadline = now + millis(MAX_EDIT_AGE);
            if self
                .database
                .swap_document(operation, key, old.as_ref(), new.as_ref(), deadline)
                .await?
            {
                return Ok(output);
            }

            let Some(delay) = delays.next() else {
                let problem = format!("every update of document {id} conflicted or took too long");
                return Err(self.error(operation, problem));
            };
            tokio::time::sleep(delay).await;
        }
    }

    /// Deletes a document, if it exists, regardless of concurrent updates.
    pub(super) async fn delete(&self, operation: &'static str, id: &Document) -> Result<()> {
        self.database
            .delete_document(operation, Key::Registry(id))
            .await
    }

    /// Reads the latest version of a record, which need not be durable yet.
    pub(super) async fn get<R: Record>(
        &self,
        operation: &'static str,
        id: &Document,
    ) -> Result<Option<R>> {
        let (document, _) = self
            .database
            .get_document(operation, Key::Registry(id))
            .await?;
        document
            .map(bson::deserialize_from_document)
            .transpose()
            .map_err(|error| self.damaged(operation, id, error))
    }

    /// Edits a record, which starts out with only its `_id` if it is missing.
    pub(super) async fn upsert<R: Record, T>(
        &self,
        operation: &'static str,
        id: &Document,
        edit: impl Fn(&mut R, DateTime) -> T + Sync,
    ) -> Result<T> {
        self.modify(operation, id, &|stored, now| {
            let mut record = match stored.take() {
                Some(document) => R::open(document)?,
                None => Lossless::complete(doc! { "_id": id })?,
            };
            let output = edit(&mut record, now);
            *stored = Some(record.encode());
            Ok(output)
        })
        .await
    }

    /// Edits a record. Returns the default value if it is missing.
    pub(super) async fn update<R: Record, T: Default>(
        &self,
        operation: &'static str,
        id: &Document,
        edit: impl Fn(&mut R, DateTime) -> T + Sync,
    ) -> Result<T> {
        self.update_lossless(operation, id, |record: &mut Lossless<R>, now| {
            edit(record, now)
        })
        .await
    }

    /// Like [`update`](Self::update), for a caller that needs the document for a later swap.
    pub(super) async fn update_lossless<R: Record, T: Default>(
        &self,
        operation: &'static str,
        id: &Document,
        edit: impl Fn(&mut Lossless<R>, DateTime) -> T + Sync,
    ) -> Result<T> {
        self.modify(operation, id, &|stored, now| {
            let Some(document) = stored.take() else {
                return Ok(T::default());
            };
            let mut record = R::open(document)?;
            let output = edit(&mut record, now);
            *stored = Some(record.encode());
            Ok(output)
        })
        .await
    }

    /// Deletes a record if it satisfies `condition`, and returns `true` if it did.
    pub(super) async fn delete_if<R: Record>(
        &self,
        operation: &'static str,
        id: &Document,
        condition: impl Fn(&R, DateTime) -> bool + Sync,
    ) -> Result<bool> {
        self.modify(operation, id, &|stored, now| {
            let record = stored.clone().map(R::open).transpose()?;
            let is_deleted = record.is_some_and(|record| condition(&record, now));
            if is_deleted {
                *stored = None;
            }
            Ok(is_deleted)
        })
        .await
    }
}

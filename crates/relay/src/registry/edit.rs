//! Atomic updates of registry documents: read, edit, then compare and swap.
//!
//! Edits work on the stored documents rather than on decoded records, so unknown fields survive.
//! The time that an edit sees precedes its write by at most [`MAX_EDIT_AGE`].

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use bson::{Bson, DateTime, Document, doc};
use toa_outbox_core::{error::Result, model::route::RouteId, store::documents::Key};

use super::{Registry, millis};

/// With the backoff, this allows for about half a minute of contention.
const MAX_RETRIES: usize = 80;

/// How long after its read an edit may be written, by the server's clock. An older one is repeated.
///
/// Activation and cleanup are timed from the read, so their delays must have this much to spare:
/// [`REGISTRY_MAX_AGE`](super::REGISTRY_MAX_AGE) over the longest omit window, and
/// [`PROPAGATION_DELAY`](super::PROPAGATION_DELAY) over the last update from a stale snapshot.
pub(super) const MAX_EDIT_AGE: Duration = Duration::from_secs(2);

/// A field that must be an array has another type.
#[derive(Debug, thiserror::Error)]
#[error("`{0}` is not an array")]
pub(super) struct NotAnArray(&'static str);

pub(super) type EditResult<T = ()> = Result<T, NotAnArray>;

/// A trait object, so that the retry loop is not compiled for each of the many edits.
type Edit<'a, T> = dyn Fn(&mut Option<Document>, DateTime) -> EditResult<T> + Sync + 'a;

impl Registry {
    /// Applies `edit` to a document (`None` if it is missing) and the server's time, and stores the
    /// result. Starts over after a conflict, up to `MAX_RETRIES` times. `operation` labels errors.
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

    /// Edits a document, which starts out with only its `_id` if it is missing.
    pub(super) async fn upsert<T>(
        &self,
        operation: &'static str,
        id: &Document,
        edit: impl Fn(&mut Document, DateTime) -> EditResult<T> + Sync,
    ) -> Result<T> {
        self.modify(operation, id, &|stored, now| {
            edit(stored.get_or_insert_with(|| doc! { "_id": id }), now)
        })
        .await
    }

    /// Edits a document. Returns the default value if it is missing.
    pub(super) async fn update<T: Default>(
        &self,
        operation: &'static str,
        id: &Document,
        edit: impl Fn(&mut Document, DateTime) -> EditResult<T> + Sync,
    ) -> Result<T> {
        self.modify(operation, id, &|stored, now| match stored {
            Some(document) => edit(document, now),
            None => Ok(T::default()),
        })
        .await
    }

    /// Deletes a document if it satisfies `condition`, and returns `true` if it did.
    pub(super) async fn delete_if(
        &self,
        operation: &'static str,
        id: &Document,
        condition: impl Fn(&Document, DateTime) -> bool + Sync,
    ) -> Result<bool> {
        self.modify(operation, id, &|stored, now| {
            Ok(stored
                .take_if(|document| condition(document, now))
                .is_some())
        })
        .await
    }
}

/// Sets `field` to `default` if it is missing or null, and returns its value.
pub(super) fn set_default<'a>(
    document: &'a mut Document,
    field: &str,
    default: impl Into<Bson>,
) -> &'a mut Bson {
    let value = document.entry(field.to_owned()).or_insert(Bson::Null);
    if *value == Bson::Null {
        *value = default.into();
    }
    value
}

/// Sets `field`, or removes it if there is no `value`.
pub(super) fn set_optional(document: &mut Document, field: &str, value: Option<impl Into<Bson>>) {
    match value {
        Some(value) => document.insert(field, value),
        None => document.remove(field),
    };
}

/// Returns the array `field`, creating it if it is missing or null.
pub(super) fn array<'a>(
    document: &'a mut Document,
    field: &'static str,
) -> EditResult<&'a mut Vec<Bson>> {
    let value = set_default(document, field, Bson::Array(Vec::new()));
    value.as_array_mut().ok_or(NotAnArray(field))
}

/// Returns the entries for `route` in the array `field`.
pub(super) fn entries_for<'a>(
    document: &'a mut Document,
    field: &'static str,
    route: &RouteId,
) -> EditResult<impl Iterator<Item = &'a mut Document>> {
    let entries = array(document, field)?
        .iter_mut()
        .filter_map(Bson::as_document_mut);
    Ok(entries.filter(move |entry| is_listed(entry, std::slice::from_ref(route))))
}

/// Removes the entries for `routes` from the array `field`, and returns that array.
pub(super) fn remove_entries<'a>(
    document: &'a mut Document,
    field: &'static str,
    routes: &[RouteId],
) -> EditResult<&'a mut Vec<Bson>> {
    let entries = array(document, field)?;
    entries.retain(|entry| {
        entry
            .as_document()
            .is_none_or(|entry| !is_listed(entry, routes))
    });
    Ok(entries)
}

/// Returns `true` if a stored route or tombstone is for one of `routes`.
pub(super) fn is_listed(entry: &Document, routes: &[RouteId]) -> bool {
    let route = entry.get_str("route").ok().and_then(RouteId::parse);
    route.is_some_and(|route| routes.contains(&route))
}

/// Accepts doubles and both integer types, in case the document was edited by hand.
pub fn get_number(document: &Document, field: &str) -> Option<i64> {
    match *document.get(field)? {
        Bson::Int32(number) => Some(number.into()),
        Bson::Int64(number) => Some(number),
        Bson::Double(number) => Some(number as i64),
        _ => None,
    }
}

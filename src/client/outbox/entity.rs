//! Helpers that change one entity and emit its event in a single transaction.
//!
//! An *entity* is a document in the component's own collection. The event of a change holds the
//! entity before (`origin`) and after (`state`), and the caller's `input`, such as the request that
//! caused the change.

use std::time::Duration;

use bson::{Bson, DateTime, Document, RawDocumentBuf, doc, oid::ObjectId};
use mongodb::options::{ReturnDocument, WriteConcern};
use toa_outbox_core::{
    error::{Error, Result},
    model::{entity_fields::EntityFields, event::Change},
};
use toa_outbox_mongodb::primary;

use super::Outbox;

/// Attempts per change before a version conflict is returned to the caller.
const MAX_ATTEMPTS: u32 = 32;

const INITIAL_VERSION: i64 = 1;

impl Outbox {
    /// Inserts an entity, emits its change event, and returns the stored state.
    ///
    /// Sets `_version` to 1, and `_id` to a new `ObjectId` if it is missing. `input` is stored with
    /// the event; see [`Event::input`](crate::Event::input). All entity helpers use the component's
    /// [`EntityFields`] in place of `_version` and `_deleted`.
    ///
    /// With [`auto_migrate`](crate::Settings::auto_migrate), the first call also creates the entity
    /// collection. Concurrent calls wait for that before their transaction timeout starts.
    ///
    /// # Errors
    ///
    /// See [`transaction`](Self::transaction). A duplicate `_id` is an [`Error::Driver`].
    pub async fn create(&self, mut state: Document, input: impl Into<Bson>) -> Result<Document> {
        let id = state
            .remove("_id")
            .unwrap_or_else(|| ObjectId::new().into());
        let mut entity = doc! { "_id": id };
        entity.extend(state);
        entity.insert(self.version_field(), INITIAL_VERSION);

        let mut change = Change::created(entity.clone());
        change.input = input.into();

        if self.inner.settings.auto_migrate {
            let created = &self.inner.entities_created;
            created
                .get_or_init(|| self.create_entity_collection())
                .await;
        }

        self.save(change).await?;
        Ok(entity)
    }

    /// Creates the entity collection outside a transaction.
    ///
    /// Otherwise every concurrent first insert creates its own copy, and all but one conflict at
    /// commit. On a busy server, that can take longer than the transaction timeout.
    async fn create_entity_collection(&self) {
        let inner = &self.inner;
        let create = inner.database.create_collection(inner.entities.name());
        // The commit that follows waits for a majority.
        let create = create.write_concern(WriteConcern::nodes(1));
        // The collection may exist already. The insert reports any failure that matters.
        let _ = tokio::time::timeout(inner.settings.transaction_timeout, create).await;
    }

    /// Modifies an entity with optimistic locking, emits the change, and returns the new state.
    ///
    /// `update` receives the state and the event's [trailers](crate::Event::trailers), which are
    /// not stored in the entity. Its changes to `_id` and `_version` are ignored. After a version
    /// conflict, the entity is read again and `update` runs again, for up to 32 attempts.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotFound`], [`Error::Conflict`] if every attempt conflicts, or an error
    /// from `update` or [`transaction`](Self::transaction).
    pub async fn transit<F>(
        &self,
        id: impl Into<Bson>,
        input: impl Into<Bson>,
        mut update: F,
    ) -> Result<Document>
    where
        F: FnMut(&mut Document, &mut Document) -> Result<()>,
    {
        let id = id.into();
        let input = input.into();

        for attempt in 0..MAX_ATTEMPTS {
            let entity = self.find(equals("_id", &id)).await?;
            let origin = entity.ok_or_else(|| self.not_found(&id))?;

            let mut state = origin.clone();
            let mut trailers = Document::new();
            update(&mut state, &mut trailers)?;

            state.insert("_id", id.clone());
            let field = self.version_field();
            state.insert(field, get_number(&origin, field).unwrap_or(0) + 1);

            let mut change = Change::changed(origin, state.clone());
            change.input = input.clone();
            change.trailers = trailers.into();
            // `save` replaces the entity and emits the change in one transaction. It returns
            // `false` if the stored version is no longer that of `origin`.
            if self.save(change).await? {
                return Ok(state);
            }

            tokio::time::sleep(retry_delay(attempt)).await;
        }

        Err(self.conflict(&id))
    }

    /// Writes the entity and emits `change`. Returns `false` on a version conflict.
    async fn save(&self, change: Change) -> Result<bool> {
        let origin = change.origin.as_ref();
        let filter = origin.map(|origin| version_filter(origin, self.version_field()));

        let document = self.encode_document("the state", &change.state)?;
        let metadata = doc! { "input": &change.input, "trailers": &change.trailers };
        self.encode_document("the event", &metadata)?;

        let change = rename_ids(change, self.inner.component.fields());

        self.transaction(async move |tx| {
            let entities = tx.entities().clone_with_type::<RawDocumentBuf>();
            if let Some(filter) = &filter {
                let replace = entities.replace_one(filter.clone(), &document);
                if replace.session(tx.session()).await?.matched_count == 0 {
                    return Ok(false);
                }
            } else {
                entities.insert_one(&document).session(tx.session()).await?;
            }

            tx.emit(change.clone()).await?;
            Ok(true)
        })
        .await
    }

    /// Applies MongoDB update operators to one entity matching `filter` and returns the new state.
    ///
    /// Increments `_version` and emits the exact states before and after, without trailers.
    ///
    /// `filter` is a query. Wrap an untrusted value in `$eq`, or it could be read as an operator.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotFound`] if nothing matches, [`Error::Conflict`] if every attempt
    /// conflicts, or an error from [`transaction`](Self::transaction).
    pub async fn assign(
        &self,
        filter: Document,
        mut update: Document,
        input: impl Into<Bson>,
    ) -> Result<Document> {
        let input = input.into();
        let increments = update.entry("$inc").or_insert(Document::new().into());
        let Bson::Document(increments) = increments else {
            let reason = format!("expected a document, found {increments}");
            let component = &self.inner.component;
            return Err(super::encode_error(component, "the update's $inc", reason));
        };
        increments.insert(self.version_field(), 1_i64);

        // Fail before the transaction if either cannot be encoded.
        self.encode_document("the update", &update)?;
        self.encode_document("the event", &doc! { "input": &input })?;

        for attempt in 0..MAX_ATTEMPTS {
            let assign = self.try_assign(filter.clone(), update.clone(), input.clone());
            if let Some(state) = assign.await? {
                return Ok(state);
            }

            // `try_assign` returns `None` both for a version conflict and for a missing entity.
            // Only the conflict is worth a retry.
            if self.find(filter.clone()).await?.is_none() {
                return Err(self.not_found(&filter.into()));
            }
            tokio::time::sleep(retry_delay(attempt)).await;
        }

        Err(self.conflict(&filter.into()))
    }

    /// Updates the entity only at the version just read, so that the event's `origin` is exact.
    /// Returns `None` if the entity is missing or has changed.
    async fn try_assign(
        &self,
        filter: Document,
        update: Document,
        input: Bson,
    ) -> Result<Option<Document>> {
        let fields = self.inner.component.fields().clone();
        self.transaction(async move |tx| {
            let entities = tx.entities();
            let query = entities.find_one(filter.clone()).session(tx.session());
            let Some(origin) = query.await? else {
                return Ok(None);
            };

            // Match the id and version just read. A standalone server has no transaction to isolate
            // the read from concurrent writes. Keep the caller's filter too, which a positional `$`
            // operator in `update` depends on.
            let mut versioned = filter.clone();
            versioned.extend(version_filter(&origin, &fields.version));
            let action = entities
                .find_one_and_update(versioned, update.clone())
                .return_document(ReturnDocument::After)
                .session(tx.session());
            let Some(state) = action.await? else {
                return Ok(None);
            };

            let mut change = Change::changed(origin, state.clone());
            change.input = input.clone();
            // The event may use another name for the `_id` field than the stored entity does.
            tx.emit(rename_ids(change, &fields)).await?;
            Ok(Some(state))
        })
        .await
    }

    /// Soft-deletes an entity by setting `_deleted` to the current date, emits the change, and
    /// returns the new state.
    ///
    /// # Errors
    ///
    /// See [`assign`](Self::assign). An already deleted entity is an [`Error::NotFound`].
    pub async fn terminate(&self, id: impl Into<Bson>, input: impl Into<Bson>) -> Result<Document> {
        let field = &*self.inner.component.fields().deleted;
        let mut filter = equals("_id", &id.into());
        filter.insert(field, doc! { "$in": [null, false] });
        let update = doc! { "$set": { field: DateTime::now() } };
        self.assign(filter, update, input).await
    }

    fn version_field(&self) -> &str {
        &self.inner.component.fields().version
    }

    /// Always reads from the primary, because a secondary may lag behind recent writes.
    async fn find(&self, filter: Document) -> Result<Option<Document>> {
        let query = self.inner.entities.find_one(filter);
        Ok(query.selection_criteria(primary()).await?)
    }

    fn not_found(&self, entity: &Bson) -> Error {
        Error::not_found(entity.to_string(), self.inner.component.id())
    }

    fn conflict(&self, entity: &Bson) -> Error {
        Error::conflict(entity.to_string(), self.inner.component.id(), MAX_ATTEMPTS)
    }

    /// Called before the transaction starts, so that invalid values fail early.
    fn encode_document(
        &self,
        subject: &'static str,
        document: &Document,
    ) -> Result<RawDocumentBuf> {
        RawDocumentBuf::try_from(document)
            .map_err(|error| super::encode_error(&self.inner.component, subject, error))
    }
}

/// Converts a change between stored entities to its event.
fn rename_ids(mut change: Change, fields: &EntityFields) -> Change {
    change.origin = change.origin.map(|origin| fields.rename_id(origin));
    change.state = fields.rename_id(change.state);
    change
}

/// Matches the entity at the version in `state`. A missing version matches as `null`.
fn version_filter(state: &Document, field: &str) -> Document {
    let conditions =
        ["_id", field].map(|name| equals(name, state.get(name).unwrap_or(&Bson::Null)));
    conditions.into_iter().flatten().collect()
}

/// Compares literally. Without `$eq`, a document could be an operator, and a regex would be run.
fn equals(field: &str, value: &Bson) -> Document {
    doc! { field: { "$eq": value } }
}

/// Returns a random delay below a bound that doubles from 2 ms to 128 ms.
fn retry_delay(attempt: u32) -> Duration {
    let max = Duration::from_millis(2 << attempt.min(6));
    max.mul_f64(rand::random::<f64>())
}

/// Accepts doubles and both integer types, in case the document was edited by hand.
fn get_number(document: &Document, field: &str) -> Option<i64> {
    match *document.get(field)? {
        Bson::Int32(number) => Some(number.into()),
        Bson::Int64(number) => Some(number),
        Bson::Double(number) => Some(number as i64),
        _ => None,
    }
}

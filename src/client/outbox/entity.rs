//! Changes of one entity that produce their event by themselves.

use std::time::Duration;

use bson::{Bson, DateTime, Document, RawDocumentBuf, doc, oid::ObjectId};
use mongodb::options::{ReturnDocument, WriteConcern};

use super::Outbox;
use crate::{
    error::{Error, Result},
    model::row::Change,
    store::primary,
};

/// How often a change is attempted on a state that others keep changing.
const MAX_ATTEMPTS: u32 = 32;

/// The version an entity is created with; each change adds one.
const INITIAL_VERSION: i64 = 1;

const VERSION_FIELD: &str = "_version";
const DELETED_FIELD: &str = "_deleted";

impl Outbox {
    /// Inserts an entity and emits its event. `_version` is set to 1, and `_id` to a new ObjectId where
    /// there is none. Returns the state as it was stored.
    ///
    /// The first call also creates the entity collection if it is missing, unless
    /// [`auto_migrate`](crate::Settings::auto_migrate) is off. Concurrent calls wait for that step before their
    /// transaction timeout starts. If it fails, the insert creates the collection instead.
    ///
    /// # Errors
    ///
    /// As [`transaction`](Self::transaction); an entity with the same `_id` is an [`Error::Driver`].
    pub async fn create(&self, mut state: Document, input: impl Into<Bson>) -> Result<Document> {
        let id = state
            .remove("_id")
            .unwrap_or_else(|| ObjectId::new().into());
        let mut entity = doc! { "_id": id };
        entity.extend(state);
        entity.insert(VERSION_FIELD, INITIAL_VERSION);
        let change = Change {
            input: input.into(),
            ..Change::created(entity.clone())
        };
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

    /// Reads the entity with this `_id`, changes its state, and writes it back unless others have changed
    /// it meanwhile, in which case it is read and changed again, a bounded number of times. Returns the new
    /// state.
    ///
    /// `change` is given the state, and the trailers of the event: what it puts there goes to labels and is
    /// never stored in the entity. It may be called several times. `_id` and `_version` are kept whatever
    /// it does to them.
    ///
    /// # Errors
    ///
    /// As [`transaction`](Self::transaction), [`Error::NotFound`], and [`Error::Conflict`] if others were
    /// faster every time.
    pub async fn transit<F>(
        &self,
        id: impl Into<Bson>,
        input: impl Into<Bson>,
        mut update: F,
    ) -> Result<Document>
    where
        F: FnMut(&mut Document, &mut Document) -> Result<()>,
    {
        let (id, input) = (id.into(), input.into());
        for attempt in 0..MAX_ATTEMPTS {
            let entity = self.find(doc! { "_id": id.clone() }).await?;
            let origin = entity.ok_or_else(|| self.not_found(&id))?;
            let (mut state, mut trailers) = (origin.clone(), Document::new());
            update(&mut state, &mut trailers)?;
            state.insert("_id", id.clone());
            state.insert(VERSION_FIELD, version(&origin) + 1);
            let change = Change {
                input: input.clone(),
                trailers: trailers.into(),
                ..Change::changed(origin, state.clone())
            };
            if self.save(change).await? {
                return Ok(state);
            }
            tokio::time::sleep(retry_delay(attempt)).await;
        }
        Err(self.conflict(&id))
    }

    /// Writes the entity and emits. One that was there is replaced only if it is still at the version that the change starts from; whether
    /// it was.
    async fn save(&self, change: Change) -> Result<bool> {
        let filter = change.origin.as_ref().map(version_filter);
        let document = self.encode_document("the state", &change.state)?;
        let metadata = doc! { "input": &change.input, "trailers": &change.trailers };
        self.encode_document("the event", &metadata)?;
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

    /// Applies update operators to the one entity that `filter` finds, and emits the event with the state
    /// before and after, as the write itself saw them. Adds one to `_version`. An assignment has no
    /// trailers. Returns the new state.
    ///
    /// # Errors
    ///
    /// As [`transaction`](Self::transaction), [`Error::NotFound`] if nothing fits the filter, and
    /// [`Error::Conflict`] if others were faster every time.
    pub async fn assign(
        &self,
        filter: Document,
        mut update: Document,
        input: impl Into<Bson>,
    ) -> Result<Document> {
        let input = input.into();
        match update
            .entry("$inc")
            .or_insert_with(|| Document::new().into())
        {
            Bson::Document(increments) => increments.insert(VERSION_FIELD, 1_i64),
            other => {
                let reason = format!("expected a document, found {other}");
                return Err(self.encode_error("the update's $inc", reason));
            }
        };
        self.encode_document("the update", &update)?;
        self.encode_document("the event", &doc! { "input": &input })?;
        for attempt in 0..MAX_ATTEMPTS {
            let result = self
                .try_assign(filter.clone(), update.clone(), input.clone())
                .await?;
            if let Some(state) = result {
                return Ok(state);
            }
            if self.find(filter.clone()).await?.is_none() {
                return Err(self.not_found(&filter.into()));
            }
            tokio::time::sleep(retry_delay(attempt)).await;
        }
        Err(self.conflict(&filter.into()))
    }

    /// Updates the entity at the version it was read at, so that what was read is what the write replaced, and emits. None if there is no such
    /// entity, or it changed in between.
    async fn try_assign(
        &self,
        filter: Document,
        update: Document,
        input: Bson,
    ) -> Result<Option<Document>> {
        self.transaction(async move |tx| {
            let entities = tx.entities();
            let query = entities.find_one(filter.clone()).session(tx.session());
            let Some(origin) = query.await? else {
                return Ok(None);
            };
            // `$` in the update stands for the element that the filter finds, so the filter is needed here as well.
            let mut versioned = filter.clone();
            versioned.extend(version_filter(&origin));
            let action = entities
                .find_one_and_update(versioned, update.clone())
                .return_document(ReturnDocument::After)
                .session(tx.session());
            let Some(state) = action.await? else {
                return Ok(None);
            };
            let change = Change {
                input: input.clone(),
                ..Change::changed(origin, state.clone())
            };
            tx.emit(change).await?;
            Ok(Some(state))
        })
        .await
    }

    /// Sets `_deleted` of the entity with this `_id` to the current date and emits its event. The document
    /// stays. Returns the new state.
    ///
    /// # Errors
    ///
    /// As [`assign`](Self::assign); an entity that is deleted already is [`Error::NotFound`].
    pub async fn terminate(&self, id: impl Into<Bson>, input: impl Into<Bson>) -> Result<Document> {
        let filter = doc! { "_id": id.into(), DELETED_FIELD: { "$in": [null, false] } };
        let update = doc! { "$set": { DELETED_FIELD: DateTime::now() } };
        self.assign(filter, update, input).await
    }

    /// Reads from the primary, whatever the connection string prefers: a secondary may not have yet what was just written.
    async fn find(&self, filter: Document) -> Result<Option<Document>> {
        let query = self.inner.entities.find_one(filter);
        Ok(query.selection_criteria(primary()).await?)
    }

    fn not_found(&self, entity: &Bson) -> Error {
        Error::NotFound {
            entity: entity.to_string(),
            component: self.inner.component.id(),
        }
    }

    fn conflict(&self, entity: &Bson) -> Error {
        Error::Conflict {
            entity: entity.to_string(),
            component: self.inner.component.id(),
            attempts: MAX_ATTEMPTS,
        }
    }

    /// What is about to be written, refused before there is a transaction if BSON cannot hold it.
    fn encode_document(
        &self,
        subject: &'static str,
        document: &Document,
    ) -> Result<RawDocumentBuf> {
        RawDocumentBuf::try_from(document).map_err(|error| self.encode_error(subject, error))
    }
}

/// The filter of an entity as it is in `state`; one that never had a version matches as well.
fn version_filter(state: &Document) -> Document {
    let version = state.get(VERSION_FIELD).cloned().unwrap_or(Bson::Null);
    doc! { "_id": state.get("_id").cloned().unwrap_or(Bson::Null), VERSION_FIELD: version }
}

fn version(state: &Document) -> i64 {
    match state.get(VERSION_FIELD) {
        Some(Bson::Int32(version)) => (*version).into(),
        Some(Bson::Int64(version)) => *version,
        Some(Bson::Double(version)) => *version as i64,
        _ => 0,
    }
}

fn retry_delay(attempt: u32) -> Duration {
    let max = Duration::from_millis(2 << attempt.min(6));
    max.mul_f64(rand::random::<f64>())
}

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
const ATTEMPTS: u32 = 32;

/// The version an entity is created with; each change adds one.
const FIRST_VERSION: i64 = 1;

const VERSION: &str = "_version";
const DELETED: &str = "_deleted";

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
        entity.insert(VERSION, FIRST_VERSION);
        let change = Change {
            input: input.into(),
            ..Change::created(entity.clone())
        };
        if self.inner.settings.auto_migrate {
            let ensured = &self.inner.entities_ensured;
            ensured.get_or_init(|| self.ensure_entities()).await;
        }
        self.save(change).await?;
        Ok(entity)
    }

    /// Creates the entity collection outside a transaction.
    ///
    /// Otherwise every concurrent first insert creates its own copy, and all but one conflict at
    /// commit. On a busy server, that can take longer than the transaction timeout.
    async fn ensure_entities(&self) {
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
        mut change: F,
    ) -> Result<Document>
    where
        F: FnMut(&mut Document, &mut Document) -> Result<()>,
    {
        let (id, input) = (id.into(), input.into());
        for attempt in 0..ATTEMPTS {
            let found = self.find(doc! { "_id": id.clone() }).await?;
            let origin = found.ok_or_else(|| self.missing(&id))?;
            let (mut state, mut trailers) = (origin.clone(), Document::new());
            change(&mut state, &mut trailers)?;
            state.insert("_id", id.clone());
            state.insert(VERSION, version(&origin) + 1);
            let change = Change {
                input: input.clone(),
                trailers: trailers.into(),
                ..Change::changed(origin, state.clone())
            };
            if self.save(change).await? {
                return Ok(state);
            }
            tokio::time::sleep(pause(attempt)).await;
        }
        Err(self.conflict(&id))
    }

    /// Writes the entity and emits. One that was there is replaced only if it is still at the version that the change starts from; whether
    /// it was.
    async fn save(&self, change: Change) -> Result<bool> {
        let before = change.origin.as_ref().map(at_version);
        let document = self.encoded("the state", &change.state)?;
        let attached = doc! { "input": &change.input, "trailers": &change.trailers };
        self.encoded("the event", &attached)?;
        self.transaction(async move |tx| {
            let entities = tx.entities().clone_with_type::<RawDocumentBuf>();
            if let Some(before) = &before {
                let replaced = entities.replace_one(before.clone(), &document);
                if replaced.session(tx.session()).await?.matched_count == 0 {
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
            Bson::Document(increments) => increments.insert(VERSION, 1_i64),
            other => {
                let reason = format!("expected a document, found {other}");
                return Err(self.unencodable("the update's $inc", reason));
            }
        };
        self.encoded("the update", &update)?;
        self.encoded("the event", &doc! { "input": &input })?;
        for attempt in 0..ATTEMPTS {
            let assigned = self
                .swap_in(filter.clone(), update.clone(), input.clone())
                .await?;
            if let Some(state) = assigned {
                return Ok(state);
            }
            if self.find(filter.clone()).await?.is_none() {
                return Err(self.missing(&filter.into()));
            }
            tokio::time::sleep(pause(attempt)).await;
        }
        Err(self.conflict(&filter.into()))
    }

    /// Updates the entity at the version it was read at, so that what was read is what the write replaced, and emits. None if there is no such
    /// entity, or it changed in between.
    async fn swap_in(
        &self,
        filter: Document,
        update: Document,
        input: Bson,
    ) -> Result<Option<Document>> {
        self.transaction(async move |tx| {
            let entities = tx.entities();
            let found = entities.find_one(filter.clone()).session(tx.session());
            let Some(origin) = found.await? else {
                return Ok(None);
            };
            // `$` in the update stands for the element that the filter finds, so the filter is needed here as well.
            let mut same = filter.clone();
            same.extend(at_version(&origin));
            let updated = entities
                .find_one_and_update(same, update.clone())
                .return_document(ReturnDocument::After)
                .session(tx.session());
            let Some(state) = updated.await? else {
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
        let filter = doc! { "_id": id.into(), DELETED: { "$in": [null, false] } };
        let update = doc! { "$set": { DELETED: DateTime::now() } };
        self.assign(filter, update, input).await
    }

    /// Reads from the primary, whatever the connection string prefers: a secondary may not have yet what was just written.
    async fn find(&self, filter: Document) -> Result<Option<Document>> {
        let found = self.inner.entities.find_one(filter);
        Ok(found.selection_criteria(primary()).await?)
    }

    fn missing(&self, entity: &Bson) -> Error {
        Error::NotFound {
            entity: entity.to_string(),
            component: self.inner.component.id(),
        }
    }

    fn conflict(&self, entity: &Bson) -> Error {
        Error::Conflict {
            entity: entity.to_string(),
            component: self.inner.component.id(),
            attempts: ATTEMPTS,
        }
    }

    /// What is about to be written, refused before there is a transaction if BSON cannot hold it.
    fn encoded(&self, what: &'static str, document: &Document) -> Result<RawDocumentBuf> {
        RawDocumentBuf::try_from(document).map_err(|error| self.unencodable(what, error))
    }
}

/// The filter of an entity as it is in `state`; one that never had a version matches as well.
fn at_version(state: &Document) -> Document {
    let version = state.get(VERSION).cloned().unwrap_or(Bson::Null);
    doc! { "_id": state.get("_id").cloned().unwrap_or(Bson::Null), VERSION: version }
}

fn version(state: &Document) -> i64 {
    match state.get(VERSION) {
        Some(Bson::Int32(version)) => (*version).into(),
        Some(Bson::Int64(version)) => *version,
        Some(Bson::Double(version)) => *version as i64,
        _ => 0,
    }
}

fn pause(attempt: u32) -> Duration {
    let most = Duration::from_millis(2 << attempt.min(6));
    most.mul_f64(rand::random::<f64>())
}

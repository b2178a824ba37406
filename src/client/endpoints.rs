//! Saves and deletes endpoints in a MongoDB collection.

use bson::{Document, doc};
use mongodb::{ClientSession, Collection, Database};
use toa_outbox_core::error::{Error, Result};
use toa_outbox_mongodb::error::store_error;

use super::endpoint::{DEFAULT_TABLE, Endpoint, id_taken};

/// The collection of [`Endpoint`]s, which a sidecar's sink with `endpoints` reads. Cheap to clone.
///
/// ```no_run
/// # use toa_outbox::mongodb::{ClientSession, Database};
/// # async fn example(database: Database, session: &mut ClientSession) -> toa_outbox::Result<()> {
/// use toa_outbox::{Endpoint, Endpoints};
///
/// let endpoint = Endpoint::new("ep_1", "acme", "https://acme.example", Endpoint::new_secret());
/// Endpoints::new(&database).save(session, &endpoint).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Endpoints {
    records: Collection<Document>,
}

impl Endpoints {
    /// Uses the collection `webhook_endpoints`. Sends no request.
    pub fn new(database: &Database) -> Self {
        Self::new_in(database, DEFAULT_TABLE)
    }

    /// Uses `collection`, which must be the sink's `endpoints`.
    pub fn new_in(database: &Database, collection: &str) -> Self {
        let records = database.collection(collection);
        Self { records }
    }

    /// Creates or updates `endpoint`, in the transaction of `session` if it has one. That also
    /// enables an endpoint which the relay has disabled. Other fields of its document are kept.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`] if the endpoint is invalid or its id is another tenant's, and
    /// [`Error::Store`] if the database fails.
    pub async fn save(&self, session: &mut ClientSession, endpoint: &Endpoint) -> Result<()> {
        let record = endpoint.to_record()?;

        // The upsert would fail too, but would abort the transaction.
        let foreign = doc! { "_id": &record.id, "tenant": { "$ne": &record.tenant } };
        let found = self.records.find_one(foreign).session(&mut *session).await;
        if found.map_err(|error| self.error(error))?.is_some() {
            return Err(id_taken());
        }

        let own = doc! { "_id": record.id, "tenant": record.tenant };
        let update = doc! { "$set": {
            "url": record.url,
            "secrets": record.secrets,
            "events": record.events,
            "enabled": record.is_enabled,
            "revision": record.revision,
        } };
        let upsert = self.records.update_one(own, update).upsert(true);
        let result = upsert.session(session).await;
        result.map(drop).map_err(|error| self.error(error))
    }

    /// Deletes the endpoint `id`, if it is of `tenant`. Returns `true` if it did.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the database fails.
    pub async fn delete(
        &self,
        session: &mut ClientSession,
        id: &str,
        tenant: &str,
    ) -> Result<bool> {
        let own = doc! { "_id": id, "tenant": tenant };
        let result = self.records.delete_one(own).session(session).await;
        Ok(result.map_err(|error| self.error(error))?.deleted_count > 0)
    }

    fn error(&self, error: mongodb::error::Error) -> Error {
        let collection = self.records.namespace().to_string();
        store_error("writing an endpoint", collection, error)
    }
}

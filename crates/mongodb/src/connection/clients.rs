//! A database whose client can be replaced, because the credentials of a client cannot.

use std::sync::{Arc, Mutex};

use bson::Document;
use mongodb::{
    Collection, Database,
    options::{DatabaseOptions, ReadConcern, WriteConcern},
    results::CreateIndexResult,
};
use toa_outbox_core::{
    error::Result,
    routing::tenant::Tenant,
    store::{documents::REGISTRY_COLLECTION, tenants::Tenancy},
    util::lock::lock,
};
use tokio::sync::OnceCell;

use super::{
    request::{majority_collection, primary},
    server::Hello,
};

/// Cheap to clone. Keep this rather than a [`Database`] in anything that outlives a request.
#[derive(Clone)]
pub struct MongoDatabase {
    name: Arc<str>,
    clients: Arc<Mutex<Clients>>,
    /// Whether the client, and so its connection pool, belongs to the application.
    pub(crate) is_borrowed: bool,
    topology: Arc<OnceCell<Hello>>,
    /// Set once the TTL index of the statistics exists.
    pub(crate) stats_index: Arc<OnceCell<CreateIndexResult>>,
    /// If set, `clients` are those of the home.
    pub(crate) tenancy: Option<Tenancy>,
}

#[derive(Clone)]
struct Clients {
    requests: Database,
    streams: Database,
}

impl MongoDatabase {
    /// Uses the application's client.
    pub fn new(database: &Database) -> Self {
        Self {
            is_borrowed: true,
            ..Self::with_streams(database, database)
        }
    }

    /// Uses clients of our own. `streams` is the same database, for the change streams of outboxes.
    pub(super) fn with_streams(database: &Database, streams: &Database) -> Self {
        Self {
            name: database.name().into(),
            clients: Arc::new(Mutex::new(Clients {
                requests: with_own_options(database),
                streams: with_own_options(streams),
            })),
            is_borrowed: false,
            topology: Arc::default(),
            stats_index: Arc::default(),
            tenancy: None,
        }
    }

    /// Returns the database of `tenant`. It follows the credentials of this one, its home.
    pub(crate) fn for_tenant(&self, tenant: &Tenant) -> Self {
        Self {
            name: tenant.as_str().into(),
            stats_index: Arc::default(),
            tenancy: Some(Tenancy {
                tenant: tenant.clone(),
                home: Arc::new(self.clone()),
            }),
            ..self.clone()
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn database(&self) -> Database {
        self.select(&lock(&self.clients).requests)
    }

    pub(crate) fn streams(&self) -> Database {
        self.select(&lock(&self.clients).streams)
    }

    /// Returns this database on the client of `connected`.
    fn select(&self, connected: &Database) -> Database {
        if self.tenancy.is_some() {
            with_own_options(&connected.client().database(&self.name))
        } else {
            connected.clone()
        }
    }

    /// Returns the server's topology, which is read once.
    pub async fn topology(&self) -> Result<&Hello> {
        let database = self.database();
        self.topology
            .get_or_try_init(|| Hello::fetch(&database))
            .await
    }

    /// Returns `false` until the topology has been read.
    pub(crate) fn is_sharded(&self) -> bool {
        self.topology.get().is_some_and(Hello::is_mongos)
    }

    /// Returns the collection of the registry, which includes the cursors.
    pub(crate) fn registry(&self) -> Collection<Document> {
        majority_collection(&self.database(), REGISTRY_COLLECTION)
    }

    /// Makes later requests use the clients of `other`.
    pub(crate) fn adopt(&self, other: &Self) {
        let clients = lock(&other.clients).clone();
        *lock(&self.clients) = clients;
    }
}

/// Replaces the defaults that `database` inherits from the connection string or the application.
///
/// A secondary may lack recent writes, and a write that no majority has can be rolled back. Most
/// read concerns are refused by some command, so a query that needs more than `local` says so.
fn with_own_options(database: &Database) -> Database {
    let options = DatabaseOptions::builder()
        .selection_criteria(primary())
        .read_concern(ReadConcern::local())
        .write_concern(WriteConcern::majority());
    database
        .client()
        .database_with_options(database.name(), options.build())
}

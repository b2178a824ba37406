//! One outbox collection. The layers above add their requests to [`MongoStore`].

use crate::error::store_error;
use std::{
    collections::HashMap,
    sync::{Arc, Mutex, atomic::AtomicBool},
    time::Duration,
};

use bson::{Document, RawDocument, RawDocumentBuf};
use mongodb::{
    Collection, Cursor, Database, error::Error as DriverError, options::AggregateOptions,
};
use toa_outbox_core::{
    error::{Error, Result},
    store::{Fetched, StoreOptions},
    telemetry::log::LogThrottle,
};
use tokio::sync::OnceCell;

use super::{
    codec,
    connection::{clients::MongoDatabase, request::with_hint},
};

#[cfg(feature = "test-util")]
use super::rows::update::RowUpdate;

/// Covers the default gap and some clock skew of writers.
const MIN_HORIZON: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub struct MongoStore {
    pub(super) db: MongoDatabase,
    pub(super) collection: Arc<str>,
    pub(super) options: StoreOptions,
    /// Detected before the first row update.
    pub(super) is_mongos: Arc<OnceCell<bool>>,
    /// Set for good once the outbox is seen with an unsupported shard key.
    pub(super) has_ambiguous_ids: Arc<AtomicBool>,
    /// The real names of the polls' indexes, where they are not the default ones.
    pub(super) index_names: Arc<Mutex<HashMap<String, String>>>,
    pub(super) log_throttle: Arc<Mutex<LogThrottle>>,
    /// Lets tests delay or duplicate updates.
    #[cfg(feature = "test-util")]
    pub(super) interceptor: Option<Interceptor>,
}

#[cfg(feature = "test-util")]
pub type Interceptor =
    Arc<dyn Fn(RowUpdate) -> futures::future::BoxFuture<'static, RowUpdate> + Send + Sync>;

impl MongoStore {
    pub fn new(database: &Database, collection: &str) -> Self {
        Self::open(MongoDatabase::new(database), collection)
    }

    pub(super) fn open(db: MongoDatabase, collection: &str) -> Self {
        Self {
            db,
            collection: collection.into(),
            options: StoreOptions::default(),
            is_mongos: Arc::default(),
            has_ambiguous_ids: Arc::default(),
            index_names: Arc::default(),
            log_throttle: Arc::default(),
            #[cfg(feature = "test-util")]
            interceptor: None,
        }
    }

    pub(super) fn database(&self) -> Database {
        self.db.database()
    }

    pub(super) fn rows(&self) -> Collection<RawDocumentBuf> {
        self.database().collection(&self.collection)
    }

    /// Returns the outbox for change streams, which may use a separate connection pool.
    pub(super) fn stream_rows(&self) -> Collection<Document> {
        self.db.streams().collection(&self.collection)
    }

    pub fn with_options(mut self, options: StoreOptions) -> Self {
        self.options = options;
        self
    }

    /// Returns how far ahead `pending` may be in a row that counts as backlog.
    pub(super) fn horizon(&self) -> Duration {
        MIN_HORIZON.saturating_add(self.options.gap)
    }

    #[cfg(feature = "test-util")]
    pub fn with_interceptor(mut self, interceptor: Interceptor) -> Self {
        self.interceptor = Some(interceptor);
        self
    }

    pub(super) fn decode(&self, raw: &RawDocument) -> Fetched {
        codec::decode(raw, &self.options)
    }

    pub(super) async fn aggregate(
        &self,
        stages: &[Document],
        index: &str,
        options: AggregateOptions,
    ) -> Result<Cursor<RawDocumentBuf>, DriverError> {
        let collection = &self.rows();
        with_hint(Some(index), |hint| {
            let mut options = options.clone();
            options.hint = hint;
            collection
                .aggregate(stages.to_vec())
                .with_options(options)
                .with_type()
        })
        .await
    }

    /// Returns `<database>.<collection>`.
    pub(super) fn namespace(&self) -> String {
        format!("{}.{}", self.db.name(), self.collection)
    }

    pub(super) fn unsupported(&self, problem: String) -> Error {
        Error::unsupported(self.db.name(), problem)
    }

    pub(super) fn error(&self, operation: &'static str, error: DriverError) -> Error {
        store_error(operation, self.namespace(), error)
    }
}

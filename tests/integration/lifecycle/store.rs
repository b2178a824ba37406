//! The operations of a schedule that depend on the kind of database.

use std::collections::HashSet;

use bson::Document;
use test_support::sql::Engine;

use crate::lifecycle::{
    config::{EVENT_NAMES, Name},
    mongo::MongoStore,
    sql::SqlStore,
    writers::Writers,
};

/// What happens to the collections or the table that hold the metadata.
#[derive(Clone, Copy, Debug)]
pub enum Loss {
    Emptied,
    Dropped,
}

pub enum Store {
    Mongo(MongoStore),
    Sql(Box<SqlStore>),
}

impl Store {
    /// Starts a database and its external writer, which idles until it is given a component.
    pub async fn start(engine: Option<Engine>, seed: u64) -> (Self, Writers) {
        if let Some(engine) = engine {
            // SQL outboxes hold only named events.
            let writers = Writers::new(seed, &EVENT_NAMES);
            let store = SqlStore::start(engine, &writers).await;
            return (Self::Sql(Box::new(store)), writers);
        }
        let names = &["created", "updated", EVENT_NAMES[0], EVENT_NAMES[1]];
        let writers = Writers::new(seed, names);
        (Self::Mongo(MongoStore::start(&writers).await), writers)
    }

    pub fn engine(&self) -> Option<Engine> {
        match self {
            Self::Mongo(_) => None,
            Self::Sql(store) => Some(store.database.engine),
        }
    }

    pub fn has_single_relay(&self) -> bool {
        self.engine() == Some(Engine::Sqlite)
    }

    pub fn url(&self) -> String {
        match self {
            Self::Mongo(store) => store.url(),
            Self::Sql(store) => store.database.url.clone(),
        }
    }

    /// Returns the URL for an instance. [`Self::deny`] requires `is_deniable`.
    pub fn instance_url(&self, name: Name, is_deniable: bool) -> String {
        match self {
            Self::Mongo(store) => store.instance_url(name),
            Self::Sql(store) if is_deniable => store.database.url_via(store.proxy().port()),
            Self::Sql(_) => self.url(),
        }
    }

    /// Fails an instance's queries until [`Self::allow`].
    pub async fn deny(&self, name: Name) {
        match self {
            Self::Mongo(store) => store.deny(name).await,
            Self::Sql(store) => store.proxy().disconnect(),
        }
    }

    pub async fn allow(&self) {
        match self {
            Self::Mongo(store) => store.allow().await,
            Self::Sql(store) => store.proxy().restore(),
        }
    }

    /// Creates a component's outbox if it is missing.
    pub async fn create_outbox(&self, component: Name) {
        match self {
            Self::Mongo(store) => store.create_outbox(component).await,
            Self::Sql(store) => store.create_outbox(component).await,
        }
    }

    /// Deletes all registrations of a sink, without leaving a tombstone.
    pub async fn delete_registrations(&self, sink: Name) {
        match self {
            Self::Mongo(store) => store.delete_registrations(sink).await,
            Self::Sql(store) => store.delete_registrations(sink).await,
        }
    }

    pub async fn row_ids(&self, outbox: &str) -> HashSet<String> {
        match self {
            Self::Mongo(store) => store.row_ids(outbox).await,
            Self::Sql(store) => store.row_ids(outbox).await,
        }
    }

    /// Saves the whole database for [`Self::restore`].
    pub async fn back_up(&mut self) {
        match self {
            Self::Mongo(store) => store.back_up().await,
            Self::Sql(store) => store.back_up().await,
        }
    }

    /// Replaces the contents of the current database with the backup.
    pub async fn restore(&mut self) {
        match self {
            Self::Mongo(store) => store.restore().await,
            Self::Sql(store) => store.restore().await,
        }
    }

    /// Continues with a new, empty database. No transaction may be open.
    pub async fn switch_database(&mut self, name: &str, writers: &Writers) {
        match self {
            Self::Mongo(store) => store.switch_database(name, writers),
            Self::Sql(store) => store.switch_database(name, writers).await,
        }
    }

    /// Copies an outbox and returns the names of the copies, unless it has no finished row. Only
    /// those tell a copy from a new outbox.
    pub async fn try_copy(&self, outbox: &str) -> Option<Vec<&'static str>> {
        match self {
            Self::Mongo(store) => store.try_copy(outbox).await,
            Self::Sql(store) => store.try_copy(outbox).await,
        }
    }

    pub async fn truncate(&self, outbox: &str) {
        match self {
            Self::Mongo(store) => store.truncate(outbox).await,
            Self::Sql(store) => store.truncate(outbox).await,
        }
    }

    pub async fn rename(&self, from: &str, to: &str) {
        match self {
            Self::Mongo(store) => store.rename(from, to).await,
            Self::Sql(store) => store.rename(from, to).await,
        }
    }

    /// Moves the unfinished rows of a renamed outbox back, drops it, and returns their number.
    pub async fn move_unfinished(&self, from: &str, to: &str) -> usize {
        match self {
            Self::Mongo(store) => store.move_unfinished(from, to).await,
            Self::Sql(store) => store.move_unfinished(from, to).await,
        }
    }

    /// Deletes the registry, the leases, the statistics and the audit log.
    pub async fn lose_metadata(&self, loss: Loss) {
        match self {
            Self::Mongo(store) => store.lose_metadata(loss).await,
            Self::Sql(store) => store.lose_metadata(loss).await,
        }
    }

    /// Creates data that no instance may modify.
    pub async fn create_foreign_data(&self) {
        match self {
            Self::Mongo(store) => store.create_foreign_data().await,
            Self::Sql(store) => store.create_foreign_data().await,
        }
    }

    /// Returns a snapshot of the foreign data.
    pub async fn foreign_data(&self) -> Document {
        match self {
            Self::Mongo(store) => store.foreign_data().await,
            Self::Sql(store) => store.foreign_data().await,
        }
    }
}

//! The operations of a schedule that depend on the kind of database.

use std::{collections::HashSet, time::Duration};

use bson::{Bson, DateTime, Document};
use test_support::sql::Engine;

use crate::lifecycle::{
    config::{EVENT_NAMES, Name},
    mongo::MongoStore,
    sql::SqlStore,
    writers::Writers,
};

/// How far [`backdate`] moves a time into the past.
const ABSENCE: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// What happens to the collections or the table that hold the metadata.
#[derive(Clone, Copy, Debug)]
pub enum Loss {
    Emptied,
    Dropped,
}

pub enum Database {
    Mongo(MongoStore),
    Sql(Box<SqlStore>),
}

/// Calls a method that both kinds of store have.
macro_rules! on_either {
    ($database:expr, $store:ident => $call:expr) => {
        match $database {
            Self::Mongo($store) => $call,
            Self::Sql($store) => $call,
        }
    };
}

impl Database {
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

    pub fn has_single_relay(&self) -> bool {
        matches!(self, Self::Sql(store) if store.database.engine == Engine::Sqlite)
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
        on_either!(self, store => store.create_outbox(component).await)
    }

    /// Deletes all registrations of a sink, without leaving a tombstone.
    pub async fn delete_registrations(&self, sink: Name) {
        on_either!(self, store => store.delete_registrations(sink).await)
    }

    /// Applies [`backdate`] to all registrations of a sink.
    pub async fn backdate_registrations(&self, sink: Name) {
        on_either!(self, store => store.backdate_registrations(sink).await)
    }

    pub async fn row_ids(&self, outbox: &str) -> HashSet<String> {
        on_either!(self, store => store.row_ids(outbox).await)
    }

    /// Saves the whole database for [`Self::restore`].
    pub async fn back_up(&mut self) {
        on_either!(self, store => store.back_up().await)
    }

    /// Replaces the contents of the current database with the backup.
    pub async fn restore(&mut self) {
        on_either!(self, store => store.restore().await)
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
        on_either!(self, store => store.try_copy(outbox).await)
    }

    pub async fn truncate(&self, outbox: &str) {
        on_either!(self, store => store.truncate(outbox).await)
    }

    pub async fn rename(&self, from: &str, to: &str) {
        on_either!(self, store => store.rename(from, to).await)
    }

    /// Moves the unfinished rows of a renamed outbox back, drops it, and returns their number.
    pub async fn move_unfinished(&self, from: &str, to: &str) -> usize {
        on_either!(self, store => store.move_unfinished(from, to).await)
    }

    /// Deletes the registry, the leases, the statistics and the audit log.
    pub async fn lose_metadata(&self, loss: Loss) {
        on_either!(self, store => store.lose_metadata(loss).await)
    }

    /// Creates data that no instance may modify.
    pub async fn create_foreign_data(&self) {
        on_either!(self, store => store.create_foreign_data().await)
    }

    /// Returns a snapshot of the foreign data.
    pub async fn foreign_data(&self) -> Document {
        on_either!(self, store => store.foreign_data().await)
    }
}

/// Moves every time in `value` into the past by [`ABSENCE`], and returns how many there are.
pub fn backdate(value: &mut Bson) -> usize {
    match value {
        Bson::DateTime(time) => {
            *time = DateTime::from_system_time(time.to_system_time() - ABSENCE);
            1
        }
        Bson::Array(values) => values.iter_mut().map(backdate).sum(),
        Bson::Document(fields) => fields.iter_mut().map(|(_, value)| backdate(value)).sum(),
        _ => 0,
    }
}

//! Direct access to a scenario's database, for seeding and assertions.
//!
//! On every store, rows are read and written as MongoDB documents.

use bson::{Bson, DateTime, Document, doc};
use mongodb::{Client, Collection, Database};
use test_support::{
    shared_mongo,
    sql::Engine,
    state::{self, FailedDelivery},
};

use super::{json, row::pot_id, sql_store::SqlStore};

pub enum Store {
    Mongo(MongoStore),
    Sql(SqlStore),
}

pub struct MongoStore {
    uri: String,
    pub database: Database,
    pub rows: Collection<Document>,
    pots: Collection<Document>,
}

impl MongoStore {
    pub async fn new(uri: String, namespace: &str) -> Self {
        let database = connect(&uri, namespace).await;
        Self {
            rows: database.collection(&format!("{namespace}_pots_outbox")),
            pots: database.collection(&format!("{namespace}_pots")),
            database,
            uri,
        }
    }

    /// Returns a handle with its own connections.
    pub async fn connect(&self) -> Database {
        connect(&self.uri, self.database.name()).await
    }
}

async fn connect(uri: &str, name: &str) -> Database {
    let client = Client::with_uri_str(uri).await.expect("a client");
    client.database(name)
}

impl Store {
    /// Creates a database on the store that `STORE` selects.
    pub async fn new(namespace: &str) -> Self {
        match Engine::current() {
            None => Self::Mongo(MongoStore::new(shared_mongo().await.uri(), namespace).await),
            Some(engine) => Self::Sql(SqlStore::new(engine, namespace).await),
        }
    }

    pub fn mongo(&self) -> &MongoStore {
        match self {
            Self::Mongo(mongo) => mongo,
            Self::Sql(_) => panic!("this step needs the tag @mongodb"),
        }
    }

    pub fn sql(&self) -> &SqlStore {
        match self {
            Self::Mongo(_) => panic!("this step needs the tag @sql"),
            Self::Sql(sql) => sql,
        }
    }

    pub fn allows_concurrent_relays(&self) -> bool {
        !matches!(self, Self::Sql(sql) if sql.database.engine == Engine::Sqlite)
    }

    /// Returns the server's time in Unix milliseconds.
    pub async fn now(&self) -> i64 {
        match self {
            Self::Mongo(mongo) => {
                let hello = mongo
                    .database
                    .run_command(doc! { "hello": 1 })
                    .await
                    .unwrap();
                hello.get_datetime("localTime").unwrap().timestamp_millis()
            }
            Self::Sql(sql) => sql.now().await,
        }
    }

    pub async fn has_outbox(&self) -> bool {
        match self {
            Self::Mongo(mongo) => {
                let names = mongo.database.list_collection_names().await.unwrap();
                names.iter().any(|name| name == mongo.rows.name())
            }
            Self::Sql(sql) => !sql.indexes().await.is_empty(),
        }
    }

    pub async fn insert_pot(&self, state: Document) {
        match self {
            Self::Mongo(mongo) => drop(mongo.pots.insert_one(state).await.unwrap()),
            Self::Sql(sql) => sql.insert_pot(state).await,
        }
    }

    pub async fn pot(&self, pot: &str) -> Option<Document> {
        match self {
            Self::Mongo(mongo) => mongo.pots.find_one(doc! { "_id": pot }).await.unwrap(),
            Self::Sql(sql) => {
                let found = sql
                    .query("SELECT state FROM pots WHERE id = ?", &[pot])
                    .await;
                found.first().map(|state| json::document(state))
            }
        }
    }

    pub async fn row(&self, id: &Bson) -> Option<Document> {
        match self {
            Self::Mongo(mongo) => mongo.rows.find_one(doc! { "_id": id }).await.unwrap(),
            Self::Sql(sql) => sql
                .rows()
                .await
                .into_iter()
                .find(|row| row.get("_id") == Some(id)),
        }
    }

    /// Returns the row of the latest change to `pot`.
    pub async fn latest_row(&self, pot: &str) -> Option<Document> {
        match self {
            Self::Mongo(mongo) => {
                let query = mongo.rows.find_one(doc! { "event.state._id": pot });
                query.sort(doc! { "_id": -1 }).await.unwrap()
            }
            Self::Sql(sql) => {
                let mut rows = sql.rows().await.into_iter();
                rows.rfind(|row| pot_id(row.get_document("event").unwrap()) == Some(pot))
            }
        }
    }

    pub async fn delete_row(&self, id: &Bson) {
        match self {
            Self::Mongo(mongo) => {
                mongo.rows.delete_one(doc! { "_id": id }).await.unwrap();
            }
            Self::Sql(sql) => {
                sql.query(
                    "DELETE FROM {outbox} WHERE event_id = ?",
                    &[id.as_str().unwrap()],
                )
                .await;
            }
        }
    }

    pub async fn count_rows(&self) -> u64 {
        self.count(doc! {}, "true").await
    }

    pub async fn count_published(&self) -> u64 {
        self.count(doc! { "published": true }, "state >= 2").await
    }

    pub async fn count_unpublished(&self) -> u64 {
        self.count(doc! { "published": { "$ne": true } }, "state < 2")
            .await
    }

    async fn count(&self, filter: Document, condition: &str) -> u64 {
        match self {
            Self::Mongo(mongo) => mongo.rows.count_documents(filter).await.unwrap(),
            Self::Sql(sql) => sql.count(condition).await,
        }
    }

    /// Returns `true` if no row has an outstanding route other than `routes`.
    pub async fn has_only_routes(&self, routes: &[&str]) -> bool {
        match self {
            Self::Mongo(mongo) => state::count_other_routes(&mongo.rows, routes).await == 0,
            Self::Sql(sql) => sql.has_only_routes(routes).await,
        }
    }

    /// Returns the deliveries that are retrying or dead.
    pub async fn failed(&self) -> Vec<FailedDelivery> {
        match self {
            Self::Mongo(mongo) => state::failed(&mongo.rows).await,
            Self::Sql(sql) => state::failed_in(&sql.rows().await),
        }
    }

    /// Deletes every row whose retention period has started, and returns the dead letters left.
    pub async fn expire(&self) -> Vec<FailedDelivery> {
        match self {
            Self::Mongo(mongo) => state::expire(&mongo.rows).await,
            Self::Sql(sql) => {
                sql.query(
                    "DELETE FROM {outbox} WHERE state = 3 OR done_at IS NOT NULL",
                    &[],
                )
                .await;
            }
        }
        let mut dead = self.failed().await;
        dead.retain(|delivery| delivery.is_dead);
        dead
    }

    /// Postpones the retries to `until`, in Unix milliseconds.
    pub async fn postpone_retries(&self, until: i64) {
        match self {
            Self::Mongo(mongo) => {
                state::postpone_retries(&mongo.rows, DateTime::from_millis(until)).await
            }
            Self::Sql(sql) => sql.reschedule_retries(until, None).await,
        }
    }

    /// Makes the retries due now and sets their attempt count.
    pub async fn set_attempts(&self, attempts: i32) {
        match self {
            Self::Mongo(mongo) => state::set_attempts(&mongo.rows, attempts).await,
            Self::Sql(sql) => {
                sql.reschedule_retries(sql.now().await, Some(attempts))
                    .await
            }
        }
    }

    /// Creates the missing membership groups, so that the first instance owns its lanes at once.
    pub async fn create_groups(&self, sinks: Vec<&str>) {
        match self {
            Self::Mongo(mongo) => state::create_groups(&mongo.database, sinks).await,
            Self::Sql(sql) => sql.create_groups(sinks).await,
        }
    }

    /// Returns the circuit that paused `sink`, if it is paused.
    pub async fn pause_circuit(&self, sink: &str) -> Option<String> {
        match self {
            Self::Mongo(mongo) => Some(state::pause_state(&mongo.database, sink).await?.circuit),
            Self::Sql(sql) => sql.pause_circuit(sink).await,
        }
    }

    pub async fn resume(&self, sink: &str) {
        match self {
            Self::Mongo(mongo) => state::resume(&mongo.database, sink).await,
            Self::Sql(sql) => sql.resume(sink).await,
        }
    }
}

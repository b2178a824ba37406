//! Reads and writes a scenario's pots and rows, for seeding and assertions.
//!
//! Unlike the fixture's reads, these see what a MongoDB majority does not have yet, because many
//! steps assert without waiting.
//!
//! Scenarios name a route by its sink and event, such as `amqp/created`. SQL stores have only named
//! events, which are stored under a pattern such as `amqp/*`. This module translates between them.

use bson::{Bson, Document, doc};
use futures::TryStreamExt;
use mongodb::Collection;
use test_support::{
    Store, now_millis,
    sql::Engine,
    state::{self, DELIVERIES, FailedDelivery, Outstanding},
};

use super::{json, row::pot_id, sql_instance::SqlInstance, world::TestWorld};

impl TestWorld {
    /// Runs a SQL statement, and returns the first column of the result.
    pub async fn query(&self, statement: &str, values: &[&str]) -> Vec<String> {
        let database = self.fixture.sql();
        let query = sqlx::query_scalar(database.engine.sql(statement));
        let query = values.iter().fold(query, |query, value| query.bind(*value));
        query.fetch_all(&database.pool).await.expect(statement)
    }

    /// Returns the server's time in Unix milliseconds.
    pub async fn server_time(&self) -> i64 {
        let database = match &self.fixture.store {
            Store::Mongo(database) => {
                let hello = database.run_command(doc! { "hello": 1 }).await.unwrap();
                return hello.get_datetime("localTime").unwrap().timestamp_millis();
            }
            Store::Sql(database) => database,
        };
        let query = match database.engine {
            Engine::Postgres => "SELECT (extract(epoch FROM now()) * 1000)::bigint",
            Engine::MySql | Engine::MariaDb => {
                "SELECT CAST(unix_timestamp(now(3)) * 1000 AS SIGNED)"
            }
            Engine::Sqlite => return now_millis(),
        };
        database.count(query).await
    }

    fn pots_collection(&self) -> Collection<Document> {
        let name = format!("{}_pots", self.namespace);
        self.fixture.mongo().collection(&name)
    }

    pub async fn insert_pot(&self, state: Document) {
        if self.fixture.store.is_mongo() {
            self.pots_collection().insert_one(state).await.unwrap();
            return;
        }
        let text = json::relaxed(state.clone()).to_string();
        let values = [state.get_str("_id").unwrap(), &text];
        self.query("INSERT INTO pots VALUES (?, ?)", &values).await;
    }

    pub async fn stored_pot(&self, pot: &str) -> Option<Document> {
        if self.fixture.store.is_mongo() {
            let pots = self.pots_collection();
            return pots.find_one(doc! { "_id": pot }).await.unwrap();
        }
        let select = "SELECT state FROM pots WHERE id = ?";
        let found = self.query(select, &[pot]).await;
        found.first().map(|state| json::document(state))
    }

    pub async fn has_outbox(&self) -> bool {
        let tables = self.fixture.store.tables().await;
        tables.contains(&self.fixture.outbox)
    }

    /// Creates the SQL tables if no instance has yet, as an earlier writer would have.
    pub async fn create_tables(&self) {
        if !self.fixture.store.is_mongo() && !self.has_outbox().await {
            SqlInstance::writer(self).await.unwrap();
        }
    }

    pub async fn insert_rows(&self, mut rows: Vec<Document>) {
        self.create_tables().await;
        if !self.fixture.store.is_mongo() {
            rows.iter_mut().for_each(use_patterns);
        }
        self.fixture.insert_all(rows).await;
    }

    /// Returns the rows that match a MongoDB filter, or the equivalent SQL condition, oldest first.
    pub async fn find_rows(&self, filter: Document, condition: &str) -> Vec<Document> {
        let (store, outbox) = (&self.fixture.store, &self.fixture.outbox);
        if store.is_mongo() {
            let rows = self.fixture.collection();
            let cursor = rows.find(filter).sort(doc! { "_id": 1 }).await.unwrap();
            return cursor.try_collect().await.unwrap();
        }
        let mut rows = store.find(outbox, filter, condition).await;
        rows.iter_mut().for_each(resolve_patterns);
        rows
    }

    /// Counts the rows that [`find_rows`](Self::find_rows) would return.
    pub async fn count_rows(&self, filter: Document, condition: &str) -> u64 {
        let (store, outbox) = (&self.fixture.store, &self.fixture.outbox);
        if store.is_mongo() {
            let rows = self.fixture.collection();
            return rows.count_documents(filter).await.unwrap();
        }
        store.count(outbox, filter, condition).await
    }

    pub async fn count_unpublished(&self) -> u64 {
        let filter = doc! { "published": { "$ne": true } };
        self.count_rows(filter, "state < 2").await
    }

    /// Returns the row of the latest change to `pot`.
    pub async fn latest_row(&self, pot: &str) -> Option<Document> {
        let filter = doc! { "event.state._id": pot };
        let mut rows = self.find_rows(filter, "1 = 1").await.into_iter();
        rows.rfind(|row| pot_id(row.get_document("event").unwrap()) == Some(pot))
    }

    /// Returns `true` if no row has an outstanding route other than `routes`.
    pub async fn has_only_routes(&self, routes: &[&str]) -> bool {
        // Counting is much cheaper than reading every row.
        let unrouted = doc! { "published": false, DELIVERIES: { "$exists": false } };
        if self.count_rows(unrouted, "state = 0").await > 0 {
            return false;
        }
        let unpublished = doc! { "published": false };
        let rows = self.find_rows(unpublished, "state < 2").await;
        rows.iter().all(|row| match state::outstanding(row) {
            Outstanding::All => false,
            Outstanding::Only(left) => left.iter().all(|route| routes.contains(&route.as_str())),
        })
    }

    /// Returns the deliveries that are retrying or dead.
    pub async fn failed(&self) -> Vec<FailedDelivery> {
        state::failed_in(&self.find_rows(doc! {}, "1 = 1").await)
    }

    /// Deletes every row whose retention period has started, and returns the dead letters left.
    pub async fn expire(&self) -> Vec<FailedDelivery> {
        self.fixture.expire_rows().await;
        if let Store::Sql(database) = &self.fixture.store {
            let outbox = &self.fixture.outbox;
            let delete = format!("DELETE FROM {outbox} WHERE done_at IS NOT NULL");
            database.execute(&delete).await;
        }
        let mut dead = self.failed().await;
        dead.retain(|delivery| delivery.is_dead);
        dead
    }
}

/// Returns the MongoDB filter and the SQL condition that select `row`.
pub fn select(row: &Document) -> (Document, String) {
    let condition = format!("event_id = '{}'", test_support::id(row));
    (doc! { "_id": row.get("_id") }, condition)
}

/// Replaces every label with `*`, and drops the fingerprints of the original routes.
fn use_patterns(row: &mut Document) {
    row.remove("routed");
    let entries = row.get_array_mut(DELIVERIES).into_iter().flatten();
    for entry in entries.filter_map(Bson::as_document_mut) {
        entry.insert("label", "*");
    }
}

/// Replaces the label `*` with the row's event name, and `*:name` with `name`.
fn resolve_patterns(row: &mut Document) {
    let event = row.get_document("event").unwrap();
    let name = event.get_str("name").unwrap().to_owned();
    for field in [DELIVERIES, "dead"] {
        let entries = row.get_array_mut(field).into_iter().flatten();
        for entry in entries.filter_map(Bson::as_document_mut) {
            let label = match entry.get_str("label").unwrap() {
                "*" => &name,
                label => label.strip_prefix("*:").expect("a route of named events"),
            };
            entry.insert("label", label.to_owned());
        }
    }
}

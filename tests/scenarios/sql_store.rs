//! Reads and writes the tables of a SQL store.
//!
//! Scenarios name a route by its sink and event, such as `amqp/created`. Named events are stored
//! under a pattern instead, such as `amqp/*`, so this module translates between the two.

use bson::{Bson, Document, doc};
use serde_json::json;
use sqlx::AssertSqlSafe;
use test_support::{
    sql::{Engine, SqlServer, TestDatabase},
    state::{self, DELIVERIES, Outstanding},
};
use tokio::sync::OnceCell;

use super::{change::now, json};

pub struct SqlStore {
    pub database: TestDatabase,
    pub outbox: String,
    meta_created: OnceCell<()>,
}

impl SqlStore {
    pub async fn new(engine: Engine, namespace: &str) -> Self {
        let database = SqlServer::shared(engine).await.database(namespace).await;
        let create = "CREATE TABLE pots (id varchar(64) PRIMARY KEY, state varchar(1000) NOT NULL)";
        database.execute(create).await;
        Self {
            database,
            outbox: format!("{namespace}_pots_outbox"),
            meta_created: OnceCell::new(),
        }
    }

    /// Expands `{outbox}` to the table name, and translates the placeholders.
    pub fn statement(&self, template: &str) -> AssertSqlSafe<String> {
        self.database
            .engine
            .sql(&template.replace("{outbox}", &self.outbox))
    }

    /// Returns the first column of the result.
    pub async fn query(&self, template: &str, values: &[&str]) -> Vec<String> {
        let mut query = sqlx::query_scalar(self.statement(template));
        for value in values {
            query = query.bind(*value);
        }
        query.fetch_all(&self.database.pool).await.expect(template)
    }

    pub async fn count(&self, condition: &str) -> u64 {
        let query = format!("SELECT count(*) FROM {} WHERE {condition}", self.outbox);
        self.database.count(&query).await as u64
    }

    pub async fn now(&self) -> i64 {
        let query = match self.database.engine {
            Engine::Postgres => "SELECT (extract(epoch FROM now()) * 1000)::bigint",
            Engine::MySql | Engine::MariaDb => {
                "SELECT CAST(unix_timestamp(now(3)) * 1000 AS SIGNED)"
            }
            Engine::Sqlite => return now(),
        };
        self.database.count(query).await
    }

    /// Returns the names of the outbox's indexes. Empty if the table does not exist.
    pub async fn indexes(&self) -> Vec<String> {
        let query = match self.database.engine {
            Engine::Postgres => "SELECT indexname::text FROM pg_indexes WHERE tablename = ?",
            Engine::MySql | Engine::MariaDb => {
                "SELECT index_name FROM information_schema.statistics \
                 WHERE table_schema = database() AND table_name = ?"
            }
            Engine::Sqlite => {
                "SELECT name FROM sqlite_schema WHERE type = 'index' AND tbl_name = ?"
            }
        };
        self.query(query, &[&self.outbox]).await
    }

    pub async fn insert_pot(&self, state: Document) {
        let text = json::relaxed(state.clone()).to_string();
        let values = [state.get_str("_id").unwrap(), &text];
        self.query("INSERT INTO pots VALUES (?, ?)", &values).await;
    }

    pub async fn rows(&self) -> Vec<Document> {
        let mut rows = self.database.rows(&self.outbox).await.unwrap();
        rows.iter_mut().for_each(resolve_patterns);
        rows
    }

    /// Inserts unpublished rows of named events in one transaction. A row that is not due yet
    /// becomes a scheduled event.
    pub async fn insert_rows(&self, rows: &[Document]) {
        let values = vec!["(?, ?, ?, ?::json, ?, ?, ?, ?, ?, ?)"; rows.len()].join(", ");
        let mut insert = sqlx::query(self.statement(&format!(
            "INSERT INTO {{outbox}} \
             (event_id, name, digest, payload, msg_key, lane, created_at, not_before, state, \
             delivery) \
             VALUES {values}"
        )));
        let mut index_inserts = Vec::new();
        for row in rows {
            let mut entries = row.get_array(DELIVERIES).cloned().unwrap_or_default();
            for entry in entries.iter_mut().filter_map(Bson::as_document_mut) {
                entry.insert("label", "*");
                let index = self.statement(
                    "INSERT INTO {outbox}_deliveries (row_id, sink, label, due, replays, attempts) \
                     SELECT id, ?, '*', ?, 0, 0 FROM {outbox} WHERE event_id = ?",
                );
                let index = sqlx::query(index)
                    .bind(entry.get_str("sink").unwrap().to_owned())
                    .bind(entry.get_i64("nextAttemptAt").unwrap())
                    .bind(test_support::id(row));
                index_inserts.push(index);
            }
            let (due, now) = (row.get_i64("pending").unwrap(), now());
            let is_routed = !entries.is_empty();
            let event = row.get_document("event").unwrap();
            let payload = event.get_document("payload").unwrap();
            insert = insert
                .bind(test_support::id(row))
                .bind(event.get_str("name").unwrap())
                .bind(row.get_str("digest").ok())
                .bind(json::relaxed(payload.clone()).to_string())
                .bind(event.get_str("key").unwrap())
                .bind(row.get_i32("lane").unwrap())
                .bind(due.min(now))
                .bind((due > now).then_some(due))
                .bind(i32::from(is_routed))
                .bind(is_routed.then(|| json::relaxed(doc! { DELIVERIES: entries }).to_string()));
        }
        let mut tx = self.database.pool.begin().await.unwrap();
        insert.execute(&mut *tx).await.unwrap();
        for index in index_inserts {
            index.execute(&mut *tx).await.unwrap();
        }
        tx.commit().await.unwrap();
    }

    pub async fn has_only_routes(&self, routes: &[&str]) -> bool {
        // Counting is much cheaper than reading every row.
        if self.count("state = 0").await > 0 {
            return false;
        }
        self.rows()
            .await
            .iter()
            .all(|row| match state::outstanding(row) {
                Outstanding::All => false,
                Outstanding::Only(left) => {
                    left.iter().all(|route| routes.contains(&route.as_str()))
                }
            })
    }

    /// Sets the due time, and optionally the attempt count, of every retrying delivery.
    pub async fn reschedule_retries(&self, due: i64, attempts: Option<i32>) {
        let mut tx = self.database.pool.begin().await.unwrap();
        let lock = self.statement("UPDATE {outbox} SET state = 1 WHERE state = 1");
        sqlx::query(lock).execute(&mut *tx).await.unwrap();
        let select = self.statement("SELECT id, delivery FROM {outbox} WHERE state = 1");
        let rows: Vec<(i64, String)> = sqlx::query_as(select).fetch_all(&mut *tx).await.unwrap();
        for (id, delivery) in rows {
            let mut delivery = json::value(&delivery);
            let entries = delivery[DELIVERIES].as_array_mut().unwrap().iter_mut();
            for entry in entries.filter(|entry| entry["attempts"].as_i64() > Some(0)) {
                entry["nextAttemptAt"] = due.into();
                if let Some(attempts) = attempts {
                    entry["attempts"] = attempts.into();
                }
            }
            let update = self.statement("UPDATE {outbox} SET delivery = ? WHERE id = ?");
            let update = sqlx::query(update).bind(delivery.to_string()).bind(id);
            update.execute(&mut *tx).await.unwrap();
        }
        let index = self.statement(
            "UPDATE {outbox}_deliveries SET due = ?, attempts = coalesce(?, attempts) \
             WHERE attempts > 0 AND due IS NOT NULL",
        );
        let index = sqlx::query(index).bind(due).bind(attempts);
        index.execute(&mut *tx).await.unwrap();
        tx.commit().await.unwrap();
    }

    pub async fn create_groups(&self, sinks: Vec<&str>) {
        let (schema, on_conflict) = match self.database.engine {
            Engine::Postgres => (
                include_str!("../../src/store/sql/schema/migrations/001/postgres.sql"),
                "ON CONFLICT DO NOTHING",
            ),
            Engine::MySql | Engine::MariaDb => (
                include_str!("../../src/store/sql/schema/migrations/001/mysql.sql"),
                "ON DUPLICATE KEY UPDATE kind = kind",
            ),
            // The only relay gets its lanes at once.
            Engine::Sqlite => return,
        };
        // Leave the other tables for the service to create.
        let (meta, _) = schema.split_once("-- section: outbox").unwrap();
        let meta = meta.replace("{schema}", "");
        self.meta_created
            .get_or_init(|| self.database.execute(&meta))
            .await;

        let insert = format!(
            "INSERT INTO outbox_meta (kind, name, body) VALUES ('members', ?, ?) {on_conflict}"
        );
        for sink in sinks {
            let epoch = doc! { "number": 1_i64, "nonce": "x" };
            let group = doc! { "_id": sink, "protocol": 1, "epoch": epoch, "members": [] };
            let body = Bson::from(group).into_canonical_extjson().to_string();
            self.query(&insert, &[sink, &body]).await;
        }
    }

    pub async fn pause_circuit(&self, sink: &str) -> Option<String> {
        let select = "SELECT body FROM outbox_meta WHERE kind = 'registry' AND name = ?";
        let found = self
            .query(select, &[&json!({ "sink": sink }).to_string()])
            .await;
        let body = json::value(found.first()?);
        body["paused"]["circuit"].as_str().map(str::to_owned)
    }

    pub async fn resume(&self, sink: &str) {
        assert!(self.pause_circuit(sink).await.is_some());
        let delete = "DELETE FROM outbox_meta WHERE kind = 'registry' AND name = ?";
        self.query(delete, &[&json!({ "sink": sink }).to_string()])
            .await;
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

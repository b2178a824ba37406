//! Makes the database refuse writes, with a validator on MongoDB and triggers elsewhere.

use bson::{Document, doc};

use crate::{Fixture, OUTBOX, engine, features::health::execute, sql::Engine};

/// The writes to refuse, by what they would store.
#[derive(Debug)]
pub struct Writes {
    /// A collection and a query.
    pub mongo: (&'static str, Document),
    /// A table, its trigger events and a condition.
    pub sql: (&'static str, &'static [&'static str], String),
}

impl Writes {
    /// Selects every update of an existing row.
    pub fn updates() -> Self {
        Self::rows(doc! { "_id": { "$exists": true } }, "1 = 1")
    }

    pub fn rows(query: Document, condition: &str) -> Self {
        Self {
            mongo: (OUTBOX, query),
            sql: (OUTBOX, &["UPDATE"], condition.into()),
        }
    }

    /// Selects the results that contain `text`.
    pub fn results(query: Document, text: &str) -> Self {
        Self::rows(query, &format!("NEW.delivery LIKE '%{text}%'"))
    }

    pub fn metadata(collection: &'static str, kind: &str) -> Self {
        let condition = format!("NEW.kind = '{kind}'");
        Self {
            mongo: (collection, doc! { "_id": { "$exists": true } }),
            sql: ("outbox_meta", &["INSERT", "UPDATE"], condition),
        }
    }

    /// Selects the registry's records whose `_id` starts with `key`.
    pub fn registry(key: &str) -> Self {
        let query = doc! { format!("_id.{key}"): { "$exists": true } };
        let condition = format!("NEW.name LIKE '{{\"{key}\"%'");
        Self {
            mongo: ("outbox_sinks", query),
            sql: ("outbox_meta", &["INSERT", "UPDATE"], condition),
        }
    }

    pub fn sql_only(table: &'static str, events: &'static [&'static str]) -> Self {
        Self {
            mongo: (OUTBOX, Document::new()),
            sql: (table, events, "1 = 1".into()),
        }
    }

    pub async fn refuse(&self, fixture: &Fixture) {
        if fixture.store.is_mongo() {
            let (collection, query) = &self.mongo;
            return validate(fixture, collection, doc! { "$nor": [query] }).await;
        }
        let (table, events, condition) = &self.sql;
        for event in *events {
            let trigger = format!(
                "CREATE TRIGGER refuse_{table}_{event} BEFORE {event} ON {table} FOR EACH ROW"
            );
            let sql = match engine() {
                Engine::Postgres => format!(
                    "CREATE OR REPLACE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql \
                     AS 'BEGIN RAISE ''refused''; END'; \
                     {trigger} WHEN ({condition}) EXECUTE FUNCTION refuse()"
                ),
                Engine::Sqlite => {
                    format!("{trigger} WHEN {condition} BEGIN SELECT RAISE(ABORT, 'refused'); END")
                }
                Engine::MySql | Engine::MariaDb => format!(
                    "{trigger} BEGIN IF {condition} THEN \
                     SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'refused'; END IF; END"
                ),
            };
            execute(fixture, &sql).await;
        }
    }

    pub async fn allow(&self, fixture: &Fixture) {
        if fixture.store.is_mongo() {
            return validate(fixture, self.mongo.0, doc! {}).await;
        }
        let (table, events, _) = &self.sql;
        for event in *events {
            let mut sql = format!("DROP TRIGGER refuse_{table}_{event}");
            if engine() == Engine::Postgres {
                sql += &format!(" ON {table}");
            }
            execute(fixture, &sql).await;
        }
    }
}

/// Replaces the validator of a collection.
pub async fn validate(fixture: &Fixture, collection: &str, validator: Document) {
    // The collection may exist already.
    let _ = fixture.mongo().create_collection(collection).await;
    let command =
        doc! { "collMod": collection, "validator": validator, "validationLevel": "strict" };
    fixture.mongo().run_command(command).await.unwrap();
}

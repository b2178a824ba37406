//! Every write that the database refuses is an issue, which ends once the write succeeds.

use bson::{Bson, DateTime, Document, doc};
use mongodb::Database;
use serde_json::Value;
use test_support::{
    Reply, Sidecar, TIMEOUT, TestConsumer, WebhookServer, eventually, servers,
    sql::{Engine, TestDatabase},
    store_test,
};

use crate::sidecar::any_store::{AnyStore, OUTBOX, Rows, named_row};

const REGISTRY: &str = "outbox_sinks";
const META: &str = "outbox_meta";

/// The kinds of issue whose cause is the database.
const KINDS: [&str; 3] = ["database", "recording_failing", "poll_failing"];

/// The writes to refuse, by what they would store.
struct Writes {
    /// A collection and a query.
    mongo: (&'static str, Document),
    /// A table, its trigger events and a condition.
    sql: (&'static str, &'static [&'static str], String),
}

impl Writes {
    fn rows(query: Document, condition: &str) -> Self {
        Self {
            mongo: (OUTBOX, query),
            sql: (OUTBOX, &["UPDATE"], condition.into()),
        }
    }

    /// Selects the results that contain `text`.
    fn results(query: Document, text: &str) -> Self {
        Self::rows(query, &format!("NEW.delivery LIKE '%{text}%'"))
    }

    fn metadata(collection: &'static str, kind: &str) -> Self {
        Self {
            mongo: (collection, doc! { "_id": { "$exists": true } }),
            sql: (META, &["INSERT", "UPDATE"], format!("NEW.kind = '{kind}'")),
        }
    }

    /// Selects the registry's documents that have this field, and whose `_id` starts with `key`.
    fn registry(key: &str, field: &str) -> Self {
        let condition = format!("NEW.name LIKE '{{\"{key}\"%'");
        Self {
            mongo: (REGISTRY, doc! { field: { "$exists": true } }),
            sql: (META, &["INSERT", "UPDATE"], condition),
        }
    }

    fn sql_only(table: &'static str, events: &'static [&'static str]) -> Self {
        Self {
            mongo: (OUTBOX, Document::new()),
            sql: (table, events, "1 = 1".into()),
        }
    }
}

struct Fixture {
    store: AnyStore,
    hook: WebhookServer,
}

impl Fixture {
    /// Adds `hook`, whose response depends on the row's id, and `log`, which is in commit order.
    async fn new(engine: Option<Engine>, options: &str) -> Self {
        let (mut store, hook) = (AnyStore::new(engine).await, WebhookServer::start().await);
        hook.respond_with(|request| match request.header("toa-row") {
            _ if request.request_line.contains("/log") => Reply::status(204),
            "rejected" => Reply::status(422),
            "failing" => Reply::status(500),
            "gone" => Reply::status(410),
            _ => Reply::status(204),
        });
        for (name, options) in [
            ("hook", options),
            ("log", "order = 'commit'\nbatch_size = 100"),
        ] {
            let url = hook.url(&format!("/{name}"));
            store.config +=
                &format!("[[sink]]\nname = '{name}'\nkind = 'http'\nurl = '{url}'\n{options}\n");
        }
        Self { store, hook }
    }

    async fn refuse(&self, writes: &Writes) {
        let database = match &self.store.rows {
            Rows::Sql(database) => database,
            Rows::Mongo(_) => {
                let (collection, query) = &writes.mongo;
                return self.validate(collection, doc! { "$nor": [query] }).await;
            }
        };
        let (table, events, condition) = &writes.sql;
        for event in *events {
            let trigger = format!(
                "CREATE TRIGGER refuse_{table}_{event} BEFORE {event} ON {table} FOR EACH ROW"
            );
            let sql = match database.engine {
                Engine::Postgres => format!(
                    "CREATE OR REPLACE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql \
                     AS 'BEGIN RAISE ''refused''; END'; \
                     {trigger} WHEN ({condition}) EXECUTE FUNCTION refuse()"
                ),
                // The query makes the connection reload a schema that another one has changed.
                Engine::Sqlite => format!(
                    "SELECT count(*) FROM sqlite_master; \
                     {trigger} WHEN {condition} BEGIN SELECT RAISE(ABORT, 'refused'); END"
                ),
                Engine::MySql | Engine::MariaDb => format!(
                    "{trigger} BEGIN IF {condition} THEN \
                     SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'refused'; END IF; END"
                ),
            };
            database.execute(&sql).await;
        }
    }

    async fn allow(&self, writes: &Writes) {
        let Rows::Sql(database) = &self.store.rows else {
            return self.validate(writes.mongo.0, doc! {}).await;
        };
        let (table, events, _) = &writes.sql;
        for event in *events {
            let mut sql = format!("DROP TRIGGER refuse_{table}_{event}");
            if database.engine == Engine::Postgres {
                sql += &format!(" ON {table}");
            }
            database.execute(&sql).await;
        }
    }

    fn mongo(&self) -> Database {
        let Rows::Mongo(rows) = &self.store.rows else {
            unreachable!()
        };
        rows.client().database(&rows.namespace().db)
    }

    async fn validate(&self, collection: &str, validator: Document) {
        // The collection may exist already.
        let _ = self.mongo().create_collection(collection).await;
        let command =
            doc! { "collMod": collection, "validator": validator, "validationLevel": "strict" };
        self.mongo().run_command(command).await.unwrap();
    }

    /// Inserts a row. `place` is its key and position.
    async fn insert(
        &self,
        id: &str,
        payload: i32,
        place: Option<(&str, i64)>,
        not_before: Option<i64>,
    ) {
        match &self.store.rows {
            Rows::Mongo(rows) => {
                let mut row = named_row(id);
                row.insert("event", doc! { "name": "placed", "payload": payload });
                if let Some((key, seq)) = place {
                    row.extend(doc! { "key": key, "seq": seq });
                }
                if let Some(time) = not_before {
                    row.extend(doc! { "notBefore": DateTime::from_millis(time), "pending": time });
                }
                rows.insert_one(row).await.unwrap();
            }
            Rows::Sql(database) => {
                let place =
                    place.map_or("NULL, NULL".into(), |(key, seq)| format!("'{key}', {seq}"));
                let not_before = not_before.map_or("NULL".into(), |time| time.to_string());
                let sql = format!(
                    "INSERT INTO {OUTBOX} (event_id, name, payload, msg_key, seq, not_before) \
                     VALUES ('{id}', 'placed', '{payload}', {place}, {not_before})"
                );
                database.execute(&sql).await;
            }
        }
    }

    /// Edits the registration of `hook`, regardless of which writes are refused afterwards.
    async fn edit_registration(&self, edit: impl FnOnce(&mut Document)) {
        let id = doc! { "collection": OUTBOX, "sink": "hook" };
        match &self.store.rows {
            Rows::Mongo(_) => {
                let (registry, filter) = (self.mongo().collection(REGISTRY), doc! { "_id": id });
                let mut record: Document =
                    registry.find_one(filter.clone()).await.unwrap().unwrap();
                edit(&mut record);
                registry
                    .replace_one(filter, record)
                    .bypass_document_validation(true)
                    .await
                    .unwrap();
            }
            Rows::Sql(database) => {
                let mut records = database.meta("registry").await.unwrap().into_iter();
                let is_hook = |it: &Document| it.get_document("_id").is_ok_and(|it| *it == id);
                let mut record = records.find(is_hook).unwrap();
                edit(&mut record);
                let body = Bson::from(record).into_canonical_extjson();
                let name = Bson::from(id).into_relaxed_extjson();
                let sql = format!(
                    "UPDATE {META} SET body = '{body}', expires_at = coalesce(expires_at, 0) + 1 WHERE name = '{name}'"
                );
                database.execute(&sql).await;
            }
        }
    }

    /// Returns the issues that `status` attributes to the database.
    async fn issues(&self) -> Vec<Value> {
        let lines = self.store.run("status --json").await.json();
        let issues = lines.iter().filter_map(|line| line["issues"].as_array());
        let issues = issues
            .flatten()
            .filter(|it| KINDS.iter().any(|kind| it["kind"] == *kind));
        issues.cloned().collect()
    }

    async fn wait_issue(&self, kind: &str, cause: &str) {
        eventually(TIMEOUT, &format!("{kind}: {cause}"), async || {
            let issues = self.issues().await;
            let is_expected = |issue: &Value| {
                let text = issue["cause"].to_string();
                issue["kind"] == kind
                    && text.contains(cause)
                    && (text.contains("refused")
                        || text.contains("validation")
                        || text.contains("constraint"))
                    && issue["remedy"].to_string().contains("database")
            };
            issues
                .iter()
                .any(is_expected)
                .then_some(())
                .ok_or(format!("{issues:#?}"))
        })
        .await;
    }

    async fn wait_cleared(&self, sidecar: &Sidecar) {
        eventually(TIMEOUT, "no issue names the database", async || {
            let (issues, (status, page)) = (self.issues().await, sidecar.get("/readyz").await);
            let is_clear = issues.is_empty() && status == 200 && !page.contains("maintenance");
            is_clear.then_some(()).ok_or(format!("{issues:#?} {page}"))
        })
        .await;
    }

    /// Refuses `writes` while `trigger` makes the relay attempt one, and then allows them again.
    async fn assert_reported(
        &self,
        sidecar: &Sidecar,
        writes: Writes,
        trigger: impl Future<Output = ()>,
        (kind, cause): (&str, &str),
    ) {
        eprintln!("refusing {:?}", writes.sql);
        self.refuse(&writes).await;
        trigger.await;
        self.wait_issue(kind, cause).await;
        self.allow(&writes).await;
        self.wait_cleared(sidecar).await;
    }

    async fn assert_results_are_reported(&self, sidecar: &Sidecar) {
        let exists = || doc! { "$exists": true };
        let parked = doc! { "deliveries.nextAttemptAt": i64::MAX };
        let cases = [
            (
                Writes::rows(doc! { "published": true }, "NEW.state = 3"),
                "delivered",
                1,
                None,
            ),
            (
                Writes::results(doc! { "skipped": exists() }, "filtered"),
                "filtered",
                0,
                None,
            ),
            (
                Writes::results(doc! { "dead": exists() }, "dead"),
                "rejected",
                1,
                None,
            ),
            (
                Writes::results(doc! { "deliveries.error": exists() }, "error"),
                "failing",
                1,
                Some(("key", 1)),
            ),
            (
                Writes::results(parked, &i64::MAX.to_string()),
                "parked",
                1,
                Some(("key", 2)),
            ),
        ];
        for (writes, id, payload, place) in cases {
            let insert = self.insert(id, payload, place, None);
            self.assert_reported(sidecar, writes, insert, ("recording_failing", OUTBOX))
                .await;
        }
        self.store
            .run("discard failing --sink hook")
            .await
            .assert_code(0);

        let query = doc! { "notBefore": exists(), "deliveries": exists() };
        let routing = Writes::rows(query, "NEW.not_before IS NOT NULL");
        let insert = self.insert("scheduled", 1, None, Some(1));
        self.assert_reported(sidecar, routing, insert, ("poll_failing", OUTBOX))
            .await;
    }

    async fn assert_maintenance_is_reported(&self, sidecar: &Sidecar) {
        if let Rows::Sql(database) = &self.store.rows {
            self.assert_sql_maintenance_is_reported(sidecar, database)
                .await;
        }
        let backdate = async {
            match &self.store.rows {
                Rows::Mongo(rows) => {
                    let update = doc! { "$set": { "dead.$[].at": DateTime::from_millis(0) } };
                    rows.update_one(doc! { "_id": "rejected" }, update)
                        .await
                        .unwrap();
                }
                Rows::Sql(database) => {
                    let delivery = r#"replace(delivery, '"$date":"20', '"$date":"19')"#;
                    let sql = format!("UPDATE {OUTBOX} SET delivery = {delivery} WHERE state = 2");
                    database.execute(&sql).await;
                }
            }
        };
        let pruning = Writes::results(doc! { "skipped.reason": "expired" }, "expired");
        self.assert_reported(sidecar, pruning, backdate, ("database", OUTBOX))
            .await;
    }

    /// MongoDB deletes expired rows and maintains its indexes itself.
    async fn assert_sql_maintenance_is_reported(&self, sidecar: &Sidecar, database: &TestDatabase) {
        let sql = format!("UPDATE {OUTBOX} SET done_at = 1 WHERE state = 3");
        let (writes, issue) = (
            Writes::sql_only(OUTBOX, &["DELETE"]),
            ("database", "deleting expired rows"),
        );
        self.assert_reported(sidecar, writes, database.execute(&sql), issue)
            .await;

        let writes = Writes::sql_only("orders_outbox_deliveries", &["INSERT"]);
        let lose = database.execute("DELETE FROM orders_outbox_deliveries");
        self.assert_reported(sidecar, writes, lose, ("database", OUTBOX))
            .await;
    }

    async fn assert_metadata_is_reported(&self, sidecar: &Sidecar, engine: Option<Engine>) {
        let cursor = Writes::registry("cursor", "_id.cursor");
        let write = self.store.write("cursor", 1);
        self.assert_reported(sidecar, cursor, write, ("recording_failing", "cursor"))
            .await;

        let statistics = Writes::metadata("outbox_stats", "stats");
        let write = self.store.write("counted", 1);
        self.assert_reported(sidecar, statistics, write, ("database", "statistics"))
            .await;

        let registration = || {
            let mut writes = Writes::registry("collection", "_id.collection");
            // Lets `edit_registration` pass.
            writes.sql.1 = &["UPDATE"];
            writes.sql.2 += " AND coalesce(NEW.expires_at, 0) = coalesce(OLD.expires_at, 0)";
            writes
        };
        let long_ago = DateTime::from_millis(0);
        // SQLite keeps renewals in a file.
        if engine != Some(Engine::Sqlite) {
            let backdate = self.edit_registration(|record| {
                for route in record.get_array_mut("routes").unwrap() {
                    route.as_document_mut().unwrap().insert("at", long_ago);
                }
            });
            self.assert_reported(sidecar, registration(), backdate, ("database", "regist"))
                .await;
        }
        let remove = self.edit_registration(|record| {
            let removed = doc! { "route": "hook/old", "at": long_ago, "byOperator": true };
            record.insert("removed", vec![removed]);
        });
        self.assert_reported(sidecar, registration(), remove, ("database", ""))
            .await;

        let mut pause = Writes::registry("sink", "_id.sink");
        pause
            .mongo
            .1
            .insert("_id.collection", doc! { "$exists": false });
        let insert = self.insert("gone", 1, None, None);
        self.assert_reported(sidecar, pause, insert, ("database", "paus"))
            .await;
    }
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn each_refused_write_is_an_issue() {
    let engine = Engine::current();
    let options = "order = 'key'\nretry = 'webhook'\nfilter = 'payload != 0'";
    let mut fixture = Fixture::new(engine, options).await;
    fixture.store.settings.push(("INTERVAL", "300ms".into()));
    let mut settings = fixture.store.settings.clone();
    settings.push(("HEARTBEAT", "1s".into()));

    // Until it has registered, a relay has nowhere to report, so it does not start.
    let registration = Writes::registry("collection", "_id.collection");
    fixture.refuse(&registration).await;
    let mut sidecar = fixture.store.start();
    assert_eq!(sidecar.wait().await.code(), Some(1));
    let causes = ["refused", "validation"].map(|cause| sidecar.logs(cause));
    assert!(!causes.concat().is_empty(), "{:?}", sidecar.logs(""));
    fixture.allow(&registration).await;

    let leases = Writes::metadata("outbox_members", "members");
    fixture.refuse(&leases).await;
    let sidecar = Sidecar::start_with_config(settings, &fixture.store.config);
    fixture.wait_issue("database", "lease").await;
    // A report cannot tell of its own refusal, so only the instance does. The lease changes it.
    fixture.allow(&leases).await;
    let reports = Writes::registry("health", "_id.health");
    fixture.refuse(&reports).await;
    eventually(TIMEOUT, "/readyz names the health report", async || {
        let (_, page) = sidecar.get("/readyz").await;
        page.contains("maintenance: warning: recording sink health")
            .then_some(())
            .ok_or(page)
    })
    .await;
    fixture.allow(&reports).await;
    fixture.wait_cleared(&sidecar).await;

    fixture.assert_results_are_reported(&sidecar).await;
    fixture.assert_maintenance_is_reported(&sidecar).await;
    fixture.assert_metadata_is_reported(&sidecar, engine).await;
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn refused_consumers_are_an_issue() {
    let mut fixture = Fixture::new(Engine::current(), "").await;
    let broker = servers().await.rabbit.uri();
    fixture.store.add_broker(&broker);
    let _consumer = TestConsumer::bind(&broker, &fixture.store.exchange).await;
    let sidecar = fixture.store.start();
    fixture.wait_cleared(&sidecar).await;
    let consumers = Writes::registry("consumers", "_id.consumers");
    let write = fixture.store.write("row", 1);
    fixture
        .assert_reported(&sidecar, consumers, write, ("database", "consumers"))
        .await;
}

/// Only MongoDB has watermarks, and only for the sinks that discover their outboxes.
#[tokio::test]
async fn refused_watermark_is_an_issue() {
    let mut fixture = Fixture::new(None, "").await;
    let config = &mut fixture.store.config;
    config.drain(..config.find("[[sink]]").unwrap());
    let sidecar = fixture.store.start();
    fixture.wait_cleared(&sidecar).await;
    assert!(sidecar.stop().await.success());

    // A relay advances the watermark right after its start, and then once a minute.
    let watermark = Writes::registry("watermark", "_id.watermark");
    fixture.refuse(&watermark).await;
    let sidecar = fixture.store.start();
    fixture.wait_issue("database", "watermark").await;
    fixture.allow(&watermark).await;
    fixture.wait_cleared(&sidecar).await;
}

#[store_test(postgres, sqlite)]
#[tokio::test]
async fn results_that_a_trigger_ignores_are_retried() {
    let fixture = Fixture::new(Engine::current(), "").await;
    let (store, Rows::Sql(database)) = (&fixture.store, &fixture.store.rows) else {
        unreachable!()
    };
    let trigger = format!("CREATE TRIGGER refuse_{OUTBOX}_UPDATE BEFORE UPDATE ON {OUTBOX}");
    let sql = match database.engine {
        Engine::Postgres => format!(
            "CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'; \
             {trigger} FOR EACH ROW EXECUTE FUNCTION skip()"
        ),
        _ => format!("SELECT 1 FROM sqlite_master; {trigger} BEGIN SELECT RAISE(IGNORE); END"),
    };
    database.execute(&sql).await;
    store.write("row", 1).await;
    let sidecar = store.start();
    fixture.wait_issue("recording_failing", "ignores").await;
    fixture.allow(&Writes::sql_only(OUTBOX, &["UPDATE"])).await;
    store.wait_listed("--state outstanding", 0).await;
    fixture.wait_cleared(&sidecar).await;
    assert_eq!(fixture.hook.requests().len(), 2, "one for each sink");
}

/// Rejects the result of each row, as opposed to failing the statement.
async fn assert_rejected_results_are_retried(engine: Option<Engine>, rows: usize) {
    let fixture = Fixture::new(engine, "batch_size = 100").await;
    let store = &fixture.store;
    store.write("row", rows).await;
    match &store.rows {
        Rows::Mongo(_) => {
            let fields = named_row("")
                .into_iter()
                .map(|(name, _)| (name, doc! {}.into()));
            let schema =
                doc! { "properties": Document::from_iter(fields), "additionalProperties": false };
            fixture
                .validate(OUTBOX, doc! { "$jsonSchema": schema })
                .await;
        }
        Rows::Sql(database) => {
            let sql = format!("ALTER TABLE {OUTBOX} ADD CONSTRAINT is_new CHECK (state = 0)");
            database.execute(&sql).await;
        }
    }
    let sidecar = store.start();
    fixture.wait_issue("recording_failing", "rejects row").await;
    let status = store.run("status").await;
    assert!(status.stdout.contains(" down "), "{status:?}");
    assert!(!status.stdout.contains(" destination "), "{status:?}");
    assert_eq!(sidecar.get("/readyz").await.0, 503);

    match &store.rows {
        Rows::Mongo(_) => fixture.validate(OUTBOX, doc! {}).await,
        Rows::Sql(database) => {
            database
                .execute(&format!("ALTER TABLE {OUTBOX} DROP CONSTRAINT is_new"))
                .await;
        }
    }
    store.wait_listed("--state outstanding", 0).await;
    fixture.wait_cleared(&sidecar).await;
    let requests = fixture.hook.requests();
    let messages: usize = requests.iter().map(|it| it.messages().len()).sum();
    assert_eq!(messages, 2 * rows, "each sink gets each row once");
    assert!(sidecar.logs("rejects row").len() < 10);
}

#[tokio::test]
async fn results_that_a_validator_rejects_are_retried() {
    assert_rejected_results_are_retried(None, 1200).await;
}

#[store_test(postgres, mysql, mariadb)]
#[tokio::test]
async fn results_that_a_constraint_rejects_are_retried() {
    assert_rejected_results_are_retried(Engine::current(), 20).await;
}

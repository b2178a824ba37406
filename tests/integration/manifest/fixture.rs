//! A database of any store and a webhook, with helpers that act as an operator.

use std::{collections::BTreeSet, process::Stdio};

use bson::{Bson, DateTime, Document, doc};
use futures::TryStreamExt;
use mongodb::{Collection, Database};
use serde_json::Value;
use test_support::{
    CliOutput, Request, Sidecar, TIMEOUT, WebhookServer, eventually, shared_mongo,
    sql::{Engine, SqlServer, TestDatabase},
    unique,
};
use tokio::{process::Command, time::timeout};

pub const OUTBOX: &str = "orders_outbox";

const TWO_DAYS_MS: i64 = 2 * 86_400_000;

pub enum Store {
    Mongo(Database),
    Sql(TestDatabase),
}

pub struct Fixture {
    pub store: Store,
    /// The name of the database.
    pub name: String,
    pub url: String,
    pub hook: WebhookServer,
    /// The configuration file that the binary gets. Starts with one sink, `all`.
    pub config: String,
}

impl Fixture {
    /// Creates a database with the outbox [`OUTBOX`].
    pub async fn new() -> Self {
        let fixture = Self::empty().await;
        fixture.run(&["init", OUTBOX]).await;
        fixture
    }

    pub async fn empty() -> Self {
        let name = unique("shop");
        let (store, url) = match Engine::current() {
            Some(engine) => {
                let database = SqlServer::shared(engine).await.database(&name).await;
                let url = database.url.clone();
                (Store::Sql(database), url)
            }
            None => {
                let mongo = shared_mongo().await;
                let url = mongo.uri().replace("/?", &format!("/{name}?"));
                let database = mongo.client().await.database(&name);
                (
                    Store::Mongo(database),
                    url + "&serverSelectionTimeoutMS=20000",
                )
            }
        };
        let mut fixture = Self {
            store,
            name,
            url,
            hook: WebhookServer::start().await,
            config: String::new(),
        };
        fixture.add_sink("all", "");
        fixture
    }

    pub fn sql(&self) -> &TestDatabase {
        match &self.store {
            Store::Sql(database) => database,
            Store::Mongo(_) => panic!("expected a SQL store"),
        }
    }

    /// Adds a webhook sink whose URL path is its name. `options` are extra lines of TOML.
    pub fn add_sink(&mut self, name: &str, options: &str) {
        let url = self.hook.url(&format!("/{name}"));
        self.config +=
            &format!("[[sink]]\nname = '{name}'\nkind = 'http'\nurl = '{url}'\n{options}\n");
    }

    pub fn declare(&mut self, component: &str) {
        let (namespace, name) = component.split_once('.').unwrap();
        self.config += &format!("[[component]]\nnamespace = '{namespace}'\nname = '{name}'\n");
    }

    pub fn start(&self) -> Sidecar {
        self.start_with(&[])
    }

    /// Starts a sidecar with short timers.
    pub fn start_with(&self, extra: &[(&str, &str)]) -> Sidecar {
        let settings = [
            ("STORE", &*self.url),
            ("INTERVAL", "500"),
            ("HEARTBEAT", "500"),
        ];
        let settings = settings.iter().chain(extra);
        let settings = settings.map(|&(name, value)| (name, value.to_owned()));
        Sidecar::start_with_config(settings.collect(), &self.config)
    }

    pub async fn try_run(&self, args: &[&str]) -> CliOutput {
        let config = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&config, &self.config).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
        command.args(args).args(["--store", &self.url]);
        command.env("TOA_OUTBOX_CONFIG", config.path());
        command.stdin(Stdio::null()).kill_on_drop(true);
        let output = timeout(TIMEOUT, command.output()).await;
        let output = output.unwrap_or_else(|_| panic!("{args:?} did not exit"));
        output.unwrap().into()
    }

    /// Runs a command that must succeed.
    pub async fn run(&self, args: &[&str]) -> CliOutput {
        self.try_run(args).await.assert_code(0)
    }

    /// Inserts `count` events named `placed`, and returns their ids.
    pub async fn insert(&self, outbox: &str, count: usize) -> Vec<String> {
        let ids: Vec<_> = (0..count).map(|_| unique("event")).collect();
        match &self.store {
            Store::Mongo(database) => {
                let rows = ids.iter().map(|id| {
                    let mut row = test_support::row(doc! {});
                    row.extend(doc! { "_id": id, "event": { "name": "placed", "payload": 1 } });
                    row
                });
                collection(database, outbox)
                    .insert_many(rows)
                    .await
                    .unwrap();
            }
            Store::Sql(database) => {
                let values: Vec<_> = ids
                    .iter()
                    .map(|id| format!("('{id}', 'placed', '1')"))
                    .collect();
                let insert = format!("INSERT INTO {outbox} (event_id, name, payload)");
                database
                    .execute(&format!("{insert} VALUES {}", values.join(", ")))
                    .await;
            }
        }
        ids
    }

    /// Makes every row of `outbox` one that finished two days ago.
    pub async fn finish_long_ago(&self, outbox: &str) {
        let at = DateTime::now().timestamp_millis() - TWO_DAYS_MS;
        match &self.store {
            Store::Mongo(database) => {
                let finished = doc! { "published": true, "publishedAt": DateTime::from_millis(at) };
                let rows = collection(database, outbox);
                rows.update_many(doc! {}, doc! { "$set": finished })
                    .await
                    .unwrap();
            }
            Store::Sql(database) => {
                let finished = format!("state = 3, delivery = '{{}}', done_at = {at}");
                database
                    .execute(&format!("UPDATE {outbox} SET {finished}"))
                    .await;
            }
        }
    }

    pub async fn rows(&self, outbox: &str) -> Vec<Document> {
        match &self.store {
            Store::Mongo(database) => find_all(&collection(database, outbox)).await,
            Store::Sql(database) => database.rows(outbox).await.unwrap(),
        }
    }

    /// Returns the names of all collections or tables, sorted.
    pub async fn collections(&self) -> BTreeSet<String> {
        let database = match &self.store {
            Store::Mongo(database) => {
                return BTreeSet::from_iter(database.list_collection_names().await.unwrap());
            }
            Store::Sql(database) => database,
        };
        let query = match database.engine {
            Engine::Postgres => "SELECT tablename::text FROM pg_tables WHERE schemaname = 'public'",
            Engine::Sqlite => "SELECT name FROM sqlite_master WHERE type = 'table'",
            Engine::MySql | Engine::MariaDb => {
                "SELECT CAST(table_name AS char) FROM information_schema.tables \
                 WHERE table_schema = database()"
            }
        };
        let names = sqlx::query_scalar(query).fetch_all(&database.pool).await;
        BTreeSet::from_iter(names.unwrap())
    }

    pub async fn registry(&self) -> Vec<Document> {
        match &self.store {
            Store::Mongo(database) => find_all(&collection(database, "outbox_sinks")).await,
            Store::Sql(database) => database.meta("registry").await.unwrap(),
        }
    }

    /// Returns the registry document whose `_id` has `key: value`. Prefers a sink's selectors to its
    /// records for single outboxes.
    pub async fn record(&self, key: &str, value: &str) -> Option<Document> {
        let id = |it: &Document| it.get_document("_id").unwrap().clone();
        let records = self.registry().await.into_iter();
        let records = records.filter(|it| id(it).get_str(key).ok() == Some(value));
        records.min_by_key(|it| id(it).get_str("collection").is_ok())
    }

    /// Sets `fields` in the [`record`](Self::record), as a newer release would.
    pub async fn edit_record(&self, key: &str, value: &str, fields: Document) {
        let mut record = self.record(key, value).await.expect("a record");
        let id = record.get("_id").cloned().unwrap();
        match &self.store {
            Store::Mongo(database) => {
                let registry = collection(database, "outbox_sinks");
                registry
                    .update_one(doc! { "_id": id }, doc! { "$set": fields })
                    .await
                    .unwrap();
            }
            Store::Sql(database) => {
                record.extend(fields);
                let (body, name) = (
                    Bson::from(record).into_canonical_extjson(),
                    id.into_relaxed_extjson(),
                );
                let update =
                    format!("UPDATE outbox_meta SET body = '{body}' WHERE name = '{name}'");
                let update = match database.engine {
                    Engine::MySql | Engine::MariaDb => update.replace('\\', "\\\\"),
                    Engine::Postgres | Engine::Sqlite => update,
                };
                database.execute(&update).await;
            }
        }
    }

    pub async fn lose_metadata(&self) {
        match &self.store {
            Store::Mongo(database) => collection(database, "outbox_sinks").drop().await.unwrap(),
            Store::Sql(database) => database.execute("DELETE FROM outbox_meta").await,
        }
    }

    pub async fn rename(&self, from: &str, to: &str) {
        match &self.store {
            Store::Mongo(database) => {
                let [from, to] = [from, to].map(|name| format!("{}.{name}", self.name));
                let rename = doc! { "renameCollection": from, "to": to };
                database
                    .client()
                    .database("admin")
                    .run_command(rename)
                    .await
                    .unwrap();
            }
            Store::Sql(database) => {
                database
                    .execute(&format!("ALTER TABLE {from} RENAME TO {to}"))
                    .await
            }
        }
    }

    /// Moves everything to a database with another name. No relay may be running.
    pub async fn restore_elsewhere(&mut self) {
        let target = Self::empty().await;
        let (from, to, names) = (&self.name, &target.name, self.collections().await);
        match (&self.store, &target.store) {
            (Store::Mongo(source), _) => {
                for name in names {
                    let rename = doc! {
                        "renameCollection": format!("{from}.{name}"),
                        "to": format!("{to}.{name}"),
                    };
                    source
                        .client()
                        .database("admin")
                        .run_command(rename)
                        .await
                        .unwrap();
                }
            }
            (Store::Sql(source), _) => match source.engine {
                Engine::Sqlite => {
                    let path = target.url.strip_prefix("sqlite:").unwrap();
                    source.execute(&format!("VACUUM INTO '{path}'")).await;
                }
                Engine::Postgres => {
                    source.pool.close().await;
                    let admin = SqlServer::shared(source.engine)
                        .await
                        .fresh_database()
                        .await;
                    admin.execute(&format!("DROP DATABASE {to}")).await;
                    admin
                        .execute(&format!("ALTER DATABASE {from} RENAME TO {to}"))
                        .await;
                }
                Engine::MySql | Engine::MariaDb => {
                    let moves: Vec<_> = names
                        .iter()
                        .map(|it| format!("{it} TO {to}.{it}"))
                        .collect();
                    source
                        .execute(&format!("RENAME TABLE {}", moves.join(", ")))
                        .await;
                }
            },
        }
        (self.store, self.name, self.url) = (target.store, target.name, target.url);
    }

    /// Waits until `sink` has delivered all of `ids`, and returns the full names of those events.
    pub async fn wait_received(&self, sink: &str, ids: &[String]) -> Vec<String> {
        let mut names = BTreeSet::new();
        for id in ids {
            let description = format!("{sink} receives {id}");
            let name = eventually(TIMEOUT, &description, async || self.received_as(sink, id));
            names.insert(name.await);
        }
        Vec::from_iter(names)
    }

    fn messages(&self, sink: &str) -> Vec<Value> {
        let mut requests = self.hook.requests_with_status(204);
        requests.retain(|request| request.request_line.contains(&format!(" /{sink} ")));
        requests.iter().flat_map(Request::messages).collect()
    }

    /// Returns the ids that `sink` delivered, in order of arrival.
    pub fn received(&self, sink: &str) -> Vec<String> {
        let messages = self.messages(sink).into_iter();
        messages
            .map(|it| it["row"].as_str().unwrap().to_owned())
            .collect()
    }

    /// Returns the full name under which `sink` delivered the event `id`, if it did.
    pub fn received_as(&self, sink: &str, id: &str) -> Option<String> {
        let message = self.messages(sink).into_iter().find(|it| it["row"] == id)?;
        let [component, label] = ["component", "label"].map(|it| message[it].as_str().unwrap());
        Some(format!("{component}.{label}"))
    }
}

pub fn collection(database: &Database, name: &str) -> Collection<Document> {
    database.collection(name)
}

async fn find_all(collection: &Collection<Document>) -> Vec<Document> {
    let cursor = collection.find(doc! {}).await.unwrap();
    cursor.try_collect().await.unwrap()
}

//! `init --from`: the trigger that copies from an application's own outbox table.

mod application;
mod install;
mod mapping;
mod values;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;
use sqlx::{AssertSqlSafe, Executor};
use test_support::{
    Fixture, engine,
    sql::{Engine, Pooler, SqlServer},
};

const INIT: &[&str] = &["init", "--from", "legacy"];

/// Debezium's columns, without the constraints that would spare the trigger any value.
const COLUMNS: &str = "id text, aggregatetype text, aggregateid text, type text, payload text";

/// Creates the table `legacy`, and no outbox. The binary connects through the pooler, if any.
async fn setup(columns: &str) -> (Fixture, Option<Pooler>) {
    let (mut fixture, mut pooler) = (Fixture::empty().await.with_default_table(), None);
    let create = format!("CREATE TABLE legacy ({columns})");
    fixture.execute(&create).await;
    if Pooler::is_selected() {
        let started = Pooler::start(SqlServer::shared(Engine::Postgres).await).await;
        fixture.url = fixture.sql().url_via(started.port());
        pooler = Some(started);
    }
    (fixture, pooler)
}

fn init_with<'a>(options: &[&'a str]) -> Vec<&'a str> {
    [INIT, options].concat()
}

/// Runs printed statements one by one on one connection, as a migration tool does.
async fn migrate(fixture: &Fixture, args: &[&str]) {
    let output = fixture.run(&[args, &["--print", "--json"]].concat()).await;
    let (printed, mut connection) = (output.json(), fixture.sql().pool.acquire().await.unwrap());
    let statements = printed[0]["statements"].as_array().unwrap().iter();
    for sql in [unusual_session()]
        .into_iter()
        .chain(statements.flat_map(Value::as_str))
    {
        let result = connection.execute(AssertSqlSafe(sql)).await;
        result.unwrap_or_else(|error| panic!("{error}: {sql}"));
    }
}

/// Returns a statement that puts the session in a time zone 5:45 ahead of UTC.
fn unusual_session() -> &'static str {
    match engine() {
        Engine::Postgres => "SET timezone = 'Asia/Kathmandu'; SET datestyle = 'German'",
        Engine::MySql | Engine::MariaDb => "SET time_zone = '+05:45'",
        Engine::Sqlite => "SELECT 1",
    }
}

fn insert(id: &str, key: &str) -> String {
    format!(
        "INSERT INTO legacy (id, aggregatetype, aggregateid, type, payload) \
         VALUES ('{id}', 'order', '{key}', 'placed', '{{}}')"
    )
}

/// Returns the definition of a column `id` that the database numbers.
fn serial_id() -> &'static str {
    match engine() {
        Engine::Postgres => "id bigserial PRIMARY KEY",
        Engine::MySql | Engine::MariaDb => "id bigint AUTO_INCREMENT PRIMARY KEY",
        Engine::Sqlite => "id integer PRIMARY KEY",
    }
}

/// Returns the header `id` of each row in the outbox, in insertion order.
async fn copied_ids(fixture: &Fixture) -> Vec<String> {
    let rows = fixture.sql().rows("outbox").await.unwrap();
    let headers = rows.iter().map(|row| row.get_document("headers").unwrap());
    headers.map(|it| it.get_str("id").unwrap().into()).collect()
}

/// Relays the outbox to a file, and returns the messages in insertion order.
async fn deliver(fixture: &mut Fixture) -> Vec<Value> {
    let path = fixture.dir().join("events.jsonl");
    fixture.config =
        format!("[[sink]]\nname = 'file'\nkind = 'file'\npath = {path:?}\norder = 'commit'\n");
    let _sidecar = fixture.start();
    fixture.wait_finished().await;
    let lines = std::fs::read_to_string(path).unwrap();
    let messages = lines.lines().map(|it| serde_json::from_str(it).unwrap());
    messages.collect()
}

/// Returns the content type and the bytes of a binary payload.
fn binary(message: &Value) -> (&str, Vec<u8>) {
    let content_type = message["content_type"].as_str();
    let content_type = content_type.unwrap_or_else(|| panic!("not binary: {message}"));
    let body = STANDARD.decode(message["body"].as_str().unwrap());
    (content_type, body.unwrap())
}

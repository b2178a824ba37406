//! PgBouncer in transaction mode, with one server connection that the application shares.

use serde_json::json;
use sqlx::postgres::{PgConnectOptions, PgPool};
use test_support::{
    Fixture, Reply,
    sql::{Client, Engine, Pooler, SqlServer},
    store_test,
};
use toa_outbox::{Component, Event, RowId, Settings, SqlInbox, SqlOutbox};

/// Returns a fixture whose URL leads to the pooler, and a connection of the application.
async fn setup() -> (Fixture, Pooler, Client) {
    let server = SqlServer::shared(Engine::Postgres).await;
    let pooler = Pooler::start_with(server, &["default_pool_size = 1"]).await;
    let mut fixture = Fixture::empty().await.with_default_table();
    let name = &fixture.sql().name;
    let setup = format!(
        "CREATE SCHEMA app; CREATE TABLE public.notes (body text);
         ALTER DATABASE {name} SET search_path = app, public;
         ALTER DATABASE {name} SET default_transaction_isolation = serializable"
    );
    fixture.execute(&setup).await;
    fixture.url = fixture.sql().url_via(pooler.port()) + "?application_name=shop";
    let client = Client::connect(Engine::Postgres, &fixture.url).await;
    (fixture, pooler, client.unwrap())
}

/// Describes the session's settings, prepared statements and advisory locks.
async fn session(client: &mut Client) -> Vec<String> {
    let query = "SELECT concat_ws(' ',
        (SELECT string_agg(name || '=' || setting, ' ' ORDER BY name) FROM pg_settings
         WHERE name NOT LIKE 'plpgsql.%'),
        (SELECT count(*) FROM pg_prepared_statements),
        (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()))";
    client.execute("BEGIN").await.unwrap();
    let description = client.query(query, &[]).await.unwrap();
    client.execute("COMMIT").await.unwrap();
    description
}

#[store_test(postgres, every_store)]
async fn commands_leave_the_session_unchanged() {
    let (mut fixture, _pooler, mut client) = setup().await;
    fixture.url += "&pgbouncer=true";
    let before = session(&mut client).await;
    for command in ["init --ordered", "check", "status", "list", "init"] {
        // A statement that is bound in a later transaction than it was parsed in would run this.
        let insert = "INSERT INTO notes VALUES ($1)";
        client.prepare(insert).await.unwrap();
        fixture.run(command).await;
        assert_eq!(session(&mut client).await, before, "{command}");
    }
    assert_eq!(fixture.count_sql("public.notes").await, 0);
    assert_eq!(fixture.count_sql("app.outbox").await, 0);
}

#[store_test(postgres, every_store)]
async fn relay_delivers_in_every_order() {
    const ROWS: usize = 130;
    let (mut fixture, _pooler, mut client) = setup().await;
    let before = session(&mut client).await;
    fixture.run("init --ordered").await;
    fixture.add_sink("keyed", "order = 'key'");
    fixture.add_sink("commit", "order = 'commit'");
    fixture
        .hook
        .respond_with(|request| match request.header("toa-label") {
            "rejected" => Reply::status(422),
            _ => Reply::status(204),
        });
    // All statements queue for one connection, so poll no more often than by default.
    let _sidecar = fixture.clone().with("INTERVAL", "5s").start();
    let insert = format!(
        r"INSERT INTO outbox (event_id, name, payload, msg_key)
          SELECT 'it''s \' || n, 'placed', '1', '$1$\' || n % 7 FROM generate_series(1, {ROWS}) n;
          INSERT INTO outbox (event_id, name, payload) VALUES ('\''; --$0$', 'rejected', '1')"
    );
    client.execute(&insert).await.unwrap();
    fixture.wait_listed("--state backlog", 0).await;
    for sink in ["hook", "keyed", "commit"] {
        assert_eq!(fixture.distinct(sink), ROWS, "{sink}");
    }
    assert_eq!(fixture.list_ids("--state dead").await, [r"\'; --$0$"]);
    assert_eq!(session(&mut client).await, before);
}

#[store_test(postgres, every_store)]
async fn library_leaves_the_session_unchanged() {
    let (fixture, _pooler, mut client) = setup().await;
    let before = session(&mut client).await;
    let options: PgConnectOptions = fixture.url.parse().unwrap();
    let pool = PgPool::connect_lazy_with(options.extra_float_digits(None));
    let component = Component::new("tea", "pots");
    let outbox = SqlOutbox::writer(&pool, component, Settings::default()).await;
    let (outbox, inbox) = (outbox.unwrap(), SqlInbox::open(&pool).await.unwrap());
    let mut tx = pool.begin().await.unwrap();
    let event = || Event::named("placed", json!(1));
    for event in [event(), event().id(RowId::Text("own".into()))] {
        outbox.emit(&mut tx, event).await.unwrap();
    }
    tx.commit().await.unwrap();
    inbox.prune(std::time::Duration::ZERO).await.unwrap();
    assert_eq!(fixture.count_sql("app.tea_pots_outbox").await, 2);
    assert_eq!(session(&mut client).await, before);
}

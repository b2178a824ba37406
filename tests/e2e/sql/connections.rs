//! The relay stays within its connection budget, and survives limits, locks and new passwords.

use std::fs;

use rustix::process::Signal;
use sqlx::{AnyConnection, AssertSqlSafe, Connection, Executor};
use test_support::{
    Fixture, Sidecar, SqlUser, TIMEOUT, engine, eventually,
    sql::{Engine, SqlServer},
    store_test,
};

/// The default of `max_connections`.
const BUDGET: i64 = 4;

const PRIVILEGES: &str = "SELECT, INSERT, UPDATE, DELETE";

async fn count_sessions(fixture: &Fixture, user: &str) -> i64 {
    let sessions = match engine() {
        Engine::Postgres => format!("pg_stat_activity WHERE usename = '{user}'"),
        _ => format!("information_schema.processlist WHERE user = '{user}'"),
    };
    fixture.count_sql(&sessions).await
}

/// Starts two relays with three sinks. Returns them and their user once they deliver.
async fn start_two_relays(fixture: &mut Fixture) -> ([Sidecar; 2], String) {
    fixture.add_sink("second", "");
    fixture.add_sink("third", "");
    let user = fixture.switch_user(PRIVILEGES).await;
    let relays = [(); 2].map(|()| fixture.clone().with_default_timers().start());
    for relay in &relays {
        relay.wait_page("/readyz", 200, "").await;
    }
    (relays, user)
}

/// Waits until every relay has logged `text`, and then until none is ready. Meanwhile, their
/// connections must stay within twice the budget.
async fn watch_stall(fixture: &Fixture, relays: &[Sidecar], user: &str, text: &str) {
    for relay in relays {
        // A relay may first wait for two responses in turn, for 30 s each.
        let description = format!("the log contains {text:?}");
        eventually(2 * TIMEOUT, &description, async || {
            let sessions = count_sessions(fixture, user).await;
            assert!(sessions <= 2 * BUDGET * relays.len() as i64, "{sessions}");
            !relay.logs(text).is_empty()
        })
        .await;
        relay.wait_page("/readyz", 503, "").await;
    }
}

/// Locks `table` against reads and writes, until the connection is dropped.
async fn lock_table(fixture: &Fixture, table: &str) -> AnyConnection {
    let mut connection = AnyConnection::connect(&fixture.sql().url).await.unwrap();
    let lock = match engine() {
        Engine::Postgres => format!("BEGIN; LOCK TABLE {table}"),
        _ => format!("LOCK TABLES {table} WRITE"),
    };
    connection.execute(AssertSqlSafe(lock)).await.unwrap();
    connection
}

#[store_test(postgres, mysql, every_store)]
async fn locked_registry_does_not_exhaust_the_server() {
    let mut fixture = Fixture::empty().await.with_default_table().init().await;
    let (relays, user) = start_two_relays(&mut fixture).await;
    let lock = lock_table(&fixture, "outbox_meta").await;
    watch_stall(&fixture, &relays, &user, "refreshing the registry failed").await;
    drop(lock);
    fixture.insert_sql("after").await;
    fixture.wait_finished().await;
}

/// No server timeout ends such a commit, so the test waits for the relay's own.
#[store_test(postgres, nightly)]
async fn absent_synchronous_standby_does_not_exhaust_the_server() {
    let server = SqlServer::start(engine()).await;
    let mut fixture = Fixture::on_sql_server(&server).await.with_default_table();
    fixture.run("init").await;
    let (relays, user) = start_two_relays(&mut fixture).await;
    let require_standby = async |name: &str| {
        let alter = format!("ALTER SYSTEM SET synchronous_standby_names = '{name}'");
        fixture.execute(&alter).await;
        fixture.execute("SELECT pg_reload_conf()").await;
    };
    require_standby("absent").await;
    watch_stall(&fixture, &relays, &user, "synchronous replica").await;
    require_standby("").await;
    fixture.insert_sql("after").await;
    fixture.wait_finished().await;
}

#[store_test(postgres, mariadb, every_store)]
async fn locked_outbox_does_not_stop_another() {
    let fixture = Fixture::empty().await.with_default_table().init().await;
    let cups = fixture.sibling("cups_outbox").init().await;
    cups.insert_sql("first").await;
    let fixture = fixture.with_default_timers().with("MAX_CONNECTIONS", 2);
    let sidecar = fixture.start();
    fixture.wait_received("hook", &["first"]).await;
    let _lock = lock_table(&fixture, "outbox").await;
    sidecar.wait_for_log(".outbox failed, retrying").await;
    cups.insert_sql("second").await;
    fixture.wait_received("hook", &["second"]).await;
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn one_allowed_connection_is_enough() {
    let mut fixture = Fixture::empty().await.with_default_table().init().await;
    fixture.add_sink("second", "order = 'commit'");
    let user = fixture.switch_user(PRIVILEGES).await;
    let limit = match engine() {
        Engine::Postgres => "CONNECTION LIMIT 1",
        _ => "WITH MAX_USER_CONNECTIONS 1",
    };
    let alter = format!("ALTER USER {user} {limit}");
    fixture.execute(&alter).await;
    let sidecar = fixture.clone().with_default_timers().start();
    for id in 0..20 {
        fixture.insert_sql(&id.to_string()).await;
    }
    fixture.wait_finished().await;
    sidecar.wait_page("/readyz", 200, "").await;
    assert_eq!(
        [fixture.distinct("hook"), fixture.distinct("second")],
        [20; 2]
    );
    fixture.assert_fails("status", "raise the limit").await;
}

#[store_test(postgres, mysql, every_store)]
async fn new_credentials_in_store_file_take_effect() {
    let mut fixture = Fixture::empty().await.with_default_table().init().await;
    let first = fixture.switch_user(PRIVILEGES).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, &fixture.url).unwrap();
    let settings = vec![("STORE_FILE", file.path().display().to_string())];
    let sidecar = Sidecar::start_with_config(settings, &fixture.config);
    sidecar.wait_for_log("sink is active").await;

    // A URL that does not work yet leaves the connections alone.
    let second = fixture.switch_user(PRIVILEGES).await;
    fs::write(&file, fixture.url.replace(SqlUser::PASSWORD, "rotated")).unwrap();
    sidecar.signal(Signal::HUP);
    sidecar.wait_for_log("keeping the old one").await;
    fixture.insert_sql("before").await;
    fixture.wait_finished().await;

    let identified = match engine() {
        Engine::Postgres => "PASSWORD",
        _ => "IDENTIFIED BY",
    };
    let alter = format!("ALTER USER {second} {identified} 'rotated'");
    fixture.execute(&alter).await;
    eventually(TIMEOUT, "the first user is disconnected", async || {
        count_sessions(&fixture, &first).await == 0
    })
    .await;
    fixture.insert_sql("after").await;
    fixture.wait_finished().await;

    fs::write(&file, format!("{}_other", fixture.sql().url)).unwrap();
    sidecar.wait_for_log("names another database").await;
    assert_eq!(sidecar.logs("rotated"), [""; 0]);
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn idle_polls_take_the_combined_form() {
    let args: &[&str] = match engine() {
        Engine::Postgres => &["--log_statement=all"],
        _ => &["--general-log", "--log-output=TABLE"],
    };
    let server = SqlServer::start_with(engine(), args).await;
    let mut fixture = Fixture::on_sql_server(&server).await.with_default_table();
    fixture.add_sink("keyed", "order = 'key'");
    fixture.add_sink("commit", "order = 'commit'");
    fixture.run("init --ordered outbox cups_outbox").await;
    let cups = fixture.sibling("cups_outbox");
    cups.insert_sql("first").await;
    let fixture = fixture.with_default_timers().with("INTERVAL", "1s");
    let fixture = fixture.with("LOG_LEVEL", "toa_outbox=debug");
    let sidecar = fixture.start();
    // The gauges are the last to run after the outboxes have become quiet. Whether two polls meet
    // in one request depends on timing, so the SQL store tests that by itself.
    eventually(TIMEOUT, "gauges are combined", async || {
        if engine() == Engine::Postgres {
            return server.output().contains("; SELECT unroutable");
        }
        // The log splits a request into statements, but only a combined one has these literals.
        let logged = "mysql.general_log WHERE argument LIKE 'SELECT unroutable%utf8mb4 x%'";
        fixture.count_sql(logged).await > 0
    })
    .await;
    cups.insert_sql("second").await;
    for sink in ["hook", "keyed", "commit"] {
        fixture.wait_received(sink, &["second"]).await;
    }
    assert_eq!(sidecar.logs("combined poll failed"), [""; 0]);
}

//! PostgreSQL with a million rows, stale statistics and a long-held snapshot.
//!
//! `auto_explain` logs the executed plan of every statement of a real relay.

use std::time::Duration;

use serde_json::{Deserializer, Value};
use sqlx::{AssertSqlSafe, Executor};
use test_support::{
    EVENT, Fixture, Reply, TIMEOUT, event, eventually, insert_into, now_millis,
    sql::{Engine, SqlServer, TestDatabase},
    store_test,
};
use tokio::time::sleep;

const FINISHED: u32 = 800_000;
const SCHEDULED: u32 = 100_000;
const BACKLOG: u32 = 100_000;

/// The delivery state of a row that a relay has finished.
const ROUTED: &str = r#"{"routed":[]}"#;

/// The most rows that one scan may read, well below each of the groups above.
const MAX_SCANNED_ROWS: f64 = 20_000.0;

/// The backlog gauges stop counting here.
const MAX_COUNTED_ROWS: f64 = 100_001.0;

/// The most pages that a typical poll for new rows may read. The backlog fills thousands.
const MAX_POLL_PAGES: f64 = 50.0;

const HEALTHY_SINKS: [&str; 3] = ["unordered", "keyed", "commit"];

const SERVER_OPTIONS: [&str; 8] = [
    "--autovacuum=off",
    "--fsync=off",
    "--shared_buffers=512MB",
    "--shared_preload_libraries=auto_explain",
    "--auto_explain.log_format=json",
    "--auto_explain.log_analyze=on",
    "--auto_explain.log_buffers=on",
    "--auto_explain.log_timing=off",
];

/// A plan node that read the outbox or its deliveries.
#[derive(Debug)]
struct Scan {
    query: String,
    /// `None` for a sequential scan.
    index: Option<String>,
    /// Includes the rows that a filter removed.
    rows: f64,
    pages: f64,
}

fn parse_scans(log: &str) -> Vec<Scan> {
    let mut scans = Vec::new();
    for entry in log.split(" plan:\n").skip(1) {
        let entry = Deserializer::from_str(entry)
            .into_iter::<Value>()
            .next()
            .unwrap()
            .unwrap();
        let mut nodes = vec![&entry["Plan"]];
        while let Some(node) = nodes.pop() {
            nodes.extend(node["Plans"].as_array().into_iter().flatten());
            let index = node["Index Name"].as_str();
            let table = node["Relation Name"]
                .as_str()
                .filter(|_| node["Node Type"] == "Seq Scan");
            let is_ours =
                |name: &str| name.starts_with("outbox") && !name.starts_with("outbox_meta");
            let number = |field| node[field].as_f64().unwrap_or(0.0);
            let loops = number("Actual Loops");
            if index.or(table).is_some_and(is_ours) && loops > 0.0 {
                scans.push(Scan {
                    query: entry["Query Text"].to_string(),
                    index: index.map(String::from),
                    rows: (number("Actual Rows") + number("Rows Removed by Filter")) * loops,
                    pages: number("Shared Hit Blocks") + number("Shared Read Blocks"),
                });
            }
        }
    }
    scans
}

/// Loads the rows after an `ANALYZE` that saw only a few finished ones.
async fn load(fixture: &Fixture) {
    let now = now_millis();
    let insert = async |prefix: &str, rows: u32, columns: &str, values: &str| {
        let statement = format!(
            "SET LOCAL session_replication_role = replica;
             INSERT INTO outbox (event_id, name, payload, lane, created_at, {columns})
             SELECT '{prefix}' || 1000000 + n, 'placed', '1', n % 128, {now} - {rows} + n, {values}
             FROM generate_series(0, {rows} - 1) n"
        );
        fixture.execute(&statement).await;
    };
    let finished = format!("3, '{ROUTED}', {now}");
    insert("analyzed", 100, "state, delivery, done_at", &finished).await;
    fixture.execute("ANALYZE").await;
    insert("finished", FINISHED, "state, delivery, done_at", &finished).await;
    insert(
        "scheduled",
        SCHEDULED,
        "not_before",
        &format!("{now} + 86400000"),
    )
    .await;
    // The replica role skips the slower numbering trigger. Each key has four rows, in one lane.
    insert(
        "waiting",
        BACKLOG,
        "msg_key, seq",
        "n / 512 || '-' || n % 128, n % 512 / 128 + 1",
    )
    .await;
}

/// Returns a fixture whose commands and relays log their plans.
async fn explained(server: &SqlServer) -> Fixture {
    let mut fixture = Fixture::on_sql_server(server)
        .await
        .sibling("outbox")
        .with_default_timers();
    fixture.run("init --ordered").await;

    let role = "CREATE USER relay SUPERUSER PASSWORD 'relay';
                ALTER USER relay SET auto_explain.log_min_duration = 0";
    fixture.execute(role).await;
    fixture.url = fixture.url.replace("postgres@", "relay:relay@");
    fixture
}

/// Inserts rows until cancelled. The server logs every wait for a lock that exceeds 1 ms.
async fn write_forever(database: &TestDatabase) {
    let mut writer = database.pool.acquire().await.unwrap().detach();
    let settings = "SET log_lock_waits = on; SET deadlock_timeout = '1ms'; SET lock_timeout = '5s'";
    writer.execute(settings).await.unwrap();
    loop {
        let insert = "INSERT INTO outbox (name, payload, msg_key)
                      VALUES ('placed', '1', 'live-' || floor(random() * 100))";
        writer
            .execute(insert)
            .await
            .expect("an insert that does not wait");
        // Limits the rate to what a debug build delivers.
        sleep(Duration::from_millis(50)).await;
    }
}

/// Delivers part of the backlog, then restarts the relay and delivers new rows.
async fn run_relay(fixture: &Fixture, server: &SqlServer) -> (Vec<Scan>, Vec<Scan>) {
    // The commit sink waits for all earlier results to be stored, which is slow in a debug build.
    let sidecar = fixture.clone().with("MAX_IN_FLIGHT", "200").start();
    eventually(TIMEOUT * 3, "every sink makes progress", async || {
        let received = HEALTHY_SINKS.map(|sink| fixture.distinct(sink));
        let failed = fixture
            .count_sql("outbox_deliveries WHERE sink = 'failing'")
            .await;
        let is_done = received.iter().all(|rows| *rows >= 300) && failed > 0;
        is_done
            .then_some(())
            .ok_or(format!("received {received:?}, failed {failed}"))
    })
    .await;
    assert!(sidecar.stop().await.success());
    let backlog_log = server.output();

    // Skip the rest of the backlog. The snapshot keeps its old row versions in every index.
    let finish = format!(
        "UPDATE outbox SET state = 3, delivery = '{ROUTED}', done_at = {}
         WHERE state < 3 AND not_before IS NULL; DELETE FROM outbox_deliveries",
        now_millis()
    );
    fixture.execute(&finish).await;
    let sidecar = fixture.start();
    for index in 0..10 {
        let id = format!("new-{index}");
        fixture.insert_sql(&id).await;
        for sink in HEALTHY_SINKS {
            fixture.wait_received(sink, &[&id]).await;
        }
    }
    assert!(sidecar.stop().await.success());
    (
        parse_scans(&backlog_log),
        parse_scans(&server.output()[backlog_log.len()..]),
    )
}

#[store_test(postgres, nightly)]
async fn polls_use_indexes_and_inserts_never_wait() {
    let server = SqlServer::start_with(Engine::Postgres, &SERVER_OPTIONS).await;
    let mut fixture = explained(&server).await;
    fixture.add_sink("unordered", "batch_size = 100");
    fixture.add_sink("keyed", "batch_size = 100\norder = 'key'");
    fixture.add_sink("commit", "batch_size = 100\norder = 'commit'");
    fixture.add_sink("failing", "");

    // Register the sinks first, or the commit sink would start with all the finished rows.
    let sidecar = fixture.start();
    fixture.insert_sql("first").await;
    fixture.wait_finished().await;
    assert!(sidecar.stop().await.success());
    load(&fixture).await;
    fixture.hook.respond_with(|request| {
        Reply::status(if request.request_line.contains("/failing") {
            500
        } else {
            204
        })
    });

    // The insert also holds a table lock, behind which any DDL would queue and block the writer.
    let mut snapshot = fixture.sql().pool.begin().await.unwrap();
    snapshot
        .execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        .await
        .unwrap();
    snapshot
        .execute(AssertSqlSafe(insert_into("outbox", "uncommitted")))
        .await
        .unwrap();

    let (backlog, bloated) = tokio::select! {
        scans = run_relay(&fixture, &server) => scans,
        () = write_forever(fixture.sql()) => unreachable!(),
    };

    // Any two writers take turns to add a page to a file, so that lock does not count.
    for line in server.output().lines() {
        assert!(
            !line.contains("still waiting for") || line.contains("extension of relation"),
            "{line}"
        );
    }

    let scans: Vec<_> = backlog.iter().chain(&bloated).collect();
    for scan in &scans {
        let is_count = scan.query.contains("count(*)");
        let limit = if is_count {
            MAX_COUNTED_ROWS
        } else {
            MAX_SCANNED_ROWS
        };
        assert!(scan.index.is_some() && scan.rows <= limit, "{scan:#?}");
    }
    for suffix in [
        "due",
        "new",
        "by_key",
        "done",
        "unconfirmed",
        "deliveries_due",
        "deliveries_by_key",
    ] {
        let index = format!("outbox_{suffix}");
        assert!(
            scans.iter().any(|scan| scan.index.as_ref() == Some(&index)),
            "{index} was not used"
        );
    }

    // Full sweeps and ordered sinks pass the old row versions, but the poll for new ids must not.
    let mut polls: Vec<_> = bloated
        .iter()
        .filter(|scan| scan.query.contains("WHERE id > "))
        .collect();
    polls.sort_by(|a, b| a.pages.total_cmp(&b.pages));
    let median = polls[polls.len() / 2];
    assert!(
        (1.0..=MAX_POLL_PAGES).contains(&median.pages),
        "{median:#?}"
    );
}

#[store_test(postgres, nightly)]
async fn counts_do_not_pass_the_dead_letters_of_other_sinks() {
    let server = SqlServer::start_with(Engine::Postgres, &SERVER_OPTIONS).await;
    let fixture = explained(&server).await;
    for route in ["many/*", "few/*", "none/*"] {
        fixture.register(route).await;
    }
    for (route, count) in [("many/*", 25_000), ("few/*", 1), ("unregistered/*", 2)] {
        let rows = (0..count).map(|n| event(EVENT, n));
        fixture.insert_dead(rows.collect(), route).await;
    }
    for statistics in ["SELECT 'none yet'", "ANALYZE"] {
        fixture.execute(statistics).await;
        let start = server.output().len();
        let status = fixture.try_run("status").await.text();
        for text in ["1 delivery is dead-lettered", "has 2 dead letters"] {
            assert!(status.contains(text), "{status}");
        }
        let mut scans = parse_scans(&server.output()[start..]);
        // The outbox's own count has a higher limit.
        scans.retain(|scan| scan.query.contains("sink"));
        assert!(!scans.is_empty());
        for scan in scans {
            assert!(scan.rows <= MAX_SCANNED_ROWS, "{statistics}: {scan:#?}");
        }
    }

    // The search for unregistered sinks has no mark, and a snapshot keeps deleted entries.
    let mut snapshot = fixture.sql().pool.begin().await.unwrap();
    let hold = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM outbox";
    snapshot.execute(hold).await.unwrap();
    let delete = "DELETE FROM outbox_deliveries WHERE sink = 'many'";
    fixture.execute(delete).await;
    let start = server.output().len();
    fixture.try_run("status").await;
    let mut scans = parse_scans(&server.output()[start..]);
    scans.retain(|scan| scan.query.contains("ORDER BY sink, dead_at"));
    assert!(!scans.is_empty());
    for scan in scans {
        assert!(scan.pages <= MAX_POLL_PAGES, "{scan:#?}");
    }
}

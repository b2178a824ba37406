//! What `status` reports, and what it works without.

use bson::{DateTime, doc};
use lapin::uri::AMQPUri;
use serde_json::json;
use test_support::{
    Fixture, TIMEOUT, eventually,
    features::seeded::{due, published, scheduled},
    store_test, with,
};

use super::unprepared;

#[store_test(mongodb, sql, core)]
async fn status_reports_backlog_and_owners() {
    let fixture = Fixture::new().await.with_broker().await;
    let mut rows = vec![
        due("a", 100),
        with(due("b", 1), doc! { "lane": 64 }),
        scheduled("soon", 50),
        scheduled("later", 3600),
        published(due("done", 1)),
    ];
    // MongoDB reserves a row for its writer. Only `notBefore` tells a scheduled row from it.
    let reserved = usize::from(fixture.store.is_mongo());
    rows.extend(vec![due("reserved", -50); reserved]);
    fixture.insert_all(rows).await;
    let epoch = doc! { "number": 1_i64, "nonce": "x" };
    let silent_member = |id: &str| {
        doc! {
            "id": id, "heartbeat": 7_i64, "lease": 6000_i64,
            "heartbeatAt": DateTime::from_millis(0), "ackedEpoch": &epoch,
            "routes": [format!("{}/amqp/*", fixture.outbox)],
        }
    };
    let members = ["one", "two"].map(silent_member).to_vec();
    let group = doc! { "_id": "amqp", "protocol": 1, "epoch": &epoch, "members": members };
    fixture.store.insert_groups(vec![group]).await;

    let lines = fixture.run("status --json").await.json();
    let status = &lines[0];
    assert_eq!(status["component"], fixture.component());
    let counts = ["backlog", "due", "deliveredOrSkipped", "scheduled"].map(|field| &status[field]);
    assert_eq!(counts, [2 + reserved, 2, 1, 2]);
    for command in ["list later", "show later"] {
        let output = fixture.run(command).await;
        assert!(output.stdout.contains("scheduled"), "{output:?}");
    }
    let age = status["oldestSeconds"].as_i64().unwrap();
    assert!((100..130).contains(&age), "{status}");
    assert_eq!(
        status["owners"][0],
        json!({ "sink": "amqp", "instance": "one", "alive": false, "lanes": 64, "backlog": 1 })
    );
    assert_eq!(status["owners"][1]["backlog"], 1 + reserved);
    assert_eq!(lines[1]["state"], "up");

    let table = fixture.run("status").await;
    table.line("0 of 2 alive");
    let uri: AMQPUri = fixture.amqp().parse().unwrap();
    let broker = format!("broker amqp://{}", uri.authority.host);
    assert!(table.line(&broker).ends_with("up"));
    assert!(
        table.stdout.is_ascii(),
        "piped output should have no box-drawing characters: {table:?}"
    );
}

#[store_test(mongodb, sqlite, core)]
async fn good_status_fits_one_screen() {
    let fixture = Fixture::empty().await.with_sink("billing", "");
    let fixture = fixture.with_sink("search", "");
    for number in 0..9 {
        let outbox = fixture.named(&format!("shop.pots{number}"));
        outbox.init().await.write(1).await;
    }
    let _sidecar = fixture.start();
    for sink in ["billing", "search"] {
        fixture.wait_distinct(sink, 9).await;
    }
    let status = eventually(TIMEOUT, "all is well", async || {
        let status = fixture.run("status").await.stdout;
        let is_good = status.starts_with("No issues found. All 2 sinks are healthy.\n");
        is_good.then(|| status.clone()).ok_or(status)
    })
    .await;
    assert!(status.lines().count() < 24, "{status}");
    assert!(status.lines().all(|line| line.len() <= 80), "{status}");
    let all = fixture.run("status --all").await.stdout;
    assert_eq!(all.matches(" healthy ").count(), 18, "{all}");
    let check = fixture.run("check").await.stdout;
    assert!(check.ends_with("\nThe check passed.\n"), "{check}");

    // What needs attention is never left out.
    fixture.pause("search").await;
    let status = fixture.run("status").await.stdout;
    assert!(status.starts_with("Sink search is paused."), "{status}");
    let is_paused = |line: &&str| line.starts_with("search ") && line.contains(" paused ");
    assert_eq!(status.lines().filter(is_paused).count(), 9, "{status}");
    let check = fixture.run("check").await.stdout;
    assert!(
        check.ends_with("\nThe check passed, with 1 warning.\n"),
        "{check}"
    );
}

#[store_test(mongodb, sql, core)]
async fn status_works_without_broker_or_index() {
    let fixture = unprepared().await;
    fixture.insert(due("a", 100)).await;
    fixture.run("status").await.line("not checked");
    let fixture = fixture.with("AMQP", "amqp://me:hunter2@127.0.0.1:1");
    let output = fixture.run("status").await;
    let line = output.line("broker amqp://127.0.0.1:1");
    assert!(
        !line.contains(":1/"),
        "the default vhost has no path: {line}"
    );
    assert!(line.contains("unreachable") && !output.stdout.contains("hunter2"));
    let status = &fixture.run("status --json").await.json()[0];
    assert_eq!(status["backlog"], 1);
}

#[store_test(mongodb, sql, core)]
async fn inspection_needs_no_webhook_credentials() {
    let mut fixture = Fixture::new().await;
    fixture.insert(due("a", 100)).await;
    fixture.config +=
        "[[sink]]\nname = 'hook'\nkind = 'http'\nurl = 'http://a'\nsecret_file = '/no/such'";
    for command in ["status", "list"] {
        let output = fixture.run(command).await;
        assert!(!output.stdout.contains("--amqp"), "{output:?}");
    }
    for command in ["run", "check", "config"] {
        let output = fixture.try_run(command).await.assert_code(2);
        assert!(output.stderr.contains("sink[0].secret_file"), "{output:?}");
    }
}

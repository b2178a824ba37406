//! The timeline of each delivery, as `show --json` and the console's API return it.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use serde_json::Value;
use test_support::{
    Fixture, OUTBOX, Proxy, Reply, TIMEOUT, amqp_uri, eventually,
    features::seeded::{due, keyed},
    store_test,
};

const SECRET: &str = "no account for anna";

async fn show(fixture: &Fixture, id: &str, sink: &str) -> Value {
    let row = &fixture.run(&["show", id, "--json"]).await.json()[0];
    let messages = row["messages"].as_array().unwrap().iter();
    let mut deliveries = messages.map(|message| &message["delivery"]);
    deliveries.find(|it| it["sink"] == sink).unwrap().clone()
}

fn kinds(delivery: &Value) -> Vec<&str> {
    let timeline = delivery["timeline"].as_array().unwrap().iter();
    timeline.map(|it| it["kind"].as_str().unwrap()).collect()
}

/// Has the webhook answer its first two requests with `status`.
fn fail_twice(fixture: &Fixture, status: u16) {
    let requests = AtomicUsize::new(0);
    fixture
        .hook
        .respond_with(move |_| match requests.fetch_add(1, Relaxed) {
            0 | 1 => Reply::body(status, SECRET),
            _ => Reply::status(204),
        });
}

/// A 503 counts as an outage of the whole sink, and a 500 as a failure of the message.
#[store_test(mongodb, sql)]
async fn success_keeps_the_failures_before_it() {
    let cases = [
        ("", 500),
        ("", 503),
        ("order = 'key'", 500),
        ("order = 'commit'", 500),
        ("order = 'commit'", 503),
    ];
    let run = async |(order, status)| {
        let mut fixture = Fixture::empty().await;
        fixture.run(&["init", OUTBOX, "--ordered"]).await;
        fixture.add_sink("hook", &format!("capture_response = true\n{order}"));
        fail_twice(&fixture, status);
        let row = keyed(due("first", 0), "k");
        fixture
            .insert(test_support::with(
                row,
                bson::doc! { "key": "k", "seq": 1_i64 },
            ))
            .await;
        let _sidecar = fixture.start();
        fixture.wait_finished().await;

        let delivery = show(&fixture, "first", "hook").await;
        let context = format!("{order} {status}: {delivery}");
        let failures = &delivery["timeline"][1];
        assert_eq!(
            kinds(&delivery),
            ["created", "failed", "delivered"],
            "{context}"
        );
        assert!(
            failures["count"] == 2 && delivery["attempts"] == 3,
            "{context}"
        );
        assert!(
            failures["at"].as_str() < failures["lastAt"].as_str(),
            "{context}"
        );
        assert!(
            failures["error"]
                .as_str()
                .unwrap()
                .contains(&status.to_string())
        );
        assert_eq!(delivery["error"], failures["error"]);
        assert_eq!(delivery["finishedAt"], delivery["timeline"][2]["at"]);
    };
    futures::future::join_all(cases.map(run)).await;
}

#[store_test(mongodb, sql)]
async fn failed_attempt_is_stored_at_once_and_survives_a_crash() {
    let run = async |order: &str| {
        let mut fixture = Fixture::empty().await;
        fixture.run(&["init", OUTBOX, "--ordered"]).await;
        fixture.add_sink("hook", order);
        fixture.hook.respond_with(|_| Reply::status(500));
        let sequence = bson::doc! { "key": "k", "seq": 1_i64 };
        let row = test_support::with(keyed(due("first", 0), "k"), sequence);
        fixture.insert(row).await;

        let sidecar = fixture.start();
        fixture.wait_listed("--state retrying", 1).await;
        sidecar.kill();
        fixture.hook.respond_with(|_| Reply::status(204));
        let _sidecar = fixture.start();
        fixture.wait_finished().await;

        let delivery = show(&fixture, "first", "hook").await;
        assert_eq!(kinds(&delivery), ["created", "failed", "delivered"]);
        assert!(delivery["attempts"].as_u64() > Some(1), "{delivery}");
    };
    let orders = ["", "order = 'key'", "order = 'commit'"];
    futures::future::join_all(orders.map(run)).await;
}

#[store_test(mongodb, sql)]
async fn events_that_waited_for_an_outage_keep_its_error() {
    let (proxy, uri) = Proxy::for_amqp(&amqp_uri().await);
    let fixture = Fixture::new().await.with("AMQP", uri).with_sink("hook", "");
    let _sidecar = fixture.start().ready().await;

    proxy.disconnect();
    fixture.hook.respond_with(|_| Reply::status(503));
    let ids = ["first", "second", "third"];
    for id in ids {
        fixture.insert(due(id, 0)).await;
        eventually(TIMEOUT, "both sinks are down", async || {
            let status = fixture.try_run("status").await.stdout;
            status.contains("not connected") && status.contains("503")
        })
        .await;
    }
    // An outage is known to last only until the probe after a failed one.
    let probes = fixture.hook.requests().len();
    eventually(TIMEOUT, "the webhook fails again", async || {
        fixture.hook.requests().len() > probes + 1
    })
    .await;
    proxy.restore();
    fixture.hook.respond_with(|_| Reply::status(204));
    fixture.wait_finished().await;
    fixture.insert(due("later", 0)).await;
    fixture.wait_finished().await;

    for (sink, error) in [("amqp", "not connected"), ("hook", "503")] {
        for id in &ids[1..] {
            let delivery = show(&fixture, id, sink).await;
            let failure = &delivery["timeline"][1];
            assert!(failure["error"].to_string().contains(error), "{delivery}");
            assert!(failure["at"].is_string(), "{delivery}");
        }
        assert!(!kinds(&show(&fixture, "later", sink).await).contains(&"failed"));
    }
    assert_eq!(show(&fixture, "third", "amqp").await["attempts"], 1);
}

#[store_test(mongodb, sql)]
async fn replays_and_discards_keep_the_story_of_each_sink() {
    let mut fixture = Fixture::new().await.with("CONSOLE_PAYLOADS", 0);
    fixture.add_sink("good", "");
    fixture.add_sink("bad", "capture_response = true");
    fixture
        .hook
        .respond_with(|request| match request.request_line.split(' ').nth(1) {
            Some("/bad") => Reply::body(422, SECRET),
            _ => Reply::status(204),
        });
    let id = &fixture.write(1).await.remove(0);
    let sidecar = fixture.start();
    fixture.wait_published().await;

    fixture.run(&["discard", id]).await;
    let first = show(&fixture, id, "good").await;
    assert_eq!(kinds(&first), ["created", "delivered"]);
    assert_eq!(first["attempts"], 1);
    assert_eq!(first["timeline"][1]["approximate"], false);

    fixture.hook.respond_with(|_| Reply::status(204));
    for (sink, state) in [("bad", "skipped"), ("good", "delivered")] {
        fixture
            .run(&["replay", id, "--sink", sink, "--state", state])
            .await;
        fixture.wait_finished().await;
    }

    let good = show(&fixture, id, "good").await;
    assert_eq!(
        kinds(&good),
        ["created", "delivered", "replayed", "delivered"]
    );
    assert_eq!(good["timeline"][1], first["timeline"][1]);
    let bad = show(&fixture, id, "bad").await;
    assert_eq!(
        kinds(&bad)[1..],
        ["dead-lettered", "skipped", "replayed", "delivered"]
    );
    assert!(
        bad["timeline"][1]["error"]
            .as_str()
            .unwrap()
            .contains(SECRET)
    );
    assert_eq!(bad["attempts"], 2);

    let page = sidecar
        .wait_page(&format!("/api/row?id={id}"), 200, "dead-lettered")
        .await;
    assert!(!page.contains(SECRET), "{page}");
}

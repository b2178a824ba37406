//! A webhook whose URL is a template: one URL's response does not affect the others.

use bson::doc;
use test_support::{EVENT, Fixture, Reply, TIMEOUT, event, eventually, store_test};

/// More than it takes to open a circuit breaker.
const EVENTS: usize = 30;

async fn write(fixture: &Fixture, tenant: &str) {
    let rows = (0..EVENTS).map(|_| event(EVENT, doc! { "tenant": tenant }));
    fixture.insert_all(rows.collect()).await;
}

/// Answers the tenant `hunter2` with `reply`, and waits until another's later events arrive.
async fn assert_confined(order: &str, reply: Reply) -> Fixture {
    let mut fixture = Fixture::new().await.with_default_timers();
    fixture.hook.respond_with(move |request| {
        if request.request_line.contains("hunter2") {
            reply.clone()
        } else {
            Reply::status(204)
        }
    });
    let url = fixture.hook.url("/{payload.tenant}");
    fixture.config +=
        &format!("[[sink]]\nname = 'hook'\nkind = 'http'\nurl = '{url}'\norder = '{order}'\n");
    let sidecar = fixture.start().ready().await;
    write(&fixture, "hunter2").await;
    eventually(TIMEOUT, "the tenant is tried again", async || {
        fixture.hook.requests().len() > 4
    })
    .await;
    write(&fixture, "good").await;
    fixture.wait_listed("--state delivered", EVENTS).await;
    assert_eq!(fixture.hook.requests_with_status(204).len(), EVENTS);

    let status = fixture.try_run("status --json").await.stdout;
    assert!(!status.contains(r#""state":"paused""#), "{status}");
    assert!(!status.contains("hunter2") && sidecar.logs("hunter2").is_empty());
    fixture
}

#[store_test(mongodb, sql)]
async fn gone_url_rejects_only_its_messages() {
    for order in ["none", "commit"] {
        let fixture = assert_confined(order, Reply::status(410)).await;
        fixture.wait_listed("--state dead", EVENTS).await;
    }
}

#[store_test(mongodb, sql)]
async fn requested_delay_applies_only_to_its_url() {
    let replies = [
        Reply::with_header(429, "retry-after", "3600"),
        Reply::body(200, r#"{"disposition": "paused"}"#),
        Reply::status(401),
    ];
    let checks = replies.map(async |reply| {
        let fixture = assert_confined("none", reply).await;
        fixture.wait_listed("--state backlog", EVENTS).await;
    });
    futures::future::join_all(checks).await;
}

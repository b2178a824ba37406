//! A webhook whose URL is a template: one URL's response does not affect the others.

use test_support::{Reply, TIMEOUT, WebhookServer, eventually, sql::Engine};

use crate::sidecar::any_store::{AnyStore, OUTBOX, Rows};

/// More than it takes to open a circuit breaker.
const EVENTS: usize = 30;

async fn write(store: &AnyStore, tenant: &str) {
    let Rows::Sql(database) = &store.rows else {
        panic!("the store is not SQL");
    };
    let values = vec![format!(r#"('placed', '{{"tenant": "{tenant}"}}')"#); EVENTS].join(", ");
    let insert = format!("INSERT INTO {OUTBOX} (name, payload) VALUES {values}");
    database.execute(&insert).await;
}

/// Answers the tenant `hunter2` with `reply`, and waits until another's later events arrive.
async fn assert_confined(order: &str, reply: fn() -> Reply) -> AnyStore {
    let hook = WebhookServer::start().await;
    hook.respond_with(move |request| {
        if request.request_line.contains("hunter2") {
            reply()
        } else {
            Reply::status(204)
        }
    });
    let mut store = AnyStore::new(Some(Engine::Sqlite)).await;
    let url = hook.url("/{payload.tenant}");
    store.config +=
        &format!("[[sink]]\nname = 'hook'\nkind = 'http'\nurl = '{url}'\norder = '{order}'\n");
    let sidecar = store.start();
    write(&store, "hunter2").await;
    eventually(TIMEOUT, "the tenant is tried again", async || {
        hook.requests().len() > 4
    })
    .await;
    write(&store, "good").await;
    store.wait_listed("--state delivered", EVENTS).await;
    assert_eq!(hook.requests_with_status(204).len(), EVENTS);

    let status = store.run("status --json").await.stdout;
    assert!(!status.contains(r#""state":"paused""#), "{status}");
    assert!(!status.contains("hunter2") && sidecar.logs("hunter2").is_empty());
    store
}

#[tokio::test]
async fn gone_url_rejects_only_its_messages() {
    for order in ["none", "commit"] {
        let store = assert_confined(order, || Reply::status(410)).await;
        store.wait_listed("--state dead", EVENTS).await;
    }
}

#[tokio::test]
async fn requested_delay_applies_only_to_its_url() {
    let replies = [
        (|| Reply::with_header(429, "retry-after", "3600")) as fn() -> Reply,
        || Reply::body(200, r#"{"disposition": "paused"}"#),
        || Reply::status(401),
    ];
    let checks = replies.map(async |reply| {
        let store = assert_confined("none", reply).await;
        store.wait_listed("--state outstanding", EVENTS).await;
    });
    futures::future::join_all(checks).await;
}

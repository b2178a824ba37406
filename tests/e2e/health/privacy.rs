//! The probes and metrics need no token, so they contain no event data.

use bson::{Document, doc};
use test_support::{EVENT, Fixture, Reply, Sidecar, event, store_test, with};

const CANARY: &str = "xcanaryx";

fn canary_event() -> Document {
    let row = event(EVENT, doc! { "owner": CANARY });
    with(row, doc! { "key": CANARY, "headers": { "user": CANARY } })
}

async fn assert_no_event_data(sidecar: &Sidecar) {
    for path in ["/livez", "/readyz", "/metrics"] {
        let (_, body) = sidecar.get(path).await;
        assert!(!body.contains(CANARY), "{path}: {body}");
    }
}

#[store_test(mongodb, sql)]
async fn probes_quote_neither_responses_nor_template_errors() {
    let mut fixture = Fixture::new().await;
    fixture.hook.respond_with(|_| Reply::body(503, CANARY));
    fixture.add_sink("plain", "capture_response = true");
    fixture.add_sink("ordered", "capture_response = true\norder = 'commit'");
    let header = "headers = { x-owner = '{payload[payload.owner]}' }";
    fixture.add_sink("template", &format!("order = 'audit'\n{header}"));
    let sidecar = fixture.start().ready().await;
    fixture.insert(canary_event()).await;

    for sink in ["plain", "ordered", "template"] {
        let check = format!("sink {sink}: warning: ");
        sidecar.wait_page("/readyz", 200, &check).await;
    }
    assert_no_event_data(&sidecar).await;

    // The probe says where the error is.
    sidecar.wait_page("/readyz", 200, "toa-outbox status").await;
    sidecar.wait_page("/api/status", 200, CANARY).await;
}

#[store_test(mongodb, sql)]
async fn destination_from_a_payload_is_masked() {
    let mut fixture = Fixture::new().await.with_broker().await;
    let exchange = format!("{}.{{payload.owner}}", fixture.name);
    fixture.config += &format!("[[sink]]\nname = 'amqp'\nkind = 'amqp'\nexchange = '{exchange}'\n");
    let sidecar = fixture.start().ready().await;
    fixture.insert(canary_event()).await;

    let series = r#"toa_outbox_issues{kind="unroutable",severity="warning"} 1"#;
    let metrics = sidecar.wait_page("/metrics", 200, series).await;
    assert_no_event_data(&sidecar).await;
    assert!(metrics.contains("partition=\"hidden-"), "{metrics}");
}

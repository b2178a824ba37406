//! The tenant as part of an event's identity, with a sidecar for each database.

use std::collections::BTreeSet;

use bson::{Document, doc};
use serde_json::{Value, json};
use test_support::{EVENT, Fixture, TIMEOUT, event, store_test, unique, with};

const ID: &str = "paid-1001";

/// Returns an event that claims to be of another tenant.
fn forged() -> Document {
    let mut row = with(event(EVENT, doc! { "n": 1 }), doc! { "_id": ID });
    let headers = doc! { "toa-tenant": "other", "Toa-Tenant": "other" };
    row.get_document_mut("event")
        .unwrap()
        .insert("headers", headers);
    row
}

/// Returns two databases whose outboxes have one name, each with a [`forged`] row.
async fn acme_and_globex() -> [Fixture; 2] {
    let component = format!("{}.orders", unique("app").replace('_', ""));
    let create = async |tenant| {
        let fixture = Fixture::empty().await.named(&component).init().await;
        fixture.insert(forged()).await;
        fixture.with("TENANT", tenant).with_broker().await
    };
    [create("acme").await, create("globex").await]
}

#[store_test(mongodb, sql)]
async fn same_id_in_two_tenants_is_two_events_in_rabbitmq() {
    let tenants = acme_and_globex().await;
    let consumer = tenants[0].consumer(EVENT).await;
    let _sidecars = tenants.each_ref().map(Fixture::start);
    consumer.wait_for(2, TIMEOUT).await;

    let mut received = BTreeSet::new();
    for message in consumer.received() {
        // NestJS derives its pattern from this.
        let component = message.properties.app_id().as_ref().unwrap();
        assert_eq!(component.as_str(), tenants[0].component());

        let headers = message.properties.headers().as_ref().unwrap().inner();
        assert_eq!(headers.len(), 1, "{headers:?}");
        let tenant = headers["toa-tenant"].as_long_string().unwrap().to_string();
        received.insert(format!("{tenant} {}", message.message_id));
    }
    let expected = ["acme acme/paid-1001", "globex globex/paid-1001"];
    assert_eq!(received, expected.map(String::from).into());
}

#[store_test(mongodb, sql)]
async fn same_id_in_two_tenants_has_two_ids_in_the_envelope_of_toa() {
    let tenants = acme_and_globex().await;
    let consumer = tenants[0].consumer(EVENT).await;
    let config = "[[sink]]\nname = 'amqp'\nkind = 'amqp'\nenvelope = 'toa'\n";
    let _sidecars = tenants.each_ref().map(|tenant| tenant.start_with(config));
    consumer.wait_for(2, TIMEOUT).await;

    let id = |body: &[u8]| serde_json::from_slice::<Value>(body).unwrap()["id"].to_string();
    let ids: BTreeSet<_> = consumer.received().iter().map(|it| id(&it.body)).collect();
    assert_eq!(ids.len(), 2);
}

#[store_test(mongodb, sql)]
async fn every_form_of_a_message_names_the_tenant() {
    let mut fixture = Fixture::new().await.with("TENANT", "Acme Co");
    let path = fixture.dir().join("events.jsonl");
    fixture.config += &format!("[[sink]]\nname = 'file'\nkind = 'file'\npath = {path:?}\n");
    fixture.add_sink("single", "");
    fixture.add_sink("batch", "batch_size = 10");
    fixture.add_sink("cloud", "cloud_events = true");
    fixture.insert(forged()).await;
    let _sidecar = fixture.start();
    fixture.wait_published().await;

    let single = &fixture.requests("single")[0];
    let webhook_id = format!("{}/{EVENT}/Acme%20Co/{ID}", fixture.component());
    assert_eq!(single.header("webhook-id"), webhook_id);
    assert_eq!(single.header("toa-tenant"), "Acme%20Co");

    let identity = json!(["Acme Co", "Acme Co/paid-1001"]);
    let line: Value = serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    for message in [&line, &fixture.requests("batch")[0].json()[0]] {
        assert_eq!(json!([message["tenant"], message["row"]]), identity);
        assert_eq!(message.get("headers"), None);
    }
    let cloud = fixture.requests("cloud")[0].json();
    assert_eq!(json!([cloud["toatenant"], cloud["toarow"]]), identity);

    for quoted in [&*webhook_id, "Acme Co/paid-1001", ID] {
        let shown = fixture.run(&["show", quoted]).await;
        assert!(shown.stdout.contains(ID), "{}", shown.stdout);
    }
    fixture
        .assert_fails(&["show", "globex/paid-1001"], "globex")
        .await;
}

#[store_test(mongodb, sql)]
async fn row_cannot_claim_a_tenant_where_there_is_none() {
    let fixture = Fixture::new().await.with_broker().await;
    let consumer = fixture.consumer(EVENT).await;
    fixture.insert(forged()).await;
    let _sidecar = fixture.start();
    consumer.wait_for(1, TIMEOUT).await;

    let message = &consumer.received()[0];
    let headers = message.properties.headers().clone().unwrap_or_default();
    assert!(headers.inner().is_empty(), "{headers:?}");
    assert_eq!(message.message_id, ID);
}

#[store_test(mongodb, sql)]
async fn templates_and_filters_read_the_tenant() {
    let mut fixture = Fixture::new().await.with("TENANT", "acme");
    let headers = r#"headers = { customer = "{tenant}", plan = "{tenant + '-pro'}" }"#;
    fixture.add_sink("own", &format!("filter = \"tenant == 'acme'\"\n{headers}"));
    fixture.add_sink("other", "filter = \"tenant == 'globex'\"");
    fixture.write(1).await;
    let _sidecar = fixture.start();
    fixture.wait_published().await;

    let request = &fixture.requests("own")[0];
    assert_eq!(request.header("customer"), "acme");
    assert_eq!(request.header("plan"), "acme-pro");
    assert_eq!(fixture.distinct("other"), 0);
}

#[store_test(mongodb, sql)]
async fn filter_on_a_missing_tenant_drops_nothing() {
    let filter = "filter = \"tenant == 'acme' && payload.n > 5\"";
    let fixture = Fixture::new().await.with_sink("hook", filter);
    fixture.write(1).await;
    let sidecar = fixture.start();

    sidecar.wait_for_log("the event has no tenant").await;
    assert_eq!(fixture.unpublished().await, 1);
}

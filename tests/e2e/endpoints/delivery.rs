//! Which endpoint gets which event, and in what form.

use std::collections::HashMap;

use bson::doc;
use test_support::{Endpoint, Fixture, Reply, TIMEOUT, row, store_test, tenant_event, with};

use super::{answer, register, shop, wait_error};

#[store_test(mongodb, sql, every_store)]
async fn endpoint_gets_only_the_events_of_its_tenant_that_it_subscribes_to() {
    let shop = shop("").await.with_sink("own", "");
    let sidecar = shop.start().ready().await;
    register(&shop, "all", "acme").await;
    register(&shop, "other", "Acme").await;
    let events = vec!["*.paid".into(), "no.such.event".into()];
    let paid = shop.endpoint("paid", "acme");
    shop.save_endpoint(&Endpoint { events, ..paid }).await;

    let placed = shop.emit_for("acme", "placed", 3).await;
    let paid = shop.emit_for("acme", "paid", 2).await;
    let foreign = shop.emit_for("Acme", "paid", 1).await;
    shop.emit_for("nobody", "paid", 1).await;
    shop.wait_published().await;
    shop.fanout().wait_published().await;

    shop.wait_received("all", &[&placed[..], &paid].concat())
        .await;
    shop.wait_received("paid", &paid).await;
    shop.wait_received("other", &foreign).await;
    let counts = ["all", "paid", "other", "own"].map(|name| shop.received(name).len());
    assert_eq!(counts, [5, 2, 1, 7]);

    let request = &shop.requests("other")[0];
    let id = format!("{}/paid/{}", shop.component(), foreign[0]);
    assert_eq!(request.header("webhook-id"), id);
    // The signature would not cover it, so the clients' `verify` would fail.
    assert_eq!(request.header("toa-tenant"), "");
    assert_eq!(request.header("content-type"), "application/json");
    assert_eq!(request.body, br#"{"of":"Acme"}"#);
    assert!(request.header("webhook-signature").starts_with("v1,"));

    shop.run("status").await;
    shop.run("check").await;
    assert_eq!(sidecar.logs("WARN"), [""; 0]);
}

#[store_test(mongodb, postgres)]
async fn event_without_a_tenant_is_a_dead_letter() {
    let shop = shop("").await;
    register(&shop, "a", "acme").await;
    let _sidecar = shop.start().ready().await;

    shop.write(1).await;
    shop.wait_dead(1).await;
    shop.run("list --state dead").await.line("has no tenant");
    assert!(shop.hook.requests().is_empty());
}

#[store_test(mongodb, sqlite)]
async fn only_listed_headers_are_forwarded() {
    let shop = shop("forward_headers = ['X-Request-Id']").await;
    register(&shop, "a", "acme").await;
    let _sidecar = shop.start().ready().await;

    let headers = doc! {
        "toa-tenant": "acme", "x-request-id": "r1", "x-user": "ann", "traceparent": "00-1",
    };
    let row = with(tenant_event("acme", "placed"), doc! { "headers": headers });
    shop.wait_received("a", &[shop.insert(row).await]).await;

    let request = &shop.requests("a")[0];
    let found = ["x-request-id", "x-user", "traceparent"].map(|name| request.header(name));
    assert_eq!(found, ["r1", "", ""]);
}

#[store_test(mongodb, sql, every_store)]
async fn repeated_fan_out_writes_no_second_row() {
    let shop = shop("").await;
    register(&shop, "a", "acme").await;
    let rows = [tenant_event("acme", "placed"), tenant_event("acme", "paid")];
    let _sidecar = shop.start().ready().await;

    // As after a crash between the two writes, or a restore of only the outbox.
    for count in [1, 2] {
        shop.store.delete(&shop.outbox, doc! {}, "1 = 1").await;
        shop.insert_all(rows[..count].to_vec()).await;
        shop.wait_published().await;
        shop.fanout().wait_published().await;
    }
    assert_eq!(shop.received("a").len(), 2);
}

#[store_test(mongodb, postgres)]
async fn retry_uses_the_current_record() {
    let shop = shop("").await;
    let _sidecar = shop.start().ready().await;
    answer(&shop, "moved", Reply::status(503));
    register(&shop, "moved", "acme").await;
    let ids = shop.emit_for("acme", "placed", 1).await;
    wait_error(&shop, "moved", "503").await;

    let mut moved = shop.endpoint("moved", "acme");
    moved.url = shop.hook.url("/new");
    moved.secrets.push("whsec_bmV3".into());
    shop.hook.respond_with(|request| {
        let is_new = request.request_line.contains("/new");
        Reply::status(if is_new { 204 } else { 503 })
    });
    shop.save_endpoint(&moved).await;

    shop.wait_received("new", &ids).await;
    let request = &shop.requests("new")[0];
    assert_eq!(request.header("webhook-signature").split(' ').count(), 2);
}

#[store_test(mongodb, postgres)]
async fn rows_of_a_deleted_or_reassigned_endpoint_are_skipped() {
    let shop = shop("").await;
    let sidecar = shop.start().ready().await;
    shop.hook.respond_with(|_| Reply::status(503));
    for id in ["deleted", "reassigned"] {
        register(&shop, id, "acme").await;
    }
    shop.emit_for("acme", "placed", 2).await;
    wait_error(&shop, "deleted", "503").await;

    shop.delete_endpoint("deleted").await;
    register(&shop, "reassigned", "globex").await;
    shop.wait_listed("--sink customers --state skipped", 4)
        .await;
    shop.fanout().wait_published().await;

    sidecar.wait_page("/readyz", 200, "").await;
    let status = shop.run("status").await.text();
    assert!(!status.contains("warning"), "{status}");
}

#[store_test(mongodb, sql, every_store)]
async fn key_order_holds_for_each_endpoint() {
    let shop = Fixture::empty()
        .await
        .with_endpoints("order = 'key'\nretry = 'backoff'");
    shop.run(&["init", &shop.outbox, "--ordered"]).await;
    register(&shop, "fast", "acme").await;
    register(&shop, "failing", "acme").await;
    answer(&shop, "failing", Reply::status(503));
    let _sidecar = shop.start().ready().await;

    let numbered = |n: i64| {
        let key = format!("k{}", n % 3);
        let mut row = tenant_event("acme", "placed");
        row.get_document_mut("event").unwrap().insert("key", &key);
        with(
            row,
            doc! { "key": key, "seq": n / 3 + 1, "lane": n as i32 % 3 },
        )
    };
    let ids = shop.insert_all((0..60).map(numbered).collect()).await;
    shop.wait_received("fast", &ids).await;
    shop.hook.respond_with(|_| Reply::status(204));
    shop.wait_received("failing", &ids).await;

    for endpoint in ["fast", "failing"] {
        let mut latest = HashMap::new();
        for request in shop.requests(endpoint) {
            let seq: i64 = request.header("toa-seq").parse().unwrap();
            let previous = latest.insert(request.header("toa-key").to_owned(), seq);
            assert_eq!(previous.unwrap_or(0) + 1, seq, "{endpoint}");
        }
    }
    shop.run("check").await;
}

/// The labels of one change share its number.
#[store_test(mongodb)]
async fn entity_change_is_sent_once_for_each_label() {
    let shop = shop("order = 'key'").await;
    register(&shop, "a", "acme").await;
    let _sidecar = shop.start().ready().await;

    let change = |seq: i64| {
        let fields =
            doc! { "key": "7", "seq": seq, "lane": 1, "headers": { "toa-tenant": "acme" } };
        with(row(doc! { "_id": 7 }), fields)
    };
    shop.insert_all((1..=20).map(change).collect()).await;
    shop.wait_published().await;
    shop.fanout().wait_published().await;

    let requests = shop.requests("a");
    let numbers = requests
        .iter()
        .map(|it| it.header("toa-seq").parse::<u32>().unwrap());
    assert!(numbers.is_sorted());
    assert_eq!(requests.len(), shop.fanout().rows().await.len());
}

#[store_test(mongodb, postgres)]
async fn each_tenant_database_has_its_own_endpoints() {
    let home = Fixture::empty().await.with_tenants().with_endpoints("");
    let _sidecar = home.start().ready().await;

    for suffix in ["a", "b"] {
        let tenant = home.create_tenant(suffix).await.init().await;
        let mut endpoint = tenant.endpoint("same", &home.tenant_name(suffix));
        endpoint.url = home.hook.url(&format!("/{suffix}"));
        tenant.save_endpoint(&endpoint).await;
        register(&tenant, "claimed", "acme").await;

        let ids = tenant.qualify(&tenant.emit_for("acme", "placed", 2).await);
        home.wait_received(suffix, &ids).await;
        assert_eq!(tenant.list("--endpoint same").await.len(), 2);
    }
    assert_eq!(home.hook.requests().len(), 4);
}

#[store_test(mongodb, postgres)]
async fn declared_components_need_no_more_declarations() {
    let mut shop = Fixture::empty().await;
    shop.declare("");
    let shop = shop.with_endpoints("");
    shop.run("init").await;
    register(&shop, "a", "acme").await;
    let _sidecar = shop.start().ready().await;

    shop.wait_received("a", &shop.emit_for("acme", "placed", 1).await)
        .await;
    shop.wait_listed("--endpoint a --state delivered", 1).await;
    shop.run("check").await;
}

#[store_test(mongodb)]
async fn collections_need_no_init_and_ids_may_have_any_type() {
    let shop = Fixture::empty().await.with_endpoints("");
    let _sidecar = shop.start().ready().await;
    let id = bson::oid::ObjectId::new();
    let Endpoint { url, secrets, .. } = shop.endpoint("a", "");
    let record = doc! { "_id": id, "tenant": 42, "url": url, "secrets": &secrets[0] };
    let records = shop.mongo().collection("webhook_endpoints");
    records.insert_one(record).await.unwrap();

    shop.wait_received("a", &shop.emit_for("42", "placed", 1).await)
        .await;
    assert_eq!(shop.list(&format!("--endpoint {id}")).await.len(), 1);
}

#[store_test(mongodb, sqlite)]
async fn other_sinks_know_the_tenant_of_an_event() {
    let options = "filter = 'tenant == \"acme\"'\nheaders = { x-tenant = '{tenant}' }";
    let shop = Fixture::new().await.with_sink("own", options);
    let shop = shop.with_broker().await;
    let consumer = shop.consumer("placed").await;
    let _sidecar = shop.start().ready().await;

    let ids = shop.emit_for("acme", "placed", 1).await;
    consumer.wait_for(1, TIMEOUT).await;
    let message = &consumer.received()[0];
    let headers = message.properties.headers().as_ref().unwrap().inner();
    let tenant = headers["toa-tenant"].as_long_string().unwrap();
    assert_eq!(
        (&*tenant.to_string(), &message.message_id),
        ("acme", &ids[0])
    );

    shop.emit_for("globex", "placed", 1).await;
    shop.wait_published().await;
    assert_eq!(shop.received("own"), ids);
    let request = &shop.requests("own")[0];
    assert_eq!(
        ["x-tenant", "toa-tenant"].map(|name| request.header(name)),
        ["acme", ""]
    );
}

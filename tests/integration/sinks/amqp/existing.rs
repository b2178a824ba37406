//! Exchanges, users and limits that someone else has set up.

use bson::doc;
use lapin::{
    ExchangeKind::{self, Fanout, Headers, Topic},
    options::ExchangeDeclareOptions,
    types::FieldTable,
};
use test_support::{
    BrokerAdmin, EVENT, event,
    features::{
        amqp::{table, wait_depth, with_sink},
        sinks::wait_status,
    },
    row, shared_rabbit, store_test, unique, with,
};
use toa_outbox::{Amqp, Template};

use super::{on_shared_broker, open_with};

/// Binds a new queue to an exchange that exists, and returns its name.
async fn bind(admin: &BrokerAdmin, exchange: &str, key: &str, arguments: FieldTable) -> String {
    let queue = unique("queue");
    admin.declare_queue(&queue, table(&[])).await;
    admin.bind(&queue, exchange, key, arguments).await;
    queue
}

fn options(durable: bool, auto_delete: bool) -> ExchangeDeclareOptions {
    ExchangeDeclareOptions {
        durable,
        auto_delete,
        ..Default::default()
    }
}

#[store_test(mongodb)]
async fn exchange_is_used_as_it_is() {
    let (fixture, admin) = with_sink("").await;
    let (durable, plugin) = (options(true, false), "x-consistent-hash".to_owned());
    let mut queues = Vec::new();
    for (name, kind, options, key) in [
        ("updated", Fanout, options(true, true), ""),
        ("transient", Fanout, options(false, false), ""),
        ("topic", Topic, durable, "#"),
        ("headers", Headers, durable, ""),
        ("plugin", ExchangeKind::Custom(plugin), durable, "1"),
    ] {
        let exchange = fixture.exchange(name);
        admin
            .declare_with(&exchange, kind, options, table(&[]))
            .await;
        queues.push(bind(&admin, &exchange, key, table(&[])).await);
        fixture.emit(name, 3).await;
    }
    let (exchange, alternate) = (fixture.exchange("created"), unique("alternate"));
    queues.push(admin.queue(&alternate).await);
    let arguments = table(&[("alternate-exchange", &alternate)]);
    admin
        .declare_with(&exchange, Fanout, durable, arguments)
        .await;
    let created = (0..3).map(|_| row(doc! {}));
    fixture.insert_all(created.collect()).await;

    fixture
        .run("check")
        .await
        .line("2 exist, 1 will be declared");
    let _sidecar = fixture.start();
    fixture.wait_listed("--state delivered", 18).await;
    for queue in &queues {
        assert_eq!(admin.depth(queue).await, 3);
    }
}

#[store_test(mongodb)]
async fn auto_delete_exchange_is_not_created_again() {
    let (fixture, admin) = with_sink("").await;
    let exchange = fixture.exchange("created");
    let start_consumer = async || {
        let options = options(false, true);
        admin
            .declare_with(&exchange, Fanout, options, table(&[]))
            .await;
        bind(&admin, &exchange, "", table(&[])).await
    };
    let queue = start_consumer().await;
    let sidecar = fixture.start();
    fixture.insert(row(doc! {})).await;
    fixture.wait_listed("--state delivered", 1).await;

    admin.delete_queue(&queue).await;
    fixture.insert_all(vec![row(doc! {}), row(doc! {})]).await;
    sidecar.wait_for_log("no exchange").await;
    assert!(sidecar.stop().await.success());
    let check = fixture.try_run("check").await.assert_code(1);
    assert!(check.line("has had a consumer").contains(&exchange));
    let sidecar = fixture.start();
    sidecar.wait_for_log("sinks forget amqp ").await;

    // The declaration would fail if the relay had created a durable exchange.
    let queue = start_consumer().await;
    wait_depth(&admin, &queue, 2).await;
}

#[store_test(mongodb)]
async fn predefined_exchanges_need_no_type() {
    let (mut fixture, admin) = with_sink("exchange = 'amq.{label}'\n").await;
    let key = unique("key");
    fixture.config += &format!("routing_key = '{key}'\nheaders = {{ to = '{key}' }}");
    let _sidecar = fixture.start();
    for name in ["direct", "topic", "fanout", "headers"] {
        let queue = bind(&admin, &format!("amq.{name}"), &key, table(&[("to", &key)])).await;
        fixture.emit(name, 3).await;
        wait_depth(&admin, &queue, 3).await;
    }
}

/// A guess could conflict with the declaration of the exchange's owner.
#[store_test(mongodb)]
async fn library_waits_for_an_exchange_of_unknown_type() {
    let mut fixture = on_shared_broker().await;
    fixture.settings.mandatory = Some(true);
    let (exchange, rabbit) = (fixture.exchange(EVENT), shared_rabbit().await);
    let amqp = Amqp::start(&fixture.settings).unwrap();
    let outbox = open_with(&fixture, &amqp.routing_key(Template::literal("a"))).await;
    fixture.write(3).await;
    wait_status(&fixture, &[&exchange, "set `exchange_type`"]).await;

    let admin = BrokerAdmin::connect(&rabbit.uri()).await;
    let queue = admin.bind_queue(&exchange, ExchangeKind::Direct, "a").await;
    wait_depth(&admin, &queue, 3).await;
    outbox.shutdown().await;
}

#[store_test(mongodb)]
async fn kept_messages_do_not_starve_a_headers_exchange() {
    let (fixture, admin) = with_sink("mandatory = true").await;
    let exchange = fixture.exchange(EVENT);
    admin.declare_exchange(&exchange, Headers).await;
    let queue = bind(&admin, &exchange, "", table(&[("to", "bound")])).await;
    let write = async |to: &str, count| {
        let row = |_| with(event(EVENT, 1), doc! { "headers": { "to": to } });
        fixture.insert_all((0..count).map(row).collect()).await;
    };
    write("unbound", 300).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log("returned by the broker").await;
    for round in 1..=3 {
        write("bound", 1).await;
        wait_depth(&admin, &queue, round).await;
    }
    fixture.wait_unpublished(300).await;
}

#[store_test(mongodb)]
async fn write_permission_is_enough() {
    let (fixture, admin) = with_sink("mandatory = true").await;
    let rabbit = shared_rabbit().await;
    let uri = rabbit.create_writer("created|missing").await;
    let fixture = fixture.with("AMQP", uri);
    let queue = admin.queue(&fixture.exchange("created")).await;
    admin.queue(&fixture.exchange("forbidden")).await;
    fixture.run("check").await.line("1 exists");
    for name in ["missing", "forbidden", "created"] {
        fixture.emit(name, 3).await;
    }
    let _sidecar = fixture.start();
    wait_depth(&admin, &queue, 3).await;
    let missing = fixture.exchange("missing");
    wait_status(&fixture, &[&missing, "configure permission"]).await;
    wait_status(
        &fixture,
        &[&fixture.exchange("forbidden"), "ACCESS_REFUSED"],
    )
    .await;

    let queue = admin.queue(&missing).await;
    wait_depth(&admin, &queue, 3).await;
    fixture.wait_unpublished(3).await;
}

/// Finding an exchange missing closes the connection's only channel.
#[store_test(mongodb)]
async fn exchanges_are_created_at_the_channel_limit() {
    let (fixture, _) = with_sink("").await;
    let uri = format!("{}?channel_max=1", fixture.amqp());
    let fixture = fixture.with("AMQP", uri);
    fixture.emit("placed", 3).await;
    fixture.emit("paid", 3).await;
    let _sidecar = fixture.start();
    fixture.wait_published().await;
}

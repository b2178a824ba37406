//! Steps for AMQP exchanges and message properties.

use cucumber::{gherkin::Step, given, then, when};
use lapin::{
    BasicProperties, ExchangeKind,
    options::ExchangeDeclareOptions,
    types::{AMQPValue, FieldTable},
};
use serde_json::Value;
use test_support::BrokerAdmin;

use super::{
    consumer::channel,
    json,
    row::find_row,
    world::{TestWorld, broker_uri},
};

async fn declare(name: &str, kind: ExchangeKind, passive: bool) -> Result<(), lapin::Error> {
    let options = ExchangeDeclareOptions {
        durable: true,
        passive,
        ..Default::default()
    };
    channel()
        .await
        .exchange_declare(name.into(), kind, options, FieldTable::default())
        .await
}

/// Redeclares the exchange, which the broker rejects if the type or options differ.
#[then(regex = r#"^"(\S+)" is a durable fanout exchange without arguments$"#)]
async fn assert_fanout(w: &mut TestWorld, name: String) {
    let name = w.qualify(&name);
    declare(&name, ExchangeKind::Fanout, true)
        .await
        .expect("exchange should exist");
    declare(&name, ExchangeKind::Fanout, false)
        .await
        .expect("exchange should be a durable fanout");
}

#[given(regex = r#"^"(\S+)" already exists as an internal exchange$"#)]
async fn declare_internal(w: &mut TestWorld, name: String) {
    admin().await.declare_internal(&w.qualify(&name)).await;
}

#[when(regex = r#"^the exchange "(\S+)" is replaced with an ordinary one$"#)]
async fn replace_exchange(w: &mut TestWorld, name: String) {
    let (admin, name) = (admin().await, w.qualify(&name));
    admin.delete_exchange(&name).await;
    admin.declare_fanout(&name).await;
}

async fn admin() -> BrokerAdmin {
    BrokerAdmin::connect(&broker_uri().await).await
}

#[then("the message has these properties:")]
async fn assert_properties(w: &mut TestWorld, step: &Step) {
    let delivery = w.delivery.clone().expect("a message");
    for line in &step.table.as_ref().expect("a table").rows {
        let actual = property(&delivery.properties, &line[0]);
        match line[1].as_str() {
            "the time of the write, in seconds" => {
                let second: i64 = actual.expect("a timestamp").parse().unwrap();
                assert!(
                    (w.write_window.0 / 1000..=w.write_window.1 / 1000).contains(&second),
                    "{second}"
                );
            }
            text if text.starts_with("the id of the row") => {
                let row = find_row(w, &w.pot).await.expect("a row");
                assert_eq!(actual, Some(test_support::id(&row)));
            }
            "tea.pots" => assert_eq!(actual, Some(w.qualify("tea.pots"))),
            text if text.starts_with('{') => {
                let actual = actual.map(|text| json::value(&text));
                assert_eq!(actual, Some(json::value(text)), "{}", line[0]);
            }
            text => assert_eq!(actual.as_deref(), Some(text), "{}", line[0]),
        }
    }
}

fn property(props: &BasicProperties, name: &str) -> Option<String> {
    let text = |value: &Option<lapin::types::ShortString>| value.as_ref().map(ToString::to_string);
    match name {
        "message_id" => text(props.message_id()),
        "type" => text(props.kind()),
        "app_id" => text(props.app_id()),
        "content_type" => text(props.content_type()),
        "timestamp" => props.timestamp().map(|second| second.to_string()),
        "delivery_mode" => props.delivery_mode().map(|mode| mode.to_string()),
        "headers" => props
            .headers()
            .as_ref()
            .map(|headers| headers_json(headers).to_string()),
        other => panic!("unknown property {other}"),
    }
}

fn headers_json(headers: &FieldTable) -> Value {
    let text = |value: &AMQPValue| match value {
        AMQPValue::LongString(text) => Value::from(text.to_string()),
        other => panic!("{other:?}"),
    };
    headers
        .inner()
        .iter()
        .map(|(name, value)| (name.to_string(), text(value)))
        .collect()
}

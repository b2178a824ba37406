//! The NATS JetStream sink. Every test starts its own server, and reads it with a separate client.

mod abandoned;
mod check;
mod conformance;
mod delivery;
mod isolation;
mod logins;
mod oversized;
mod streams;

use bson::{Bson, Document};
use serde_json::Value;
use test_support::{
    Fixture,
    features::seeded::keyed,
    nats::{Message, Nats},
};

const STREAM: &str = "orders";
const SUBJECTS: &[&str] = &["shop.orders.>"];

/// Starts a server with a stream for all events.
async fn server() -> Nats {
    let nats = Nats::start().await;
    nats.create_stream(STREAM, SUBJECTS).await;
    nats
}

/// Returns the line of a sink's table that names all nodes.
fn url_key(nats: &Nats) -> String {
    format!("url = {:?}\n", nats.urls())
}

/// Returns a fixture with the component `shop.orders`, and a sink for `nats` with further `keys`.
async fn with_sink(nats: &Nats, keys: &str) -> Fixture {
    initialized("init", &(url_key(nats) + keys)).await
}

/// Like [`with_sink`], with all keys of the sink, and the command that creates the outbox.
async fn initialized(init: &str, keys: &str) -> Fixture {
    let fixture = Fixture::empty().await.named("shop.orders");
    let mut fixture = fixture.with_default_timers().with("INTERVAL", 1000);
    configure(&mut fixture, keys);
    fixture.run(init).await;
    fixture
}

/// Replaces the keys of the sink, besides its name and kind.
fn configure(fixture: &mut Fixture, keys: &str) {
    fixture.config = fixture.declaration("") + "[[sink]]\nname = 'bus'\nkind = 'nats'\n" + keys;
}

/// Returns the row of a named event, whose key is `k`.
fn event(name: &str, payload: impl Into<Value>) -> Document {
    keyed(
        test_support::event(name, Bson::try_from(payload.into()).unwrap()),
        "k",
    )
}

fn payloads(messages: &[Message]) -> Vec<Value> {
    let parse = |message: &Message| serde_json::from_slice(&message.body).unwrap();
    messages.iter().map(parse).collect()
}

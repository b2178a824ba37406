//! The SQS and SNS sinks, against ElasticMQ, moto and a scripted server. boto3 reads the queues.

mod check;
mod conformance;
mod credentials;
mod delivery;
mod failures;
mod limits;
mod scripted;

use bson::{Bson, Document, doc};
use serde_json::{Value, json};
use test_support::{
    EVENT, Fixture, TIMEOUT, aws::Emulator, event, eventually, features::seeded::keyed,
};
use toa_outbox::aws_config::{BehaviorVersion, Region, SdkConfig, defaults};
use toa_outbox::aws_sdk_sqs::config::Credentials;

/// Returns a fixture with the component `shop.orders` and the tables of `sinks`, whose processes
/// send to `endpoint`.
async fn with_sinks(endpoint: &str, sinks: &str) -> Fixture {
    let fixture = Fixture::empty().await.named("shop.orders");
    let mut fixture = fixture
        .with_default_timers()
        .with("INTERVAL", 1000)
        .with("AWS_ACCESS_KEY_ID", "test")
        .with("AWS_SECRET_ACCESS_KEY", "test")
        .with("AWS_REGION", "us-east-1")
        .with("AWS_ENDPOINT_URL", endpoint)
        .with("AWS_EC2_METADATA_DISABLED", true);
    fixture.config = fixture.declaration("") + sinks;
    fixture.run("init").await;
    fixture
}

/// Returns the table of a sink for a queue URL or a topic ARN, with further `keys`.
pub fn table(name: &str, address: &str, keys: &str) -> String {
    let (kind, key) = if address.starts_with("arn:") {
        ("sns", "topic_arn")
    } else {
        ("sqs", "queue_url")
    };
    format!("[[sink]]\nname = '{name}'\nkind = '{kind}'\n{key} = '{address}'\n{keys}\n")
}

pub async fn sdk_config(endpoint: &str) -> SdkConfig {
    defaults(BehaviorVersion::latest())
        .endpoint_url(endpoint)
        .region(Region::new("us-east-1"))
        .credentials_provider(Credentials::new("test", "test", None, None, "test"))
        .load()
        .await
}

/// Returns the row of a named event.
fn row(key: &str, payload: impl Into<Bson>, headers: Document) -> Document {
    let mut row = keyed(event(EVENT, payload), key);
    row.insert("headers", headers);
    row
}

/// Returns `count` distinct headers.
fn headers(count: usize) -> Document {
    (0..count)
        .flat_map(|n| doc! { format!("h{n}"): "x" })
        .collect()
}

/// Creates a topic and returns its ARN.
pub async fn create_topic(moto: &Emulator, name: &str) -> String {
    let mut arguments = json!({ "Name": name });
    if name.ends_with(".fifo") {
        arguments["Attributes"] = json!({ "FifoTopic": "true" });
    }
    let response = moto.call("sns", "create_topic", arguments).await;
    response["TopicArn"].as_str().unwrap().to_owned()
}

/// Creates a queue that is subscribed to `topic`, and returns its URL.
pub async fn subscribe(moto: &Emulator, topic: &str, queue: &str, is_raw: bool) -> String {
    let url = moto.create_queue(queue).await;
    let (account, _) = topic.rsplit_once(':').unwrap();
    let arguments = json!({
        "TopicArn": topic,
        "Protocol": "sqs",
        "Endpoint": format!("{}:{queue}", account.replace(":sns:", ":sqs:")),
        "Attributes": { "RawMessageDelivery": is_raw.to_string() },
    });
    moto.call("sns", "subscribe", arguments).await;
    url
}

/// Receives and deletes exactly `count` messages.
async fn receive(emulator: &Emulator, queue: &str, count: usize) -> Vec<Value> {
    let mut messages = Vec::new();
    eventually(TIMEOUT, "the messages arrive", async || {
        messages.extend(emulator.receive(queue).await);
        messages.len() >= count
    })
    .await;

    assert_eq!(messages.len(), count, "{messages:#?}");
    messages
}

fn attribute<'a>(message: &'a Value, name: &str) -> Option<&'a str> {
    message["MessageAttributes"][name]["StringValue"].as_str()
}

fn metadata(message: &Value) -> Value {
    attribute(message, "toa-meta").unwrap().parse().unwrap()
}

fn payload(message: &Value) -> Value {
    message["Body"].as_str().unwrap().parse().unwrap()
}

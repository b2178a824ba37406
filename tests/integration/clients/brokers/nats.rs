//! The inboxes, with the NATS clients.

use async_nats::{
    HeaderMap,
    jetstream::{self, consumer::pull},
};
use futures::{StreamExt, TryStreamExt};
use test_support::{TIMEOUT, nats::Nats, store_test};

use super::Relayed;

const STREAM: &str = "shop";

#[store_test(mongodb, third_party)]
async fn inboxes_accept_messages_of_every_client() {
    let nats = Nats::start().await;
    let url = &nats.url();
    nats.create_stream(STREAM, &["shop.>"]).await;
    let sink = format!("kind = 'nats'\nevents = ['*']\nurl = '{url}'");
    let relayed = Relayed::to(&format!(
        "[[sink]]\nname = 'plain'\nsubject = 'shop.plain'\n{sink}\n\
         [[sink]]\nname = 'cloud'\nsubject = 'shop.cloud'\ncloud_events = true\n{sink}"
    ))
    .await;

    let context = jetstream::new(async_nats::connect(url).await.unwrap());
    let mut headers = HeaderMap::new();
    for (name, value) in relayed.repeated_headers() {
        headers.append(name, value);
    }
    let foreign = context.publish("shop.other", "{}".into());
    foreign.await.unwrap().await.unwrap();
    let repeated = context.publish_with_headers("shop.other", headers, "{}".into());
    repeated.await.unwrap().await.unwrap();
    let count = nats.read(STREAM).await.len();

    let stream = context.get_stream(STREAM).await.unwrap();
    let consumer = stream
        .create_consumer(pull::Config::default())
        .await
        .unwrap();
    let pulled = consumer
        .messages()
        .await
        .unwrap()
        .take(count)
        .try_collect::<Vec<_>>();
    let pulled = tokio::time::timeout(TIMEOUT, pulled)
        .await
        .unwrap()
        .unwrap();
    let core = Vec::from_iter(pulled.iter().map(|pulled| pulled.message.clone()));
    let mut stored = Vec::new();
    for sequence in 1..=count as u64 {
        stored.push(stream.get_raw_message(sequence).await.unwrap());
    }
    relayed.assert_rust_inbox_accepts(&pulled).await;
    relayed.assert_rust_inbox_accepts(&core).await;
    relayed.assert_rust_inbox_accepts(&stored).await;
    relayed
        .assert_packages_accept("nats", url, STREAM, count)
        .await;
}

//! The conformance suite, with and without TLS and a login.

use std::sync::{Arc, Mutex};

use bson::Bson;
use serde_json::json;
use test_support::{
    Proxy, eventually,
    nats::{Nats, Options, Tls},
    store_test,
};
use toa_outbox::{NatsBuilder, RetryPolicy, SinkOptions, Template};
use tokio::time::Duration;

use super::{STREAM, payloads};
use crate::{
    common::AnyBuilder,
    sinks::harness::{Behavior, SinkHarness, assert_conforms, is_poison, message_id},
};

const SUBJECT: &str = "*.pots.*";

#[store_test(mongodb, sqlite, workers = 2)]
async fn nats_conforms() {
    run(Nats::start().await, |sink| sink).await;
}

#[store_test(mongodb, workers = 2)]
async fn nats_conforms_with_tls_and_login() {
    let nats = Nats::start_with(Options {
        config: "authorization { user: relay, password: secret, timeout: 30 }".into(),
        login: json!({ "user": "relay", "pass": "secret" }),
        tls: Tls::Mutual,
        ..Options::default()
    })
    .await;
    let (ca, identity) = (
        nats.authority().ca_path(),
        nats.authority().issue("relay", &[]),
    );
    run(nats, |sink| {
        let sink = sink.ca(ca).client_cert(identity.cert, identity.key);
        sink.user("relay", "secret")
    })
    .await;
}

async fn run(nats: Nats, configure: impl FnOnce(NatsBuilder) -> NatsBuilder) {
    nats.create_stream(STREAM, &[SUBJECT]).await;
    let proxy = Proxy::start(nats.node().port()).await;
    let sink = toa_outbox::Nats::builder(format!("nats://127.0.0.1:{}", proxy.port()));
    let harness = Harness {
        sink: configure(sink),
        nats,
        proxy,
        behavior: Arc::default(),
        received: Mutex::default(),
    };
    let read_forever = eventually(Duration::from_secs(600), "the suite ends", async || {
        if harness.nats.count(STREAM).await > harness.received_ids().len() {
            let payloads = payloads(&harness.nats.read(STREAM).await);
            let ids = payloads.iter().map(|it| it["n"].as_u64().unwrap() as usize);
            *harness.received.lock().unwrap() = ids.collect();
        }
        false
    });
    tokio::select! {
        () = assert_conforms( &harness) => {}
        () = read_forever => {}
    }
}

/// A server behind a proxy.
struct Harness {
    sink: NatsBuilder,
    nats: Nats,
    proxy: Proxy,
    behavior: Arc<Mutex<Behavior>>,
    received: Mutex<Vec<usize>>,
}

impl SinkHarness for Harness {
    const BEHAVIORS: &[Behavior] = &[
        Behavior::Fails,
        Behavior::Hangs,
        Behavior::RejectsOne,
        Behavior::Unavailable,
    ];

    async fn add_sink(&self, builder: AnyBuilder, name: &str, pattern: &str) -> AnyBuilder {
        let behavior = self.behavior.clone();
        // A stream refuses headers of more than 64 KiB.
        let padding = Template::from_fn(move |message| {
            let is_rejected =
                *behavior.lock().unwrap() == Behavior::RejectsOne && is_poison(message_id(message));
            Ok(Bson::from(is_rejected.then(|| "x".repeat(70_000))))
        });
        let sink = self.sink.clone().header("padding", padding);
        // The default policy would keep retrying the rejected message.
        let options = SinkOptions::new().retry(RetryPolicy::backoff());
        builder.sink_with(name, &[pattern], sink.build().unwrap(), options)
    }

    async fn set_behavior(&self, behavior: Behavior) {
        *self.behavior.lock().unwrap() = behavior;
        let subject = match behavior {
            Behavior::Fails => "elsewhere",
            _ => SUBJECT,
        };
        let changes = json!({ "subjects": [subject] });
        self.nats.update_stream(STREAM, changes).await;
        match behavior {
            Behavior::Hangs => self.proxy.blackhole(),
            Behavior::Unavailable => self.proxy.disconnect(),
            _ => self.proxy.restore(),
        }
    }

    fn received_ids(&self) -> Vec<usize> {
        self.received.lock().unwrap().clone()
    }
}

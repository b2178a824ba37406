//! Throughput to a NATS stream, and the bare client as a baseline.

use std::{collections::BTreeSet, time::Duration};

use serde_json::Value;
use test_support::nats::Nats;
use toa_outbox::async_nats::{self, HeaderMap, jetstream};
use tokio::sync::OnceCell;

use crate::{
    Scale,
    destination::{Destination, Message},
    drain::{self, Plan},
    report::Metric,
    sidecar::Sink,
    store::Store,
    workload::Event,
};

pub async fn run<S: Store>(size: &Scale, rows: usize) -> Vec<Metric> {
    let plan = Plan {
        name: "nats-drain",
        extras: &["commit"],
    };
    drain::run::<S, Stream>(&plan, size, rows).await
}

async fn server() -> &'static Nats {
    static SERVER: OnceCell<Nats> = OnceCell::const_new();
    SERVER.get_or_init(Nats::start).await
}

struct Stream {
    component: String,
    name: String,
    /// Publishes nothing, so that its requests do not wait behind messages.
    context: jetstream::Context,
}

async fn connect() -> jetstream::Context {
    jetstream::new(async_nats::connect(server().await.url()).await.unwrap())
}

impl Destination for Stream {
    const WINDOW: usize = 1000;

    const IS_KEYED: bool = false;

    async fn address() -> String {
        server().await.url()
    }

    async fn sink(order: Option<&'static str>) -> Sink {
        let url = Self::address().await;
        Sink::Nats { url, order }
    }

    async fn broker_cpu_time() -> Duration {
        server().await.node().cpu_time()
    }

    async fn create(component: String) -> Self {
        let name = component.replace('.', "_");
        server()
            .await
            .create_stream(&name, &[&format!("{component}.*")])
            .await;
        Self {
            component,
            name,
            context: connect().await,
        }
    }

    fn component(&self) -> &str {
        &self.component
    }

    async fn len(&self) -> usize {
        let stream = self.context.get_stream(&self.name).await.unwrap();
        stream.cached_info().state.messages as usize
    }

    async fn purge(&self) -> usize {
        let stream = self.context.get_stream(&self.name).await.unwrap();
        stream.purge().await.unwrap().purged as usize
    }

    async fn verify(&self, count: usize) {
        let mut numbers = BTreeSet::new();
        for message in server().await.read(&self.name).await {
            let event = Event::verify(&message.body);
            assert_eq!(
                message.subject,
                format!("{}.{}", self.component, event.name)
            );
            numbers.insert(event.order.number as usize);
        }
        assert!(numbers.into_iter().eq(0..count), "events were lost");
    }

    async fn sender(&self) -> impl AsyncFn(Message) {
        let context = connect().await;
        async move |message: Message| {
            let mut headers = HeaderMap::new();
            headers.insert("content-type", "application/json");
            headers.insert("Nats-Msg-Id", message.id);
            let subject = format!("{}.{}", self.component, message.name);
            let publish = context.publish_with_headers(subject, headers, message.body.into());
            publish.await.unwrap().await.unwrap();
        }
    }

    async fn delete(&self) {
        let endpoint = format!("STREAM.DELETE.{}", self.name);
        server().await.api(&endpoint, Value::Null).await;
    }
}

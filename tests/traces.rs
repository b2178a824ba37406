//! A trace continues from the write to the handler, even if another process delivers the message.

use std::time::Duration;

use mongodb::Client;
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider, SpanData};
use test_support::{eventually, servers, state, unique};
use toa_outbox::{Component, Event, Outbox, Settings};
use tracing::Instrument;
use tracing_subscriber::layer::SubscriberExt;

/// Opens one instance of the service. With `defer`, it writes rows but does not deliver them.
async fn open(namespace: &str, defer: bool) -> Outbox {
    let servers = servers().await;
    let client = Client::with_uri_str(servers.mongo.uri()).await.unwrap();
    let settings = Settings {
        interval: if defer {
            Duration::from_secs(3600)
        } else {
            Duration::from_millis(100)
        },
        defer,
        ..Settings::default()
    };
    let component = Component::new(namespace, "pots");
    let database = client.database(namespace);
    state::create_groups(&database, ["kitchen"]).await;
    Outbox::builder(&database, component, settings)
        .consume("kitchen", format!("{namespace}.pots.*"), async |_| {
            tracing::info_span!("pour").in_scope(|| {});
            Ok(())
        })
        .open()
        .await
        .unwrap()
}

fn find_span<'a>(spans: &'a [SpanData], name: &str) -> &'a SpanData {
    let mut spans = spans.iter();
    spans.find(|span| span.name == name).expect(name)
}

#[tokio::test]
async fn trace_continues_across_processes() {
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder()
        .with_simple_exporter(exporter.clone())
        .build();
    let tracer = opentelemetry::trace::TracerProvider::tracer(&provider, "test");
    let layer = tracing_opentelemetry::layer().with_tracer(tracer);
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(layer)).unwrap();

    let namespace = unique("tea");
    let writer = open(&namespace, true).await;
    let transaction = writer.transaction(async |tx| tx.emit(Event::named("boiled", 1)).await);
    transaction
        .instrument(tracing::info_span!("boil"))
        .await
        .unwrap();
    drop(writer);
    let relay = open(&namespace, false).await;
    eventually(
        Duration::from_secs(30),
        "the message is handled",
        async || {
            let spans = exporter.get_finished_spans().unwrap();
            spans.iter().any(|span| span.name == "handle")
        },
    )
    .await;
    relay.shutdown().await;

    let spans = exporter.get_finished_spans().unwrap();
    let (boil, handle, pour) = (
        find_span(&spans, "boil"),
        find_span(&spans, "handle"),
        find_span(&spans, "pour"),
    );
    assert_eq!(handle.parent_span_id, boil.span_context.span_id());
    assert_eq!(pour.parent_span_id, handle.span_context.span_id());
    for span in [handle, pour] {
        assert_eq!(span.span_context.trace_id(), boil.span_context.trace_id());
    }
}

//! A trace continues from the write to the handler, even if another process delivers the message.

use std::time::Duration;

use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider};
use test_support::{TIMEOUT, eventually, run_isolated, store_test};
use toa_outbox::Event;
use tracing::Instrument;
use tracing_subscriber::layer::SubscriberExt;

use crate::common::{Library, Service};

async fn open(library: &Library) -> Service {
    let builder = library.builder().consume("kitchen", "*", async |_| {
        tracing::info_span!("pour").in_scope(|| {});
        Ok(())
    });
    builder.open().await.unwrap()
}

#[store_test(mongodb, sql)]
async fn trace_continues_across_processes() {
    // The subscriber is global to the process.
    if !run_isolated() {
        return;
    }
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone());
    let provider = provider.build();
    let tracer = opentelemetry::trace::TracerProvider::tracer(&provider, "test");
    let layer = tracing_opentelemetry::layer().with_tracer(tracer);
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(layer)).unwrap();
    let find_span = |name: &str| {
        let mut spans = exporter.get_finished_spans().unwrap().into_iter();
        spans.find(|span| span.name == name)
    };

    let library = Library::new().await;
    // This instance writes rows, but does not deliver them.
    let mut deferring = library.clone();
    deferring.settings.defer = true;
    deferring.settings.interval = Duration::from_secs(3600);
    let writer = open(&deferring).await;
    let commit = writer.commit(vec![Event::named("boiled", 1)]);
    commit
        .instrument(tracing::info_span!("boil"))
        .await
        .unwrap();
    drop(writer);
    let relay = open(&library).await;
    let is_handled = async || find_span("handle").is_some();
    eventually(TIMEOUT, "the message is handled", is_handled).await;
    relay.shutdown().await;

    let [boil, handle, pour] = ["boil", "handle", "pour"].map(|name| find_span(name).expect(name));
    assert_eq!(handle.parent_span_id, boil.span_context.span_id());
    assert_eq!(pour.parent_span_id, handle.span_context.span_id());
    for span in [handle, pour] {
        assert_eq!(span.span_context.trace_id(), boil.span_context.trace_id());
    }
}

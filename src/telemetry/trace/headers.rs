//! The headers of an event, as OpenTelemetry reads and writes them.

use bson::{Bson, Document};
use opentelemetry::{
    Context,
    context::FutureExt,
    propagation::{Extractor, Injector, TextMapPropagator},
    trace::TraceContextExt,
};
use opentelemetry_sdk::propagation::{BaggagePropagator, TraceContextPropagator};
use tracing::Instrument;
use tracing_opentelemetry::OpenTelemetrySpanExt;

const TRACEPARENT: &str = "traceparent";

struct Headers<T>(T);

impl Injector for Headers<&mut Document> {
    fn set(&mut self, name: &str, value: String) {
        if !value.is_empty() {
            self.0.insert(name, value);
        }
    }
}

impl Extractor for Headers<&Document> {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).and_then(Bson::as_str)
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(String::as_str).collect()
    }
}

/// Adds the current trace to the headers of an event: that of the current span of `tracing`, or of OpenTelemetry itself. Headers that the service
/// has chosen stay.
pub(crate) fn inject(headers: &mut Document) {
    if headers.contains_key(TRACEPARENT) {
        return;
    }
    let span = tracing::Span::current().context();
    let context = if span.span().span_context().is_valid() {
        span
    } else {
        Context::current()
    };
    let mut carrier = Document::new();
    TraceContextPropagator::new().inject_context(&context, &mut Headers(&mut carrier));
    BaggagePropagator::new().inject_context(&context, &mut Headers(&mut carrier));
    for (name, value) in carrier {
        headers.entry(name).or_insert(value);
    }
}

/// Runs a handler as a part of the trace of its message.
pub(crate) fn in_trace<F: Future>(
    headers: &Document,
    label: &str,
    row: &str,
    future: F,
) -> impl Future<Output = F::Output> {
    let headers = Headers(headers);
    let parent = TraceContextPropagator::new().extract(&headers);
    let parent = BaggagePropagator::new().extract_with_context(&parent, &headers);
    let span = tracing::info_span!("handle", otel.kind = "consumer", label, row);
    // Fails where the service does not export the spans of `tracing`. The context is there all the same.
    let _ = span.set_parent(parent.clone());
    future.instrument(span).with_context(parent)
}

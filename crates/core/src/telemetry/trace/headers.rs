//! OpenTelemetry context propagation through event headers.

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

/// Adds the context of the current `tracing` span, or else the current OpenTelemetry context.
/// Existing headers are never overwritten.
pub fn inject(headers: &mut Document) {
    if headers.contains_key(TRACEPARENT) {
        return;
    }

    let span_context = tracing::Span::current().context();
    let context = if span_context.span().span_context().is_valid() {
        span_context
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

/// Extracts the context from the first of `sources` that has a `traceparent`. It is empty if there
/// is none, or it is malformed.
pub fn writer_context(sources: [&Document; 2]) -> Context {
    match sources
        .into_iter()
        .find(|headers| headers.contains_key(TRACEPARENT))
    {
        Some(headers) => {
            TraceContextPropagator::new().extract_with_context(&Context::new(), &Headers(headers))
        }
        None => Context::new(),
    }
}

/// Runs `future` in a span whose parent is extracted from `headers`.
pub fn in_trace<F: Future>(
    headers: &Document,
    event_name: &str,
    row: &str,
    future: F,
) -> impl Future<Output = F::Output> {
    let headers = Headers(headers);
    let parent = TraceContextPropagator::new().extract(&headers);
    let parent = BaggagePropagator::new().extract_with_context(&parent, &headers);

    let span = tracing::info_span!("handle", otel.kind = "consumer", label = event_name, row);
    // Fails if `tracing` spans are not exported. `with_context` still propagates the parent.
    let _ = span.set_parent(parent.clone());

    future.instrument(span).with_context(parent)
}

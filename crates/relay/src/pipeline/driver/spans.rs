//! One span per message of a batch, following the [messaging conventions] of OpenTelemetry.
//!
//! [messaging conventions]: https://opentelemetry.io/docs/specs/semconv/messaging/messaging-spans/

use std::{collections::HashMap, sync::OnceLock};
use toa_outbox_core::{
    model::failure::without_excerpt,
    routing::message::Message,
    sink::{BatchError, Outcome},
    telemetry::trace::writer_context,
    util::variant::unknown_variant,
};

use opentelemetry::{
    KeyValue,
    trace::{Link, Span as _, SpanKind, Status, TraceContextExt, Tracer},
};
use opentelemetry_sdk::trace::{SdkTracer, Span};

use super::call::SendResult;

static TRACER: OnceLock<DeliveryTracer> = OnceLock::new();

/// Bypasses `tracing`, so that spans do not depend on the log level.
pub struct DeliveryTracer {
    pub tracer: SdkTracer,
    /// The kind of each sink, by its name.
    pub kinds: HashMap<String, &'static str>,
}

impl DeliveryTracer {
    /// Traces the deliveries of this process from now on. Only the first call has an effect.
    pub fn install(self) {
        TRACER.get_or_init(|| self);
    }
}

/// The sampled spans of a batch, with the indexes of their messages. Dropping it aborts them.
pub(super) struct Spans(Vec<(usize, Span)>);

impl Spans {
    pub(super) fn start(sink: &str, batch: &[Message]) -> Self {
        let Some(tracer) = TRACER.get() else {
            return Self(Vec::new());
        };

        let spans = batch
            .iter()
            .map(|message| start(tracer, sink, message))
            .enumerate()
            .filter(|(_, span)| span.is_recording());
        Self(spans.collect())
    }

    pub(super) fn end(mut self, result: &SendResult) {
        for (index, span) in self.0.drain(..) {
            let (outcome, reason) = match result {
                Ok(outcomes) => (name(&outcomes[index]), outcomes[index].error()),
                Err(BatchError::Unavailable(reason)) => ("unavailable", Some(reason)),
                Err(BatchError::Throttled { reason, .. }) => ("throttled", Some(reason)),
                Err(BatchError::Overloaded(reason)) => ("overloaded", Some(reason)),
                Err(BatchError::Failed(reason)) => ("failed", Some(reason)),
                Err(_) => unknown_variant(),
            };
            end(span, outcome, reason.map(|reason| &**reason));
        }
    }
}

impl Drop for Spans {
    fn drop(&mut self) {
        for (_, span) in self.0.drain(..) {
            let reason = "cancelled by a shutdown or a rebalance; the message may have arrived";
            end(span, "aborted", Some(reason));
        }
    }
}

/// Starts the span of one message, as a child of the span in which its row was written.
fn start(DeliveryTracer { tracer, kinds }: &DeliveryTracer, sink: &str, message: &Message) -> Span {
    // The writer's trace context is in the headers. The conventions ask for a link to it, so it is
    // both the parent and a link.
    let parent = writer_context([message.row.event.headers(), message.headers()]);
    let writer = parent.span().span_context().clone();
    let links = writer.is_valid().then(|| Link::with_context(writer));

    // Named after the sink, because a templated destination has no bounded cardinality. Not a
    // producer span, because the message carries the writer's context instead of this one.
    let mut span = tracer
        .span_builder(format!("send {sink}"))
        .with_kind(SpanKind::Client)
        .with_links(links.into_iter().collect())
        .start_with_context(tracer, &parent);
    // The span was not sampled, so attributes would be wasted.
    if !span.is_recording() {
        return span;
    }

    let system = match kinds.get(sink).copied().unwrap_or_default() {
        "amqp" => "rabbitmq",
        "sqs" => "aws_sqs",
        "sns" => "aws.sns",
        kind => kind,
    };
    span.set_attributes([
        KeyValue::new("messaging.system", system),
        KeyValue::new("messaging.operation.name", "send"),
        KeyValue::new("messaging.operation.type", "send"),
        KeyValue::new("messaging.message.id", message.row_id().to_owned()),
        KeyValue::new("messaging.message.body.size", message.body().len() as i64),
        KeyValue::new("toa.sink", sink.to_owned()),
        KeyValue::new("toa.component", message.message_type.component.clone()),
        KeyValue::new("toa.label", message.label().to_owned()),
        KeyValue::new("toa.attempt", i64::from(message.attempt())),
    ]);

    // For a webhook, `destination` is only an internal grouping key, not a queue or a topic.
    if system != "http" && !message.destination().is_empty() {
        let destination = message.destination().to_owned();
        span.set_attribute(KeyValue::new("messaging.destination.name", destination));
    }
    span
}

fn end(mut span: Span, outcome: &'static str, error: Option<&str>) {
    span.set_attribute(KeyValue::new("toa.outcome", outcome));
    if let Some(reason) = error {
        span.set_attribute(KeyValue::new("error.type", outcome));
        span.set_status(Status::error(without_excerpt(reason).to_owned()));
    }
    span.end();
}

fn name(outcome: &Outcome) -> &'static str {
    #[deny(clippy::wildcard_enum_match_arm)]
    match outcome {
        Outcome::Delivered => "delivered",
        Outcome::Unroutable => "unroutable",
        Outcome::Retry(_) => "failed",
        Outcome::Reject(_) => "rejected",
        Outcome::Throttled { .. } => "throttled",
        Outcome::Pause { .. } => "paused",
        _ => unknown_variant(),
    }
}

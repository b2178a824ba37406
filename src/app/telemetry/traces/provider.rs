//! The process-wide tracer, and the bounded queue between it and the exporter's thread.

use std::{sync::OnceLock, time::Duration};

use opentelemetry::{InstrumentationScope, KeyValue, trace::TracerProvider};
use opentelemetry_sdk::{
    Resource,
    resource::{EnvResourceDetector, ResourceDetector, TelemetryResourceDetector},
    trace::{BatchConfig, BatchConfigBuilder, BatchSpanProcessor, SdkTracerProvider},
};
use percent_encoding::percent_decode_str;
use toa_outbox_relay::pipeline::driver::spans::DeliveryTracer;
use tokio::{task::spawn_blocking, time::timeout};

use super::{otlp::Exporter, variable::Variable};

const NAME: &str = env!("CARGO_PKG_NAME");
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The standard 2,048 would overflow whenever a sink acknowledges all its rows in flight.
const DEFAULT_QUEUE_SIZE: u32 = 16_384;

/// The SDK allocates the queue up front, and a failed allocation aborts the process.
const MAX_QUEUE_SIZE: u32 = 1 << 20;

const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

static PROVIDER: OnceLock<SdkTracerProvider> = OnceLock::new();

pub(super) fn start<'a>(
    sinks: impl Iterator<Item = (&'a str, &'static str)>,
) -> Result<(), String> {
    let processor = BatchSpanProcessor::builder(Exporter::from_env()?);
    // The builder reads the sampler's variables, and logs invalid values.
    let provider = SdkTracerProvider::builder()
        .with_span_processor(processor.with_batch_config(batch_config()).build())
        .with_resource(resource())
        .build();

    let scope = InstrumentationScope::builder(NAME).with_version(VERSION);
    let tracer = DeliveryTracer {
        tracer: provider.tracer_with_scope(scope.build()),
        kinds: sinks.map(|(name, kind)| (name.to_owned(), kind)).collect(),
    };
    tracer.install();
    PROVIDER.get_or_init(|| provider);
    Ok(())
}

/// Exports the queued spans, waiting for at most three seconds. Later spans are dropped.
pub(crate) async fn flush() {
    let Some(provider) = PROVIDER.get() else {
        return;
    };

    // The exporter logs its own failures.
    let shutdown = spawn_blocking(|| provider.shutdown());
    if timeout(FLUSH_TIMEOUT, shutdown).await.is_err() {
        tracing::warn!("the collector did not respond in time, dropping the last spans");
    }
}

/// The builder reads the other `OTEL_BSP_*` variables.
fn batch_config() -> BatchConfig {
    let queue_size = Variable::get("OTEL_BSP_MAX_QUEUE_SIZE")
        .and_then(Variable::number)
        .map_or(DEFAULT_QUEUE_SIZE, |size| size.min(MAX_QUEUE_SIZE));

    BatchConfigBuilder::default()
        .with_max_queue_size(queue_size as usize)
        .build()
}

/// Later attributes replace earlier ones. `Resource::builder` would not percent-decode values, and
/// would let `OTEL_RESOURCE_ATTRIBUTES` override `OTEL_SERVICE_NAME`.
fn resource() -> Resource {
    let detected = EnvResourceDetector::new().detect();
    let attributes = detected.iter().map(|(key, value)| {
        let encoded = value.as_str();
        let decoded = percent_decode_str(&encoded).decode_utf8_lossy();
        KeyValue::new(key.clone(), decoded.into_owned())
    });
    let name = Variable::get("OTEL_SERVICE_NAME");

    Resource::builder_empty()
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_service_name(NAME)
        .with_attribute(KeyValue::new("service.version", VERSION))
        .with_attributes(attributes)
        .with_attributes(name.map(|name| KeyValue::new("service.name", name.value)))
        .build()
}

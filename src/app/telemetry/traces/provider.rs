//! The process-wide tracer, and the bounded queue between it and the exporter's thread.

use std::{sync::OnceLock, time::Duration};

use opentelemetry::{InstrumentationScope, KeyValue, trace::TracerProvider};
use opentelemetry_sdk::{
    Resource,
    resource::TelemetryResourceDetector,
    trace::{BatchConfig, BatchConfigBuilder, BatchSpanProcessor, SdkTracerProvider},
};
use toa_outbox_relay::pipeline::driver::spans::DeliveryTracer;
use tokio::{task::spawn_blocking, time::timeout};

use super::{otlp::Exporter, variable::Variable};

const NAME: &str = env!("CARGO_PKG_NAME");
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The standard 2,048 would overflow whenever a sink acknowledges all its rows in flight.
const QUEUE_SIZE: u32 = 16_384;
const EXPORT_BATCH_SIZE: u32 = 512;
const SCHEDULE_DELAY: Duration = Duration::from_secs(5);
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

fn batch_config() -> BatchConfig {
    let size = |name, default| {
        let size = Variable::get(name).and_then(Variable::number);
        size.unwrap_or(default) as usize
    };
    let delay = Variable::get("OTEL_BSP_SCHEDULE_DELAY").and_then(Variable::millis);

    BatchConfigBuilder::default()
        .with_max_queue_size(size("OTEL_BSP_MAX_QUEUE_SIZE", QUEUE_SIZE))
        .with_max_export_batch_size(size("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", EXPORT_BATCH_SIZE))
        .with_scheduled_delay(delay.unwrap_or(SCHEDULE_DELAY))
        .build()
}

/// Later attributes replace earlier ones. The SDK's own detector does not percent-decode values.
fn resource() -> Resource {
    let attributes = Variable::get("OTEL_RESOURCE_ATTRIBUTES")
        .map(|variable| variable.pairs(|_, _| true))
        .into_iter()
        .flatten();
    let name = Variable::get("OTEL_SERVICE_NAME");

    Resource::builder_empty()
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_service_name(NAME)
        .with_attribute(KeyValue::new("service.version", VERSION))
        .with_attributes(attributes.map(|(key, value)| KeyValue::new(key, value)))
        .with_attributes(name.map(|name| KeyValue::new("service.name", name.value)))
        .build()
}

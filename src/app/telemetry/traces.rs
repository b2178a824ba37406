//! Exports the sidecar's delivery spans, as configured by the [`OTEL_*` variables].
//!
//! A problem with tracing is logged, and never stops the sidecar.
//!
//! [`OTEL_*` variables]: https://opentelemetry.io/docs/specs/otel/configuration/sdk-environment-variables/

#[cfg(feature = "opentelemetry")]
mod otlp;
#[cfg(feature = "opentelemetry")]
mod provider;
mod variable;

#[cfg(feature = "opentelemetry")]
use provider::start;
use variable::Variable;

#[cfg(feature = "opentelemetry")]
pub(crate) use provider::flush;

/// Starts exporting if the environment asks for it. `sinks` yields the name and kind of each sink.
pub(crate) fn init<'a>(sinks: impl Iterator<Item = (&'a str, &'static str)>) {
    if !is_requested() {
        return;
    }

    if let Err(error) = start(sinks) {
        tracing::error!(error, "cannot export traces, delivering without them");
    }
}

/// Returns `true` if the environment selects the OTLP exporter, or else names an endpoint.
///
/// The specification exports to `localhost` by default, but most sidecars have no collector there.
fn is_requested() -> bool {
    if Variable::get("OTEL_SDK_DISABLED").is_some_and(|flag| flag.is("true")) {
        return false;
    }

    let Some(exporters) = Variable::get("OTEL_TRACES_EXPORTER") else {
        return Variable::otlp("ENDPOINT").is_some();
    };

    let names = exporters.value.to_ascii_lowercase();
    let names: Vec<_> = names.split(',').map(str::trim).collect();
    if names.iter().any(|name| !["otlp", "none"].contains(name)) {
        exporters.warn("the only exporters are `otlp` and `none`; others are ignored");
    }

    names.contains(&"otlp")
}

#[cfg(not(feature = "opentelemetry"))]
fn start<'a>(_: impl Iterator<Item = (&'a str, &'static str)>) -> Result<(), String> {
    Err(
        "this build lacks the Cargo feature `opentelemetry`; rebuild with it, or set \
         OTEL_TRACES_EXPORTER=none"
            .into(),
    )
}

#[cfg(not(feature = "opentelemetry"))]
pub(crate) async fn flush() {}

//! Reads the `OTEL_*` variables whose handling the SDK leaves to the application.

use std::env;

/// An environment variable that is set and not empty.
pub(super) struct Variable {
    pub(super) name: String,
    pub(super) value: String,
}

impl Variable {
    pub(super) fn get(name: &str) -> Option<Self> {
        let value = env::var_os(name)?.to_string_lossy().trim().to_owned();
        let name = name.to_owned();
        (!value.is_empty()).then_some(Self { name, value })
    }

    /// Returns the exporter's `option` for traces, or else the one for all signals.
    pub(super) fn otlp(option: &str) -> Option<Self> {
        Self::get(&format!("OTEL_EXPORTER_OTLP_TRACES_{option}"))
            .or_else(|| Self::get(&format!("OTEL_EXPORTER_OTLP_{option}")))
    }

    pub(super) fn is(&self, value: &str) -> bool {
        self.value.eq_ignore_ascii_case(value)
    }

    /// Logs `problem` without the value, which may be secret.
    pub(super) fn warn(&self, problem: &str) {
        tracing::warn!("invalid {}: {problem}", self.name);
    }
}

#[cfg(feature = "opentelemetry")]
impl Variable {
    pub(super) fn error(&self, problem: impl std::fmt::Display) -> String {
        format!("invalid {}: {problem}", self.name)
    }

    /// Returns `None` unless the value is a positive integer.
    pub(super) fn number(self) -> Option<u32> {
        self.value.parse().ok().filter(|&number| number > 0)
    }

    pub(super) fn millis(self) -> Option<std::time::Duration> {
        Some(std::time::Duration::from_millis(self.number()?.into()))
    }
}

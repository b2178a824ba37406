//! Reads `OTEL_*` variables. The SDK would ignore most invalid values silently.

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

    pub(super) fn is_true(&self) -> bool {
        if !self.is("true") && !self.is("false") {
            self.warn("expected `true` or `false`; using `false`");
        }
        self.is("true")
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

    pub(super) fn number(self) -> Option<u32> {
        let number = self.value.parse().ok().filter(|&number| number > 0);
        if number.is_none() {
            self.warn("expected a positive integer without a unit; using the default");
        }
        number
    }

    pub(super) fn millis(self) -> Option<std::time::Duration> {
        Some(std::time::Duration::from_millis(self.number()?.into()))
    }

    /// Parses `key=value,key=value` with percent-encoded values, and keeps what `is_valid` accepts.
    pub(super) fn pairs(&self, is_valid: impl Fn(&str, &str) -> bool) -> Vec<(String, String)> {
        let parse = |entry: &str| {
            let (key, value) = entry.split_once('=')?;
            let key = key.trim();
            let value = percent_encoding::percent_decode_str(value.trim())
                .decode_utf8()
                .ok()?;
            (!key.is_empty() && is_valid(key, &value)).then(|| (key.into(), value.into()))
        };

        let pairs: Vec<_> = self
            .value
            .split(',')
            .filter(|entry| !entry.trim().is_empty())
            .map(parse)
            .collect();
        if pairs.contains(&None) {
            self.warn("expected `key=value` pairs, separated by commas; ignoring other entries");
        }

        pairs.into_iter().flatten().collect()
    }
}

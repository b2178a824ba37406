//! Logging setup.

use std::io::{self, IsTerminal, Write};

use tracing_subscriber::{
    EnvFilter, field::MakeExt, filter::filter_fn, fmt, layer::SubscriberExt,
    util::SubscriberInitExt,
};

use crate::{app::config::ProcessConfig, sink::config::KINDS, telemetry::log::Escaped};

/// Logs text or JSON lines to stderr. The log level uses [`EnvFilter`] syntax.
pub(super) fn init(config: &ProcessConfig) {
    let builder = fmt()
        .with_env_filter(EnvFilter::new(&config.log_level))
        .with_ansi(io::stderr().is_terminal());
    let secret_filter = filter_fn(|metadata| !may_leak_secrets(metadata.target()));
    // Keep the global subscriber if one is already installed.
    let _ = if config.json_logs {
        builder
            .with_writer(|| JsonLine)
            .json()
            .flatten_event(true)
            .finish()
            .with(secret_filter)
            .try_init()
    } else {
        let fields = fmt::format::debug_fn(|writer, field, value| {
            let value = Escaped(format!("{value:?}"));
            match field.name() {
                "message" => write!(writer, "{value}"),
                name => write!(writer, "{name}={value}"),
            }
        });
        builder
            .with_writer(io::stderr)
            .fmt_fields(fields.delimited(" "))
            .finish()
            .with(secret_filter)
            .try_init()
    };
}

/// Writes one event to stderr. JSON itself escapes only the ASCII control characters.
struct JsonLine;

impl Write for JsonLine {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = format!("{}\n", Escaped(String::from_utf8_lossy(event).trim_end()));
        io::stderr().write_all(line.as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn may_leak_secrets(target: &str) -> bool {
    let mut prefixes = KINDS.iter().flat_map(|kind| kind.secret_log_targets);
    prefixes.any(|prefix| target.starts_with(prefix))
}

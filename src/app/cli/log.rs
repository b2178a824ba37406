//! Logging setup.

use std::io::IsTerminal;

use tracing_subscriber::{
    EnvFilter, filter::filter_fn, fmt, layer::SubscriberExt, util::SubscriberInitExt,
};

use crate::{app::config::ProcessConfig, sink::config::KINDS};

/// Logs text or JSON lines to stderr. The log level uses [`EnvFilter`] syntax.
pub(super) fn init(config: &ProcessConfig) {
    let builder = fmt()
        .with_env_filter(EnvFilter::new(&config.log_level))
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal());
    let secret_filter = filter_fn(|metadata| !may_leak_secrets(metadata.target()));
    // Keep the global subscriber if one is already installed.
    let _ = if config.json_logs {
        builder
            .json()
            .flatten_event(true)
            .finish()
            .with(secret_filter)
            .try_init()
    } else {
        builder.finish().with(secret_filter).try_init()
    };
}

fn may_leak_secrets(target: &str) -> bool {
    let mut prefixes = KINDS.iter().flat_map(|kind| kind.secret_log_targets);
    prefixes.any(|prefix| target.starts_with(prefix))
}

//! What the process tells while it runs: on standard error, a line each.

use std::io::IsTerminal;

use tracing_subscriber::{
    EnvFilter, filter::filter_fn, fmt, layer::SubscriberExt, util::SubscriberInitExt,
};

use crate::app::config::ProcessConfig;

/// Shows what is told from now on, as text for people or a JSON document a line, coloured on a terminal only.
/// The level may be all that <https://docs.rs/tracing-subscriber/latest/tracing_subscriber/filter/struct.EnvFilter.html>
/// describes.
pub(super) fn init(config: &ProcessConfig) {
    let builder = fmt()
        .with_env_filter(EnvFilter::new(&config.log_level))
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal());
    let secret_filter = filter_fn(|metadata| !may_leak_secrets(metadata.target()));
    // Where an application has its own, that one is kept.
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

/// Whether a line is from the client of the broker, which repeats what is sent byte by byte, messages and the password. No filter shows it;
/// what matters of it we say ourselves.
fn may_leak_secrets(target: &str) -> bool {
    target.starts_with("lapin") || target.starts_with("amq_protocol")
}

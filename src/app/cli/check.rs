//! The `check` command.

use std::process::ExitCode;

use clap::builder::styling::AnsiColor;
use serde_json::json;

use super::{
    failure::{CliError, CliResult},
    options::Options,
    output::Output,
    run::listen,
    status::severity_label,
    target::Target,
};
use crate::{
    app::{check::inspect, config::Config, health::is_served_at, outboxes::check_patterns},
    health::{
        Passed, assess,
        probe::{Probe, StartupFailure},
    },
    model::issue::IssueKind,
};

pub(super) async fn run(target: &Target, options: &Options) -> CliResult {
    let config = options.load_relay_config()?;
    let database = config.connect_fail_fast().await?;
    check_patterns(&database, &config).await?;

    let mut inspection = inspect(&database, &config, &target.names).await?;
    let mut failures = Vec::from_iter(check_listener(&config).await);
    if inspection.is_reachable {
        failures.extend(inspection.startup_failures(&config, &database).await);
    }
    inspection.observed.probes.push(Probe::Startup {
        outboxes: inspection.outboxes.len(),
        failures,
    });
    let report = assess(inspection.observed);

    let mut output = Output::best_effort(options.json);
    for Passed { subject, message } in &report.passed {
        let document = json!({ "severity": "ok", "subject": subject, "message": message });
        let text = format!("{subject}: {message}");
        output.labeled(&document, (AnsiColor::Green, "ok"), text)?;
    }
    for issue in &report.issues {
        output.labeled(issue, severity_label(issue), issue)?;
    }

    if !output.is_json {
        output.line(match (report.has_errors(), report.tally()) {
            (true, tally) => format!("The check failed, with {tally}."),
            (false, tally) if tally.is_empty() => "The check passed.".into(),
            (false, tally) => format!("The check passed, with {tally}."),
        })?;
    }

    if report.has_errors() {
        return Err(CliError::Reported(ExitCode::FAILURE));
    }
    Ok(())
}

/// Binds the `listen` address as `run` does. Passes if a relay already listens there, because
/// `check` usually runs beside the relay whose configuration it reads.
async fn check_listener(config: &Config) -> Option<StartupFailure> {
    let error = listen(config).await.err()?;
    (!is_served_at(config.process.listen?).await).then(|| StartupFailure {
        kind: IssueKind::Listener,
        outbox: None,
        cause: error.to_string(),
    })
}

//! The `check` command.

use std::process::ExitCode;

use clap::builder::styling::AnsiColor;
use serde_json::json;
use toa_outbox_core::{
    model::issue::{Issue, IssueKind, Severity},
    telemetry::command::CliCommand,
    util::text::plural,
};
use toa_outbox_relay::{
    admin::causes::find_causes,
    health::{
        Passed, Report, assess,
        probe::{Probe, StartupFailure},
    },
    tenants::{
        directory::Directory,
        overview::{Overview, TenantSummary},
    },
};

use super::{
    failure::{CliError, CliResult},
    options::Options,
    output::Output,
    run::listen,
    status::{Listing, print_causes, severity_label, tally},
    target::Target,
};
use crate::app::{check::inspect, config::Config, health::is_served_at, outboxes::check_patterns};

/// Prints each check that passed, each cause and each note. Fails if an issue is an error.
pub(super) async fn run(target: &Target, options: &Options) -> CliResult {
    let config = options.load_relay_config()?;
    let database = config
        .select_tenant(config.connect_fail_fast().await?)
        .await?;
    // Fail at once if a pattern in a sink's `events` can never match.
    check_patterns(&database, &config).await?;

    // Collect the raw results of the checks. `assess` turns them into passes and issues.
    let mut inspection = inspect(&database, &config, &target.names).await?;
    // Find what would keep `run` from starting: its listen address, and then the database.
    let mut failures: Vec<_> = check_listener(&config).await.into_iter().collect();
    if inspection.is_reachable {
        failures.extend(inspection.startup_failures(&config, &database).await);
    }
    inspection.observed.probes.push(Probe::Startup {
        outboxes: inspection.outboxes.len(),
        failures,
    });
    let failed_deliveries = inspection.failed_deliveries().await;
    let is_reachable = inspection.is_reachable;
    let mut report = assess(inspection.observed);
    if let Some(directory) = config.directory(&database)?.filter(|_| is_reachable) {
        check_tenants(&directory, &mut report).await;
    }
    let causes = find_causes(&report, &failed_deliveries);

    // Ignore a closed pipe, so that the exit code still reflects the check.
    let mut output = Output::best_effort(options.json);
    for Passed { subject, message } in &report.passed {
        let document = json!({ "severity": "ok", "subject": subject, "message": message });
        let text = format!("{subject}: {message}");
        output.labeled(&document, (AnsiColor::Green, "ok"), text)?;
    }
    print_causes(&mut output, &causes, target, Listing::Urgent)?;
    for note in report.notes() {
        output.labeled(note, severity_label(note), note)?;
    }

    if !output.is_json {
        output.line(conclusion(&report, &tally(&causes)))?;
    }

    if report.has_errors() {
        // The issues are already printed, so only set the exit code.
        return Err(CliError::Reported(ExitCode::FAILURE));
    }
    Ok(())
}

/// Adds what keeps a relay from finding the tenants, and the problems of each.
async fn check_tenants(directory: &Directory, report: &mut Report) {
    let issue = |severity, subject: &str, cause: String, remedy: &str| {
        Issue::new(IssueKind::Unobservable, severity, subject, cause, remedy)
    };
    let privileges = "give the relay the privileges in docs/guides/tenants-migration.md";

    if let Err(error) = directory.check_hints().await {
        let cause = format!("new rows are noticed late: {error}");
        report
            .issues
            .push(issue(Severity::Warning, "tenants", cause, privileges));
    }
    let overview = match Overview::load(directory).await {
        Ok(overview) => overview,
        Err(error) => {
            report.issues.push(issue(
                Severity::Error,
                "tenants",
                error.to_string(),
                privileges,
            ));
            return;
        }
    };

    if overview.tenants.is_empty() {
        let cause = "none exists, or this account may see none".to_owned();
        let remedy = "unless that is expected, correct the patterns in `tenants`";
        report
            .issues
            .push(issue(Severity::Warning, "tenants", cause, remedy));
    } else {
        report.passed.push(Passed {
            subject: "tenants".into(),
            message: format!("found {}", overview.tenants.len()),
        });
    }
    if overview.total.dead > 0 {
        let cause = format!("they have {}", plural(overview.total.dead, "dead letter"));
        let remedy = "run `toa-outbox status` to see which ones";
        report
            .issues
            .push(issue(Severity::Warning, "tenants", cause, remedy));
    }
    // None of these keeps a relay from starting, so none fails the check.
    let warnings = overview.issues.into_iter().map(|mut shared| {
        shared.severity = shared.severity.min(Severity::Warning);
        shared
    });
    report.issues.extend(warnings);

    for TenantSummary {
        tenant, problem, ..
    } in overview.tenants
    {
        if let Some(problem) = problem {
            let check = CliCommand::new("check").option("--tenant", &tenant);
            let subject = format!("tenant {tenant}");
            let remedy = format!("run `{check}` for details");
            report
                .issues
                .push(issue(Severity::Warning, &subject, problem, &remedy));
        }
    }
}

fn conclusion(report: &Report, tally: &str) -> String {
    if report.has_errors() {
        format!("The check failed, with {tally}.")
    } else if tally.is_empty() {
        "The check passed.".into()
    } else {
        format!("The check passed, with {tally}.")
    }
}

/// Binds the `listen` address as `run` does. Passes if a relay already listens there, because
/// `check` usually runs beside the relay whose configuration it reads.
async fn check_listener(config: &Config) -> Option<StartupFailure> {
    let error = listen(config).await.err()?;
    if is_served_at(config.process.listen?).await {
        return None;
    }

    Some(StartupFailure {
        kind: IssueKind::Listener,
        outbox: None,
        cause: error.to_string(),
    })
}

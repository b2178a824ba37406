//! The `check` command.

use std::process::ExitCode;

use clap::builder::styling::AnsiColor;

use super::{
    failure::{CliError, CliResult},
    options::Options,
    output::{Output, colored},
    target::Target,
};
use crate::admin::check::{Level, check};

pub(super) async fn run(target: &Target, options: &Options) -> CliResult {
    let config = options.load_relay_config()?;
    let database = config.connect_fail_fast().await?;
    let findings = check(&database, &config.topology(), &target.names).await?.0;
    let mut output = Output::best_effort(options.json);
    for finding in &findings {
        let level = match finding.level {
            Level::Ok => colored(AnsiColor::Green, "ok"),
            Level::Warning => colored(AnsiColor::Yellow, "warning"),
            Level::Error => colored(AnsiColor::Red, "error"),
        };
        let remedy = finding.remedy.as_ref();
        let remedy = remedy.map_or_else(String::new, |remedy| format!("; {remedy}"));
        // Server errors may contain newlines.
        let text = format!("{}: {}{remedy}", finding.subject, finding.message).replace('\n', " ");
        output.print(finding, format_args!("{level}: {text}"))?;
    }
    if findings.iter().any(|finding| finding.level == Level::Error) {
        return Err(CliError::Reported(ExitCode::FAILURE));
    }
    Ok(())
}

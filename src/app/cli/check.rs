//! `check`: what is wrong, and how to mend it.

use std::process::ExitCode;

use clap::builder::styling::AnsiColor;

use super::{
    failure::{Failure, Outcome},
    options::Options,
    output::{Output, coloured},
    target::Target,
};
use crate::admin::check::{Findings, Level, check};

pub(super) async fn run(target: &Target, options: &Options) -> Outcome {
    let configuration = options.configuration()?;
    let database = configuration.impatient().await?;
    let findings = check(&database, &configuration.topology(), &target.names).await?;
    tell(&findings, Output::to_whoever_reads(options.json))
}

fn tell(findings: &Findings, mut output: Output) -> Outcome {
    for finding in &findings.0 {
        let level = match finding.level {
            Level::Ok => coloured(AnsiColor::Green, "ok"),
            Level::Warning => coloured(AnsiColor::Yellow, "warning"),
            Level::Wrong => coloured(AnsiColor::Red, "wrong"),
        };
        let remedy = finding.remedy.as_ref();
        let remedy = remedy.map_or_else(String::new, |remedy| format!("; {remedy}"));
        // What a server says may have lines of its own.
        let text = format!("{}: {}{remedy}", finding.subject, finding.finding).replace('\n', " ");
        output.print(finding, format_args!("{level}: {text}"))?;
    }
    let is_wrong = findings.0.iter().any(|one| one.level == Level::Wrong);
    match is_wrong {
        true => Err(Failure::Said(ExitCode::FAILURE)),
        false => Ok(()),
    }
}

//! `completions`: what a shell needs to complete the command line.

use clap::CommandFactory;
use clap_complete::Shell;

use super::{Cli, failure::CliResult, output::Output};

pub(super) fn run(shell: Shell) -> CliResult {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "toa-outbox", &mut script);
    // For bash it calls the commands of a program with a hyphen in its name by two names, one where they are set and
    // another where they are looked up (clap-rs/clap#6421).
    let script = String::from_utf8_lossy(&script);
    let script = script.replace("toa__subcmd__outbox", "toa__outbox");
    Ok(Output::new(false).line(script.trim_end())?)
}

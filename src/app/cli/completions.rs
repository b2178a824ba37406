//! The `completions` command.

use clap_complete::Shell;

use super::{failure::CliResult, help, output::Output};

pub(super) fn run(shell: Shell) -> CliResult {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut help::command(), "toa-outbox", &mut script);

    // Work around clap-rs/clap#6421: for a binary name with a hyphen, the bash script sets and
    // looks up subcommands under different names.
    let script = String::from_utf8_lossy(&script).replace("toa__subcmd__outbox", "toa__outbox");
    Ok(Output::text().verbatim(script.trim_end())?)
}

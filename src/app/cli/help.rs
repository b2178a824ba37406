//! Suggests a first command, and limits each command's help to the global options that it uses.

use clap::{Command, CommandFactory};

use super::{Cli, options::uses};

const EXIT_CODES: &str = "Exit codes:
  0  success, including Ctrl-C for long-running commands
  1  the command failed, or `check` found an error
  2  invalid arguments or configuration";

const FIRST_COMMAND: &str = if cfg!(feature = "sqlite") {
    "New here? Run `toa-outbox demo`, which needs no database or broker."
} else {
    "New here? Run `toa-outbox check --store URL` to test your database."
};

/// Returns the command-line definition. Every command accepts all global options, so that one set
/// of arguments works for all of them, but its help hides those that have no effect on it.
pub(super) fn command() -> Command {
    let root = Cli::command();
    // The help is longer than a screen. A pager shows its start, and a terminal its end.
    let about = root
        .get_about()
        .map(ToString::to_string)
        .unwrap_or_default();
    let root = root
        .about(format!("{about}\n\n{FIRST_COMMAND}"))
        .after_help(format!("{EXIT_CODES}\n\n{FIRST_COMMAND}"));

    let globals: Vec<_> = root.get_arguments().cloned().collect();
    root.mut_subcommands(|command| {
        let name = command.get_name().to_owned();
        let unused = globals
            .iter()
            .filter(|option| !uses(&name, option.get_id().as_str()));
        // A command's own argument takes the place of the global one with the same id.
        command.args(unused.map(|option| option.clone().hide(true)))
    })
}

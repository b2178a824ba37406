//! Limits each command's help to the global options that it uses.

use clap::{Command, CommandFactory};

use super::{Cli, options::uses};

/// Returns the command-line definition. Every command accepts all global options, so that one set
/// of arguments works for all of them, but its help hides those that have no effect on it.
pub(super) fn command() -> Command {
    let root = Cli::command();
    let globals = Vec::from_iter(root.get_arguments().cloned());
    root.mut_subcommands(|command| {
        let name = command.get_name().to_owned();
        let unused = globals
            .iter()
            .filter(|it| !uses(&name, it.get_id().as_str()));
        // A command's own argument takes the place of the global one with the same id.
        command.args(unused.map(|option| option.clone().hide(true)))
    })
}

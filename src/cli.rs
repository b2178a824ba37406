//! What can be said on the command line. Exit codes: 0 done, 1 failed, 2 wrong usage or settings.

mod check;
mod completions;
mod config;
mod console;
mod dead;
mod failure;
mod failures;
mod init;
mod log;
mod options;
mod output;
mod publish;
mod rows;
mod run;
mod sinks;
mod status;
mod tail;
mod target;

use std::process::ExitCode;

use clap::{Parser, Subcommand, error::ErrorKind};
use clap_complete::Shell;

use crate::config::masked;
use failure::{Outcome, say};
use options::Options;
use target::Target;

/// A transactional outbox for MongoDB.
#[derive(Parser)]
#[command(
    version,
    about,
    after_help = "Exit codes:
  0  done, or ended by Ctrl-C where that is the way to end it
  1  failed, or something is wrong
  2  the command line or a setting cannot be used"
)]
struct Cli {
    #[command(flatten)]
    options: Options,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Publish the rows of services that write them themselves, until it is told to stop.
    ///
    /// Follows every outbox collection of the database, new ones as they appear; where components are declared in the
    /// configuration file, those. SIGTERM and SIGINT stop it: what is in flight is waited for, at most 10 s. A second
    /// signal ends it at once.
    #[command(after_help = "Examples:
  toa-outbox run --mongodb 'mongodb://localhost/tea?replicaSet=rs0' --amqp amqp://localhost
  toa-outbox run --config toa-outbox.toml --listen 9464 --log json")]
    Run,
    /// Show what waits, what failed and why, and send it again, in a browser; `run --listen` shows the same.
    ///
    /// Anybody on this machine may look. To act, or to look from elsewhere, takes a token: see --console-tokens.
    #[command(after_help = "Example:
  toa-outbox console --mongodb 'mongodb://localhost/tea?replicaSet=rs0'")]
    Console,
    /// Show the effective settings and where each came from.
    ///
    /// Connects to nothing. Passwords are not shown.
    #[command(after_help = "Example:
  toa-outbox config --config toa-outbox.toml --json")]
    Config,
    Init(init::Init),
    /// Say what is wrong and how to mend it: settings, servers, rights, indexes, rows, replicas.
    ///
    /// Nothing is changed, neither in the database nor at the broker. Ends with 1 if something is wrong; a warning is
    /// not.
    #[command(after_help = "Example:
  toa-outbox check --mongodb 'mongodb://localhost/tea?replicaSet=rs0' --amqp amqp://localhost")]
    Check(Target),
    /// Show what waits in each component, for how long, and who sees to it.
    ///
    /// Unpublished rows are counted one by one: a million take some seconds. The number of published rows is an estimate. If replicas know
    /// different labels, several can own the same lane. The broker is asked where --amqp or TOA_OUTBOX_AMQP says where it is.
    #[command(after_help = "Example:
  toa-outbox status --json | jq 'select(.oldestSeconds > 60)'")]
    Status(Target),
    List(rows::List),
    /// Show a row and the messages it renders to. Nothing is sent.
    #[command(after_help = "Example:
  toa-outbox show 0190163d-8694-739b-8f0c-1d3a9d2b6c11")]
    Show(rows::OneRow),
    /// Show what became of a row: to each sink by name and label, whether it is done, owed, dead, or never was owed.
    ///
    /// A message that is owed says when it is tried next, how often it has failed, and why. Done means that nothing is owed any more. A label
    /// whose condition does not hold is skipped, or done where that condition is not known here.
    #[command(after_help = "Example:
  toa-outbox deliveries 0190163d-8694-739b-8f0c-1d3a9d2b6c11")]
    Deliveries(rows::OneRow),
    Publish(publish::Publish),
    Tail(tail::Tail),
    /// Show why deliveries fail, one line for all that failed alike, the largest number first.
    ///
    /// LOOK AT says what to look at first: the destination, if nothing has arrived since; the message, if others have. Rows are counted up to
    /// 10 000 of a kind.
    #[command(after_help = "Example:
  toa-outbox failures --json | jq 'select(.state == \"dead\")'")]
    Failures(Target),
    #[command(subcommand)]
    Sinks(sinks::Sinks),
    #[command(subcommand)]
    Dead(dead::Dead),
    /// Print a script that completes commands and options.
    #[command(after_help = "Example:
  toa-outbox completions bash > /etc/bash_completion.d/toa-outbox")]
    Completions {
        shell: Shell,
    },
}

/// The whole program.
pub fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return refuse(&error),
    };
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            say(&format!("cannot start: {error}"));
            return ExitCode::FAILURE;
        }
    };
    let outcome = runtime.block_on(cli.run());
    // MongoDB's driver panics where one of its tasks is dropped while another still needs it. They end with the process.
    std::mem::forget(runtime);
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

impl Cli {
    async fn run(self) -> Outcome {
        let options = &self.options;
        match self.command {
            Command::Run => run::run(options).await,
            Command::Console => console::run(options).await,
            Command::Config => config::run(options),
            Command::Init(init) => init.run(options).await,
            Command::Check(target) => check::run(&target, options).await,
            Command::Status(target) => status::run(&target, options).await,
            Command::List(list) => list.run(options).await,
            Command::Show(row) => row.show(options).await,
            Command::Deliveries(row) => row.deliveries(options).await,
            Command::Publish(publish) => publish.run(options).await,
            Command::Tail(tail) => tail.run(options).await,
            Command::Failures(target) => failures::run(&target, options).await,
            Command::Sinks(sinks) => sinks.run(options).await,
            Command::Dead(dead) => dead.run(options).await,
            Command::Completions { shell } => completions::run(shell),
        }
    }
}

/// Help and version as they are, and what is wrong on one line: clap repeats an argument, which may be a connection
/// string in the wrong place.
fn refuse(error: &clap::Error) -> ExitCode {
    let is_help = error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
    if is_help || !error.use_stderr() {
        // A closed pipe is nobody's fault.
        let _ = error.print();
        return ExitCode::from(if is_help { 2 } else { 0 });
    }
    let text = error.render().to_string();
    let said = text.split("\nUsage:").next().unwrap_or_default();
    let lines = said.lines().map(str::trim);
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with("For more information"));
    // Where a list follows, its heading ends with a colon.
    let line = lines.collect::<Vec<_>>().join("; ").replace(":; ", ": ");
    let line = line.strip_prefix("error: ").unwrap_or(&line);
    say(&format!("{}; --help tells what there is", masked(line)));
    ExitCode::from(2)
}

//! What can be said on the command line. Exit codes: 0 done, 1 failed, 2 wrong usage or settings.

mod check;
mod completions;
mod config;
mod console;
mod failure;
mod init;
mod log;
mod options;
mod output;
mod replay;
mod rows;
mod run;
mod sinks;
mod status;
mod tail;
mod target;

use std::process::ExitCode;

use clap::{Parser, Subcommand, error::ErrorKind};
use clap_complete::Shell;

use crate::{
    admin::{limits::Limits, replay::Operation},
    app::config::mask_uris,
};
use failure::{CliResult, print_stderr};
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
  toa-outbox run --config toa-outbox.toml --listen 9464 --log-format json")]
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
    /// Show the backlog, the running relays, the sinks and why deliveries fail.
    ///
    /// Unpublished rows are counted one by one: a million take some seconds. The number of published rows is an estimate. If replicas know
    /// different labels, several can own the same lane. The broker is asked where --amqp or TOA_OUTBOX_AMQP says where it is.
    #[command(after_help = "Example:
  toa-outbox status --json | jq 'select(.oldestSeconds > 60)'")]
    Status(Target),
    /// List rows, oldest first; by default the outstanding ones.
    #[command(after_help = "Examples:
  toa-outbox list --component tea.pots --older-than 5m
  toa-outbox list --state dead --sink billing --newest")]
    List(rows::Selector),
    /// Show a row, the state of each of its deliveries, and its rendered messages.
    #[command(after_help = "Example:
  toa-outbox show 0190163d-8694-739b-8f0c-1d3a9d2b6c11")]
    Show {
        /// The row id, as printed by `list`
        id: String,
        #[command(flatten)]
        target: Target,
    },
    /// Have the relays send deliveries again; by default the dead letters.
    ///
    /// Dead and delivered deliveries become outstanding. An outstanding delivery only has its
    /// backoff cleared, and keeps its order and schedule. An id without --sink, --label or --state
    /// replays the row's unfinished deliveries, or all of them if the row is fully delivered.
    /// Exits with 1 if a row given by id was not changed.
    #[command(after_help = "Examples:
  toa-outbox replay 0190163d-8694-739b-8f0c-1d3a9d2b6c11 --sink amqp
  toa-outbox replay --sink billing --since 2h --limit 0 --canary --approval OPS-17
  toa-outbox replay --sink billing --state retrying --limit 0")]
    Replay {
        #[command(flatten)]
        args: replay::ReplayArgs,
        #[command(flatten)]
        limits: Limits,
    },
    /// Permanently discard dead letters.
    ///
    /// A row with no outstanding or dead deliveries left expires after the retention period.
    /// Exits with 1 if a row given by id was not changed.
    #[command(after_help = "Example:
  toa-outbox discard --sink billing --until 90d --dry-run")]
    Discard(replay::ReplayArgs),
    Tail(tail::Tail),
    #[command(subcommand)]
    Sinks(sinks::SinksCommand),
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
        Err(error) => return report_usage_error(&error),
    };
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            print_stderr(&format!("cannot start: {error}"));
            return ExitCode::FAILURE;
        }
    };
    let result = runtime.block_on(cli.run());
    // MongoDB's driver panics where one of its tasks is dropped while another still needs it. They end with the process.
    std::mem::forget(runtime);
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

impl Cli {
    async fn run(self) -> CliResult {
        let options = &self.options;
        match self.command {
            Command::Run => run::run(options).await,
            Command::Console => console::run(options).await,
            Command::Config => config::run(options),
            Command::Init(init) => init.run(options).await,
            Command::Check(target) => check::run(&target, options).await,
            Command::Status(target) => status::run(&target, options).await,
            Command::List(selector) => rows::list(&selector, options).await,
            Command::Show { id, target } => rows::show(&id, &target, options).await,
            Command::Replay { args, limits } => args.run(Operation::Replay, &limits, options).await,
            Command::Discard(args) => {
                args.run(Operation::Discard, &Limits::default(), options)
                    .await
            }
            Command::Tail(tail) => tail.run(options).await,
            Command::Sinks(sinks) => sinks.run(options).await,
            Command::Completions { shell } => completions::run(shell),
        }
    }
}

/// Help and version as they are, and what is wrong on one line: clap repeats an argument, which may be a connection
/// string in the wrong place.
fn report_usage_error(error: &clap::Error) -> ExitCode {
    let is_help = error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
    if is_help || !error.use_stderr() {
        // A closed pipe is nobody's fault.
        let _ = error.print();
        return ExitCode::from(if is_help { 2 } else { 0 });
    }
    let text = error.render().to_string();
    let message = text.split("\nUsage:").next().unwrap_or_default();
    let lines = message.lines().map(str::trim);
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with("For more information"));
    // Where a list follows, its heading ends with a colon.
    let line = lines.collect::<Vec<_>>().join("; ").replace(":; ", ": ");
    let line = line.strip_prefix("error: ").unwrap_or(&line);
    print_stderr(&format!("{}; --help tells what there is", mask_uris(line)));
    ExitCode::from(2)
}

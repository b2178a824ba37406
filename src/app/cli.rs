//! The command-line interface.

mod check;
mod completions;
mod config;
mod console;
#[cfg(feature = "sqlite")]
mod demo;
mod failure;
mod filter;
mod help;
mod init;
mod log;
mod options;
mod output;
mod replay;
mod rows;
mod run;
mod signals;
mod sinks;
mod status;
mod tail;
mod target;

use std::process::ExitCode;

use clap::{
    FromArgMatches, Parser, Subcommand,
    error::{ContextKind, ContextValue, ErrorKind},
};
use clap_complete::Shell;
use toa_outbox_core::settings::keys::{flag_name, successor_hint};
use toa_outbox_relay::admin::{limits::ActionLimits, replay::RowAction};

use crate::app::config::mask_uris;
use failure::{CliResult, USAGE_EXIT_CODE, print_stderr};
use options::Options;
use target::Target;

/// A transactional outbox for MongoDB, PostgreSQL, MySQL and SQLite.
#[derive(Parser)]
#[command(version, about)]
struct Cli {
    #[command(flatten)]
    options: Options,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the relay.
    ///
    /// Delivers the outboxes of the components declared in the configuration file or, if there are
    /// none, every current and future outbox in the database. On SIGTERM or SIGINT, waits up to 10s
    /// for in-flight deliveries. A second signal exits immediately.
    #[command(after_help = "Examples:
  toa-outbox run --store 'mongodb://localhost/tea?replicaSet=rs0' --amqp amqp://localhost
  toa-outbox run --config toa-outbox.toml --listen 9464 --log-format json")]
    Run,
    /// Serve the web console without running a relay.
    ///
    /// The console shows the backlog and failures, and can replay deliveries. `run --listen` serves
    /// it too. Actions and remote access require a token; see --console-tokens.
    #[command(after_help = "Example:
  toa-outbox console --store 'mongodb://localhost/tea?replicaSet=rs0'")]
    Console,
    /// Show the effective settings and where each came from.
    ///
    /// Does not connect to any server. Passwords are masked.
    #[command(after_help = "Example:
  toa-outbox config --config toa-outbox.toml --json")]
    Config,
    Init(init::Init),
    /// Check the configuration, servers, privileges, indexes, rows and instances.
    ///
    /// Suggests remedies, but changes nothing. Exits with 1 on errors, and 0 on warnings alone.
    #[command(after_help = "Example:
  toa-outbox check --store 'mongodb://localhost/tea?replicaSet=rs0' --amqp amqp://localhost")]
    Check(Target),
    /// Show the backlog, the running relays, the sinks and why deliveries fail.
    ///
    /// Counts the whole backlog, which takes a few seconds per million rows. The count of delivered
    /// and skipped rows is an estimate. Also probes the broker, if one is configured.
    #[command(after_help = "Example:
  toa-outbox status --json | jq 'select(.oldestSeconds > 60)'")]
    Status {
        #[command(flatten)]
        target: Target,
        /// List every cause of failure, and every outbox, sink, instance and broker node
        #[arg(long)]
        all: bool,
    },
    /// List rows, oldest first; by default the backlog, or any by id, --key or --where.
    #[command(after_help = "Examples:
  toa-outbox list --outbox tea.pots --older-than 5m
  toa-outbox list --where payload.orderId=42
  toa-outbox list --state dead --sink billing --newest")]
    List(rows::Selector),
    /// Show what happened to an event on each sink, then its messages and its payload.
    #[command(after_help = "Example:
  toa-outbox show 0190163d-8694-739b-8f0c-1d3a9d2b6c11")]
    Show {
        /// The row id, as printed by `list`
        id: String,
        #[command(flatten)]
        target: Target,
    },
    /// Replay the deliveries selected by row ids, --sink or --state.
    ///
    /// Dead and delivered deliveries become pending. A retrying delivery only has its
    /// backoff cleared, and keeps its order and schedule. An id without --sink, --event or --state
    /// replays the row's unfinished deliveries, or else its skipped ones, or else all of them.
    /// Without ids or --state, selects the dead letters of --sink. Exits with 1 if a row given by
    /// id was not changed.
    ///
    /// Also ends the backoff of the selected sinks on all instances, such as a Retry-After delay.
    #[command(after_help = "Examples:
  toa-outbox replay 0190163d-8694-739b-8f0c-1d3a9d2b6c11 --sink amqp
  toa-outbox replay --sink billing --since 2h --canary --approval OPS-17
  toa-outbox replay --sink billing --state retrying")]
    Replay {
        #[command(flatten)]
        args: replay::ReplayArgs,
        #[command(flatten)]
        limits: replay::LimitArgs,
    },
    /// Discard deliveries, marking them as skipped.
    ///
    /// Selects dead letters by default. A row id also selects a row that is unreadable, scheduled
    /// or unroutable and, with --sink, its backlog. --state selects those in bulk.
    /// Discarding from the backlog holds the sink for some seconds.
    ///
    /// A row that is delivered or skipped on every sink expires after the retention period.
    /// Exits with 1 if a row given by id was not changed.
    #[command(after_help = "Example:
  toa-outbox discard --sink billing --until 90d --dry-run")]
    Discard(replay::ReplayArgs),
    Tail(tail::Tail),
    #[command(subcommand)]
    Sinks(sinks::SinksCommand),
    /// Stage an incident to resolve in the console; needs no server.
    ///
    /// A webhook fails some ordered events, and a printed link signs you in to repair that. Uses a
    /// temporary SQLite database, and ignores the configuration file, TOA_* variables and all
    /// global options except --listen. Runs until Ctrl-C.
    #[cfg(feature = "sqlite")]
    #[command(after_help = "Example:
  toa-outbox demo --events 100")]
    Demo {
        /// Write this many events, resolve the incident unattended and exit; with 1 if an event is
        /// lost or out of order
        #[arg(long, value_name = "COUNT")]
        events: Option<usize>,
    },
    /// Print a shell completion script.
    #[command(after_help = "Example:
  toa-outbox completions bash > /etc/bash_completion.d/toa-outbox")]
    Completions {
        shell: Shell,
    },
}

/// Runs the `toa-outbox` binary with the arguments of the current process.
///
/// Returns 0 on success, 1 on failure, and 2 for invalid arguments or configuration.
pub fn main() -> ExitCode {
    let cli = match help::command()
        .try_get_matches()
        .and_then(|matches| Cli::from_arg_matches(&matches))
    {
        Ok(cli) => cli,
        Err(error) => return report_usage_error(&error),
    };

    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            print_stderr(&format!("failed to start the async runtime: {error}"));
            return ExitCode::FAILURE;
        }
    };

    let result = runtime.block_on(cli.run());
    // Leak the runtime: the MongoDB driver panics if one of its tasks is dropped while another
    // still depends on it.
    std::mem::forget(runtime);

    let code = match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    };
    log::flush();
    code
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
            Command::Status { target, all } => status::run(&target, all, options).await,
            Command::List(selector) => rows::list(selector, options).await,
            Command::Show { id, target } => rows::show(&id, &target, options).await,
            Command::Replay { args, limits } => {
                args.run(RowAction::Replay, &limits.into(), options).await
            }
            Command::Discard(args) => {
                args.run(RowAction::Discard, &ActionLimits::default(), options)
                    .await
            }
            Command::Tail(tail) => tail.run(options).await,
            Command::Sinks(sinks) => sinks.run(options).await,
            #[cfg(feature = "sqlite")]
            Command::Demo { events } => demo::run(events, options).await,
            Command::Completions { shell } => completions::run(shell),
        }
    }
}

/// Prints help and version output unchanged, and usage errors on one line. Masks URIs, because clap
/// echoes arguments, which may include a misplaced connection string.
fn report_usage_error(error: &clap::Error) -> ExitCode {
    let is_help = error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
    if is_help || !error.use_stderr() {
        // Ignore a closed pipe.
        let _ = error.print();
        return ExitCode::from(if is_help { USAGE_EXIT_CODE } else { 0 });
    }

    if let Some(ContextValue::String(flag)) = error.get(ContextKind::InvalidArg)
        && let Some(name) = flag.strip_prefix("--")
        && let Some(hint) = successor_hint(&name.replace('-', "_"), flag_name)
    {
        print_stderr(&format!("unexpected argument '{flag}': {hint}"));
        return ExitCode::from(USAGE_EXIT_CODE);
    }

    let text = error.render().to_string();
    let message = text.split("\nUsage:").next().unwrap_or_default();
    let lines: Vec<_> = message
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with("For more information"))
        .collect();
    // Do not put a separator between a list's heading and its first item.
    let line = lines.join("; ").replace(":; ", ": ");
    let problem = line.strip_prefix("error: ").unwrap_or(&line);

    print_stderr(&format!("{}; see --help", mask_uris(problem)));
    ExitCode::from(USAGE_EXIT_CODE)
}

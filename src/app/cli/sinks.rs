//! The `sinks pause`, `sinks resume`, `sinks forget`, `sinks narrow` and `sinks remove` commands.

mod narrow;
mod removal;
mod remove;

use clap::Subcommand;
use serde_json::json;
use toa_outbox_relay::admin::{
    limits::ActionLimits,
    sinks::{self, UnknownSink},
};
use tokio_util::sync::CancellationToken;

use super::{
    failure::{CliError, CliResult},
    options::{Options, actor},
    output::Output,
    replay::LimitArgs,
    signals::Signals,
    target::Target,
};
use crate::app::outboxes::Outboxes;

/// Pause, resume, narrow or remove a sink, or forget its consumers.
///
/// Changes are stored in the database. Every instance applies them within one poll interval.
#[derive(Subcommand)]
#[command(after_help = "Example:
  toa-outbox sinks pause billing --reason 'the ledger is being migrated'")]
pub(super) enum SinksCommand {
    /// Pause delivery to a sink.
    ///
    /// Instances stop within one poll interval. The backlog is kept until the sink is
    /// resumed. Pausing an already paused sink has no effect. A sink of the configuration can be
    /// paused before its first start.
    #[command(after_help = "Example:
  toa-outbox sinks pause billing --reason 'the ledger is being migrated'")]
    Pause {
        /// The sink name, as printed by `status`
        name: String,
        /// The reason, shown by `status` and the console
        #[arg(long, value_name = "TEXT", default_value = "by an operator")]
        reason: String,
        /// Accept a sink that is neither registered nor in this configuration
        #[arg(long)]
        new: bool,
    },
    /// Resume delivery to a paused sink.
    ///
    /// Delivery restarts within one poll interval. The circuit id ensures that you lift only the
    /// pause you reviewed. --max-rows and --max-bytes are preconditions, and a backlog of 10,000
    /// rows or more always fails them. With --canary, a relay sends one message now, and the sink
    /// stays paused unless it is delivered. With --max-time, the command waits for the backlog to
    /// drain, and restores the pause after that time or on Ctrl-C.
    #[command(mut_arg("max_rows", |arg| arg.help("Resume only if the backlog has at most this many rows")))]
    #[command(mut_arg("max_bytes", |arg| arg.help("Resume only if the backlog has at most this many bytes")))]
    #[command(after_help = "Example:
  toa-outbox sinks resume billing --circuit 0190163d8694739b8f0c1d3a9d2b6c11 --canary")]
    Resume {
        /// The sink name, as printed by `status`
        name: String,
        /// The circuit id of the pause, as printed by `status`
        #[arg(long, value_name = "ID")]
        circuit: String,
        #[command(flatten)]
        limits: LimitArgs,
    },
    /// Declare that nobody wants the messages of an exchange, now or in future.
    ///
    /// The messages that wait for a consumer there are skipped, and so are later ones that reach no
    /// queue, unless the sink is mandatory. Their rows then expire. If the exchange is missing,
    /// instances create it again. The next message that reaches a queue undoes this.
    #[command(after_help = "Example:
  toa-outbox sinks forget amqp shop.orders.placed")]
    Forget {
        /// The sink name, as printed by `status`
        name: String,
        /// The partitions as printed by `status`; an exchange includes all its routing keys
        #[arg(value_name = "EXCHANGE", required = true)]
        partitions: Vec<String>,
    },
    /// Stop keeping the events that no running instance of a sink selects.
    ///
    /// Run this after you have rolled out narrower `events`. It prints what would be dropped, and
    /// drops it with --yes. It refuses unless instances of the sink are running, and all of them
    /// select the same events. Dead letters are kept.
    #[command(after_help = "Example:
  toa-outbox sinks narrow billing --yes")]
    Narrow(narrow::NarrowArgs),
    /// Remove an unused sink, and drop its backlog.
    ///
    /// Its pending and retrying deliveries become skipped. Dead letters are kept. A
    /// relay that is still configured with the sink registers it again.
    #[command(after_help = "Example:
  toa-outbox sinks remove billing --dry-run")]
    Remove(remove::RemoveArgs),
}

impl SinksCommand {
    pub(super) async fn run(self, options: &Options) -> CliResult {
        match self {
            Self::Pause { name, reason, new } => pause(&name, &reason, new, options).await,
            Self::Resume {
                name,
                circuit,
                limits,
            } => resume(&name, &circuit, &limits.into(), options).await,
            Self::Forget { name, partitions } => forget(&name, &partitions, options).await,
            Self::Narrow(args) => narrow::run(&args, options).await,
            Self::Remove(args) => remove::run(&args, options).await,
        }
    }
}

/// The relays may have another `interval` than this process.
const SOON: &str = "within a poll interval (5s by default)";

async fn pause(name: &str, reason: &str, may_be_new: bool, options: &Options) -> CliResult {
    let config = options.load_config()?;
    let unknown = if may_be_new || config.selectors().any(|(sink, _)| sink == name) {
        UnknownSink::Accept
    } else {
        UnknownSink::Refuse
    };
    let database = config.connect().await?;
    let (pause, is_new) = sinks::pause(&database, name, reason, unknown, Some(&actor())).await?;

    let circuit = &pause.circuit;
    let reason = &pause.reason;
    let document = json!({ "sink": name, "circuit": circuit, "reason": reason, "done": is_new });
    let status = if is_new {
        format!("paused, instances stop {SOON}")
    } else {
        format!("already paused: {reason}")
    };
    let mut resume = pause.resume_command(name);
    if let Some(tenancy) = database.tenancy() {
        resume = resume.option("--tenant", &tenancy.tenant);
    }
    let text = format!("{name}: {status}; to resume it: {resume}");
    Ok(Output::best_effort(options.json).print(&document, text)?)
}

async fn resume(name: &str, circuit: &str, limits: &ActionLimits, options: &Options) -> CliResult {
    let config = options.load_config()?;
    let outboxes = if config.process.tenants.is_some() {
        Outboxes::find(&config.connect().await?, &config, &[]).await?
    } else {
        Target::default().open(options).await?.1
    };
    let stop = CancellationToken::new();
    let mut signals = Signals::new();
    // The first signal asks the action to stop, and the second one abandons it.
    let interrupt = async {
        signals.next().await;
        stop.cancel();
        signals.second().await;
    };

    let actor = actor();
    let tenants = config.directory(&outboxes.database)?;
    let action = sinks::resume(
        outboxes.operator(),
        tenants.as_ref(),
        name,
        circuit,
        limits,
        Some(&actor),
        &stop,
    );
    let is_resumed = tokio::select! {
        result = action => result?,
        () = interrupt => {
            let problem = "interrupted; `toa-outbox status` shows whether the sink is paused";
            return Err(CliError::Failed(problem.into()));
        }
    };

    let status = if is_resumed {
        &format!("resumed, delivery restarts {SOON}")
    } else {
        "not paused, nothing to do"
    };
    let document = json!({ "sink": name, "done": is_resumed });
    let mut output = Output::best_effort(options.json);
    Ok(output.print(&document, format_args!("{name}: {status}"))?)
}

async fn forget(name: &str, partitions: &[String], options: &Options) -> CliResult {
    let config = options.load_config()?;
    let database = config.connect().await?;
    let tenants = config.directory(&database)?;
    sinks::forget(&database, tenants.as_ref(), name, partitions, &actor()).await?;

    let document = json!({ "sink": name, "forgotten": partitions, "done": true });
    let text = format!(
        "{name}: messages that reach no queue in {} are skipped; instances apply this {SOON}",
        partitions.join(", ")
    );
    Ok(Output::best_effort(options.json).print(&document, text)?)
}

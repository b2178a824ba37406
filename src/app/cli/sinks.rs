//! The `sinks pause`, `sinks resume`, `sinks forget` and `sinks remove` commands.

use clap::Subcommand;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::{
    failure::CliResult,
    options::Options,
    output::{Column, Output, or_dash},
    target::Target,
};
use crate::admin::{
    Date, Outboxes, format_millis, format_secs,
    limits::Limits,
    sinks::{self, RemovalReport, RemoveArgs, SinkStatus},
};

/// Pause, resume or remove a sink, or forget its consumers.
///
/// Changes are stored in the database. Every instance applies them within TOA_OUTBOX_INTERVAL.
#[derive(Subcommand)]
#[command(after_help = "Example:
  toa-outbox sinks pause billing --reason 'the ledger is being migrated'")]
pub(super) enum SinksCommand {
    /// Pause delivery to a sink.
    ///
    /// Instances stop within TOA_OUTBOX_INTERVAL. Outstanding rows are kept until the sink is
    /// resumed. Pausing an already paused sink has no effect.
    #[command(after_help = "Example:
  toa-outbox sinks pause billing --reason 'the ledger is being migrated'")]
    Pause {
        /// The sink name, as printed by `status`
        name: String,
        /// The reason, shown by `status` and the console
        #[arg(long, value_name = "TEXT", default_value = "by an operator")]
        reason: String,
    },
    /// Resume delivery to a paused sink.
    ///
    /// Delivery restarts within TOA_OUTBOX_INTERVAL. The circuit id ensures that you lift only the
    /// pause you reviewed. --max-rows and --max-bytes are preconditions, and a backlog of 10,000
    /// rows or more always fails them. With --canary or --max-time, the command waits, and restores
    /// the pause if no message is delivered or the backlog does not drain in time. Ctrl-C during
    /// that wait leaves the sink resumed.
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
        limits: Limits,
    },
    /// Declare that the consumers of an exchange are gone for good.
    ///
    /// An exchange that has had a consumer is never created again, and its messages are kept while
    /// it is missing. After this command, instances create it again, and RabbitMQ drops its
    /// messages unless the sink is mandatory. The next message that reaches a queue undoes this.
    #[command(after_help = "Example:
  toa-outbox sinks forget amqp shop.orders.placed")]
    Forget {
        /// The sink name, as printed by `status`
        name: String,
        /// The exchanges, or the partitions of a custom sink
        #[arg(value_name = "EXCHANGE", required = true)]
        partitions: Vec<String>,
    },
    /// Remove an unused sink or label, and drop its outstanding deliveries.
    ///
    /// Rows with no other outstanding delivery are marked as published. Dead letters are kept. A
    /// relay that is still configured with the sink registers it again.
    #[command(after_help = "Example:
  toa-outbox sinks remove billing --dry-run")]
    Remove(RemoveArgs),
}

impl SinksCommand {
    pub(super) async fn run(self, options: &Options) -> CliResult {
        match self {
            Self::Pause { name, reason } => pause(&name, &reason, options).await,
            Self::Resume {
                name,
                circuit,
                limits,
            } => resume(&name, &circuit, &limits, options).await,
            Self::Forget { name, partitions } => forget(&name, &partitions, options).await,
            Self::Remove(args) => remove(&args, options).await,
        }
    }
}

/// The columns of the sink table in `status`.
pub(super) const COLUMNS: [Column<SinkStatus>; 10] = [
    ("SINK", |sink| sink.sink.clone()),
    ("COLLECTION", |sink| sink.collection.clone()),
    ("KIND", |sink| sink.kind.into()),
    ("ORDER", |sink| sink.order.name().into()),
    ("STATE", |sink| sink.state.name().into()),
    ("OUTSTANDING", |sink| {
        format_count(sink.outstanding, sink.outstanding_more)
    }),
    ("OLDEST", |sink| {
        let oldest = sink.oldest.as_ref();
        or_dash(oldest.map(|oldest| format!("{} {}", format_millis(oldest.age.max(0)), oldest.row)))
    }),
    ("RETRYING", |sink| {
        format_count(sink.retrying, sink.retrying_more)
    }),
    ("DEAD", |sink| format_count(sink.dead, sink.dead_more)),
    ("REASON", format_reasons),
];

fn format_reasons(sink: &SinkStatus) -> String {
    let reason = |(reason, since): (String, Option<Date>)| match since {
        Some(since) => format!("{reason} (since {since})"),
        None => reason,
    };
    let reasons = sink
        .reasons()
        .map(reason)
        .chain(sink.declaration_conflict());
    reasons.collect::<Vec<_>>().join("; ")
}

pub(super) fn format_count(count: u64, truncated: bool) -> String {
    let suffix = if truncated { "+" } else { "" };
    format!("{count}{suffix}")
}

/// Describes the sink's pause, if any, with the command that resumes it.
pub(super) fn format_pause(sink: &SinkStatus) -> Option<String> {
    let (name, pause) = (&sink.sink, sink.paused.as_ref()?);
    let retry_after = pause.retry_after_seconds.map(format_secs);
    let retry_after =
        retry_after.map(|duration| format!("; the destination asked to retry after {duration}"));
    Some(format!(
        "{name} has been paused since {}: {}{}; to resume it: toa-outbox sinks resume {name} --circuit {}",
        pause.since,
        pause.reason,
        retry_after.unwrap_or_default(),
        pause.circuit
    ))
}

async fn pause(name: &str, reason: &str, options: &Options) -> CliResult {
    let database = options.load_config()?.connect().await?;
    let (pause, is_new) = sinks::pause(&database, name, reason).await?;
    let (circuit, reason) = (&pause.circuit, &pause.reason);
    let document = json!({ "sink": name, "circuit": circuit, "reason": reason, "done": is_new });
    let status = if is_new {
        "paused, instances stop within TOA_OUTBOX_INTERVAL".to_owned()
    } else {
        format!("already paused: {reason}")
    };
    let text = format!(
        "{name}: {status}; to resume it: toa-outbox sinks resume {name} --circuit {circuit}"
    );
    Ok(Output::best_effort(options.json).print(&document, text)?)
}

async fn resume(name: &str, circuit: &str, limits: &Limits, options: &Options) -> CliResult {
    let (_, outboxes) = Target::default().open(options).await?;
    let stop = CancellationToken::new();
    let is_resumed = sinks::resume(&outboxes, name, circuit, limits, &stop).await?;
    let status = if is_resumed {
        "resumed, delivery restarts within TOA_OUTBOX_INTERVAL"
    } else {
        "not paused, nothing to do"
    };
    let document = json!({ "sink": name, "done": is_resumed });
    let mut output = Output::best_effort(options.json);
    Ok(output.print(&document, format_args!("{name}: {status}"))?)
}

async fn forget(name: &str, partitions: &[String], options: &Options) -> CliResult {
    sinks::forget(&options.load_config()?.connect().await?, name, partitions).await?;
    let document = json!({ "sink": name, "forgotten": partitions, "done": true });
    let text = format!(
        "{name}: forgot the consumers of {}; instances apply this within TOA_OUTBOX_INTERVAL",
        partitions.join(", ")
    );
    Ok(Output::best_effort(options.json).print(&document, text)?)
}

async fn remove(args: &RemoveArgs, options: &Options) -> CliResult {
    // A discovering sink is registered even if the database has no outbox.
    let config = options.load_config()?;
    let outboxes = Outboxes::find(&config.connect().await?, &config.topology(), &[]).await?;
    let mut output = Output::best_effort(options.json);
    let reports = sinks::remove(&outboxes, args).await?;
    for report in &reports {
        output.print(report, format_removal(report, args))?;
    }
    if reports.is_empty() {
        let (name, would) = (&args.name, if args.dry_run { "would be " } else { "" });
        let text = format!("{name}: {would}removed, no outbox is affected");
        output.print(&json!({ "sink": name, "done": !args.dry_run }), text)?;
    }
    Ok(())
}

fn format_removal(report: &RemovalReport, args: &RemoveArgs) -> String {
    let outstanding = format_count(report.outstanding, report.outstanding_more);
    let dead = format_count(report.dead, report.dead_more);
    // The count covers all of the sink's labels.
    let qualifier = if args.label.is_some() || args.events.is_some() {
        "at most "
    } else {
        ""
    };
    let would = if report.done { "" } else { "would be " };
    let part = args.label.as_ref().or(args.events.as_ref());
    let part = part.map(|part| format!("`{part}` ")).unwrap_or_default();
    let action = if args.discard_dead {
        "discarded"
    } else {
        "kept"
    };
    format!(
        "{} of {}: {part}{would}removed, deliveries of {qualifier}{outstanding} outstanding rows {would}dropped, {dead} dead letters {would}{action}",
        report.sink, report.collection
    )
}

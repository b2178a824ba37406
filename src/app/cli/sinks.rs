//! The `sinks pause`, `sinks resume` and `sinks remove` commands.

use clap::Subcommand;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::{
    failure::Outcome,
    options::Options,
    output::{Column, Output, or_dash},
    target::Target,
};
use crate::admin::{
    Date,
    limits::Limits,
    seconds,
    sinks::{self, Removal, Removed, Sink},
    span,
};

/// Pause, resume or remove a sink.
///
/// For all replicas at once, and for as long as nothing else is said: it stands in the database, and each replica looks
/// there every TOA_OUTBOX_INTERVAL.
#[derive(Subcommand)]
#[command(after_help = "Example:
  toa-outbox sinks pause billing --reason 'the ledger is being migrated'")]
pub(super) enum Sinks {
    /// Have no replica deliver to a sink until it is resumed.
    ///
    /// Replicas stop within TOA_OUTBOX_INTERVAL. What the sink is owed is kept, and every row that owes it. One that is paused
    /// already stays as it is.
    #[command(after_help = "Example:
  toa-outbox sinks pause billing --reason 'the ledger is being migrated'")]
    Pause {
        /// The sink, as `status` prints it
        name: String,
        /// Why, for whoever looks at it later
        #[arg(long, value_name = "TEXT", default_value = "by an operator")]
        reason: String,
    },
    /// Have replicas deliver to a sink again.
    ///
    /// Deliveries begin within TOA_OUTBOX_INTERVAL. The command takes the very circuit it was paused by: whoever resumes it has looked why.
    /// With --max-rows or --max-bytes it stays paused where it is owed more; with --canary, or --max-time, this command waits,
    /// and pauses it again by the same circuit where nothing of it has been taken, or something is still owed after so long.
    #[command(after_help = "Example:
  toa-outbox sinks resume billing --circuit 0190163d8694739b8f0c1d3a9d2b6c11 --canary")]
    Resume {
        /// The sink, as `status` prints it
        name: String,
        /// The circuit that paused the sink; `status` shows it
        #[arg(long, value_name = "ID")]
        circuit: String,
        #[command(flatten)]
        limits: Limits,
    },
    /// Forget a sink that no service has any more, or a label of it, and release what it is owed.
    ///
    /// Rows that owe it alone are published by that. Dead deliveries stay, to be looked at. A service that has the sink registers it again.
    #[command(after_help = "Example:
  toa-outbox sinks remove billing --dry-run")]
    Remove(Removal),
}

impl Sinks {
    pub(super) async fn run(self, options: &Options) -> Outcome {
        match self {
            Self::Pause { name, reason } => pause(&name, &reason, options).await,
            Self::Resume {
                name,
                circuit,
                limits,
            } => resume(&name, &circuit, &limits, options).await,
            Self::Remove(removal) => remove(&removal, options).await,
        }
    }
}

/// The columns that `status` prints of a sink.
pub(super) const COLUMNS: [Column<Sink>; 10] = [
    ("SINK", |sink| sink.sink.clone()),
    ("COLLECTION", |sink| sink.collection.clone()),
    ("KIND", |sink| sink.kind.into()),
    ("MODE", |sink| sink.mode.clone()),
    ("STATE", state),
    ("OUTSTANDING", |sink| counted(sink.owed, sink.owed_more)),
    ("OLDEST", |sink| {
        let pinned = sink.pins.as_ref();
        or_dash(pinned.map(|oldest| format!("{} {}", span(oldest.age.max(0)), oldest.row)))
    }),
    ("RETRYING", |sink| {
        counted(sink.again_later, sink.again_later_more)
    }),
    ("DEAD", |sink| counted(sink.dead, sink.dead_more)),
    ("REASON", why),
];

/// Whether somebody serves a sink, and all of its labels.
fn state(sink: &Sink) -> String {
    let unserved = sink.unserved_labels();
    match (&sink.paused, sink.served) {
        (Some(_), _) => "paused".into(),
        (None, true) if !unserved.is_empty() => format!("served, but {}", unserved.join(",")),
        (None, true) => "served".into(),
        (None, false) => format!("by nobody, seen {} ago", seconds(sink.last_served_seconds)),
    }
}

fn why(sink: &Sink) -> String {
    let reason = |(reason, since): (String, Option<Date>)| match since {
        Some(since) => format!("{reason} (since {since})"),
        None => reason,
    };
    sink.reasons().map(reason).collect::<Vec<_>>().join("; ")
}

/// A number, and whether there may be more.
pub(super) fn counted(number: u64, more: bool) -> String {
    let more = if more { "+" } else { "" };
    format!("{number}{more}")
}

/// How it came to be, and how it ends.
pub(super) fn paused(sink: &Sink) -> Option<String> {
    let (name, pause) = (&sink.sink, sink.paused.as_ref()?);
    let advice = pause.advice_seconds.map(seconds);
    let advice = advice.map(|span| format!("; the destination asked to be left alone for {span}"));
    Some(format!(
        "{name} is paused since {}: {}{}; to resume it: toa-outbox sinks resume {name} --circuit {}",
        pause.since,
        pause.reason,
        advice.unwrap_or_default(),
        pause.circuit
    ))
}

async fn pause(name: &str, reason: &str, options: &Options) -> Outcome {
    let database = options.configuration()?.database().await?;
    let (pause, is_new) = sinks::pause(&database, name, reason).await?;
    let (circuit, reason) = (&pause.circuit, &pause.reason);
    let done = json!({ "sink": name, "circuit": circuit, "reason": reason, "done": is_new });
    let what = match is_new {
        true => "paused, replicas stop within TOA_OUTBOX_INTERVAL".to_owned(),
        false => format!("was paused already: {reason}"),
    };
    let text =
        format!("{name}: {what}; to resume it: toa-outbox sinks resume {name} --circuit {circuit}");
    Ok(Output::to_whoever_reads(options.json).print(&done, text)?)
}

async fn resume(name: &str, circuit: &str, limits: &Limits, options: &Options) -> Outcome {
    let (_, outboxes) = Target::default().open(options).await?;
    let stop = CancellationToken::new();
    let is_done = sinks::resume(&outboxes, name, circuit, limits, &stop).await?;
    let what = match is_done {
        true => "resumed, replicas begin within TOA_OUTBOX_INTERVAL",
        false => "is not paused, nothing to do",
    };
    let done = json!({ "sink": name, "done": is_done });
    let mut output = Output::to_whoever_reads(options.json);
    Ok(output.print(&done, format_args!("{name}: {what}"))?)
}

async fn remove(removal: &Removal, options: &Options) -> Outcome {
    let (_, outboxes) = Target::default().open(options).await?;
    let mut output = Output::to_whoever_reads(options.json);
    for one in &sinks::remove(&outboxes, removal).await? {
        output.print(one, removed(one, removal))?;
    }
    Ok(())
}

fn removed(one: &Removed, removal: &Removal) -> String {
    let (owed, dead) = (
        counted(one.owed, one.owed_more),
        counted(one.dead, one.dead_more),
    );
    // Rows are not counted by label.
    let most = if removal.label.is_some() {
        "at most "
    } else {
        ""
    };
    let would = if one.done { "" } else { "would be " };
    let fate = match removal.discard_dead {
        true => format!("{would}discarded"),
        false => "stay".into(),
    };
    format!(
        "{} of {}: {would}removed, {most}{owed} rows {would}released, {dead} dead deliveries {fate}",
        one.sink, one.collection
    )
}

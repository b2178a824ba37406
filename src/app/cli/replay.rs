//! The `replay` and `discard` commands.
//!
//! A [`Plan`] selects all deliveries before it changes any.
//!
//! See the [glossary](toa_outbox_core::glossary) for *canary*.

use std::{process::ExitCode, time::Duration};

use clap::Args;
use serde_json::json;
use toa_outbox_core::{error::Error, model::route::RouteId, store::inspect::RowQuery};
use toa_outbox_relay::admin::{
    limits::{ActionLimits, parse_approval},
    replay::{Plan, RowAction, SkipReason},
};
use tokio_util::sync::CancellationToken;

use super::{
    failure::{CliError, CliResult, print_stderr},
    filter::with_progress,
    options::{Options, actor},
    output::{Output, progress_bar},
    rows::Selector,
    signals::Signals,
};
use crate::app::{outboxes::CLI_TERMS, parse};

const BLOCKED_KEY_HINT: &str = "without --state, --key selects only dead letters; to unblock a key, find its first row with `toa-outbox list --key KEY --state backlog`, then pass that row's id and --sink";

#[derive(Args)]
pub(super) struct LimitArgs {
    /// Maximum number of rows to send
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max_rows: Option<u64>,
    /// Maximum total size of the rows to send, in bytes
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..))]
    max_bytes: Option<u64>,
    /// Time limit, such as 5m
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    max_time: Option<Duration>,
    /// Fail unless a first row is delivered within 60s, or within --max-time
    #[arg(long)]
    canary: bool,
    /// Approval to record, such as a ticket id or a name; required for more than 100 rows
    #[arg(long, value_name = "ID", value_parser = parse_approval)]
    approval: Option<String>,
}

impl From<LimitArgs> for ActionLimits {
    fn from(args: LimitArgs) -> Self {
        Self {
            max_rows: args.max_rows,
            max_bytes: args.max_bytes,
            max_time: args.max_time,
            canary: args.canary,
            approval: args.approval,
        }
    }
}

/// The arguments that `replay` and `discard` share.
#[derive(Args)]
pub(super) struct ReplayArgs {
    #[command(flatten)]
    selector: Selector,
    /// Print what would change, without changing it
    #[arg(long)]
    dry_run: bool,
}

impl ReplayArgs {
    /// Plans `operation` on the selected rows, runs it, and says what is left to do.
    pub(super) async fn run(
        self,
        operation: RowAction,
        limits: &ActionLimits,
        options: &Options,
    ) -> CliResult {
        let Selector { filter, target } = self.selector;
        let filter = RowQuery::from(filter);
        // `--key` alone selects only dead letters, which surprises a user who wants to unblock a
        // key. If that fails or matches nothing, print a hint.
        let is_by_key = filter.key.is_some() && filter.ids.is_empty() && filter.state.is_none();

        // The plan checks this too, but a usage error must not need a database.
        if let Err(error) = operation.check(&filter, &CLI_TERMS) {
            if is_by_key {
                print_stderr(BLOCKED_KEY_HINT);
            }
            return Err(error.into());
        }

        let (_, outboxes) = target.open(options).await?;
        // Fail if an `--outbox` name is ambiguous, rather than change several outboxes.
        for name in &target.names {
            outboxes.table("--outbox", name)?;
        }
        // Fail on an unusable outbox. Skipping it would look as if none of its rows matched.
        if let Some((name, reason)) = outboxes
            .skipped
            .iter()
            .find(|(_, reason)| reason.is_error())
        {
            let problem = format!("cannot use {name}: {reason}, or select others with --outbox");
            return Err(Error::unsupported(outboxes.database.name(), problem).into());
        }

        let plan = Plan::new(outboxes.operator(), operation, filter.clone(), limits);
        let mut plan = with_progress(&filter.progress, plan).await?;
        if is_by_key && plan.selected == 0 {
            print_stderr(BLOCKED_KEY_HINT);
        }

        // Warn first, so that the operator does not wait for a canary that cannot be delivered.
        for warning in plan.warnings.iter().chain(&plan.order_warning) {
            print_stderr(warning);
        }

        execute(&mut plan, self.dry_run, options).await?;
        print_hints(&plan, self.dry_run);

        // Fail if a row that the user named by its id was not changed.
        let unchanged = plan.unchanged();
        if unchanged.is_empty() {
            return Ok(());
        }
        unchanged.iter().for_each(|line| print_stderr(line));
        Err(CliError::Reported(ExitCode::FAILURE))
    }
}

/// Runs `plan` with a progress bar, and prints its summary even if it fails or is interrupted.
async fn execute(plan: &mut Plan<'_>, dry_run: bool, options: &Options) -> CliResult {
    let bar = progress_bar(plan.selected, "deliveries");
    let mut output = Output::best_effort(options.json);
    let report = |id: &str, route: &RouteId, skipped: Option<&SkipReason>| {
        bar.inc(1);
        let skipped = skipped.map(ToString::to_string);
        let text = match &skipped {
            Some(reason) => format!("{id} {route}: unchanged: {reason}"),
            None if dry_run => format!("{id} {route}"),
            // A real run lists only the deliveries that it left unchanged. A dry run lists all.
            None => return,
        };
        let line = json!({ "id": id, "delivery": route, "skipped": skipped });
        // A failed write must not interrupt the operation. Printing the summary reports it.
        let _ = bar.suspend(|| output.print(&line, text));
    };

    let stop = CancellationToken::new();
    let actor = actor();
    let result = if dry_run {
        plan.dry_run(report)
    } else {
        let mut signals = Signals::new();
        // The first signal asks the plan to stop, and the second one abandons it.
        let interrupt = async {
            signals.next().await;
            stop.cancel();
            signals.second().await;
        };
        tokio::select! {
            result = plan.run(&actor, &stop, report) => result,
            () = interrupt => Ok(()),
        }
    };
    bar.finish_and_clear();

    let mut document = json!(plan.summary);
    document["dryRun"] = json!(dry_run);
    let text = if dry_run {
        plan.describe_dry_run()
    } else {
        plan.describe()
    };
    output.print(&document, text)?;

    result?;
    if stop.is_cancelled() {
        return Err(CliError::Failed(
            "interrupted by a signal or from the console; the remaining deliveries are unchanged"
                .into(),
        ));
    }
    Ok(())
}

/// Explains the effects of `plan` that its summary does not show.
fn print_hints(plan: &Plan<'_>, dry_run: bool) {
    let summary = &plan.summary;
    if !dry_run && summary.deliveries > 0 && plan.unblocks_key {
        print_stderr(
            "a key that was blocked continues within 12 poll intervals, by default a minute",
        );
    }
    if plan.selected == 0 {
        print_stderr("no deliveries match the filter");
    } else if !summary.truncated && summary.remaining != Some(0) {
        print_stderr("stopped at --max-rows, --max-bytes or --max-time");
    }
    if !dry_run && summary.deliveries == 0 {
        for sink in &plan.retried_sinks {
            print_stderr(&format!(
                "if sink {sink} is backing off, it retries within a few seconds"
            ));
        }
    }
    if summary.truncated {
        print_stderr("more rows match than --limit allows; omit it to select them all");
    }
}

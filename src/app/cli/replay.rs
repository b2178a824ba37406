//! The `replay` and `discard` commands.

use std::process::ExitCode;

use bson::DateTime;
use clap::Args;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    failure::{CliError, CliResult, print_stderr},
    options::Options,
    output::{Output, progress_bar},
    rows::Selector,
};
use crate::{
    admin::{
        audit_log::{AuditEntry, AuditLog, AuditResult},
        invalid_arg,
        limits::Limits,
        replay::{Operation, Plan, SkipReason},
    },
    error::Error,
    model::route::RouteId,
    store::inspect::{Filter, StateFilter},
};

const BLOCKED_KEY_HINT: &str = "without --state, --key selects only dead letters; to unblock a key, find its first row with `toa-outbox list --key KEY`, then pass that row's id and --sink";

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
    pub(super) async fn run(
        self,
        operation: Operation,
        limits: &Limits,
        options: &Options,
    ) -> CliResult {
        let Selector { filter, target } = self.selector;
        let filter = Filter::from(filter);
        let is_by_key = filter.key.is_some() && filter.ids.is_empty() && filter.state.is_none();
        if filter.ids.is_empty() && filter.state.is_none() && filter.sink.is_none() {
            if is_by_key {
                print_stderr(BLOCKED_KEY_HINT);
            }
            let expected =
                "pass row ids, --sink or --state; `--state dead` selects all dead letters";
            return Err(invalid_arg("ID", "", expected).into());
        }
        if operation == Operation::Discard
            && matches!(
                filter.state,
                Some(StateFilter::Delivered | StateFilter::All)
            )
        {
            let expected = "expected dead, outstanding, retrying, scheduled, skipped or unreadable";
            return Err(invalid_arg("--state", "", expected).into());
        }
        let verb = match (operation, self.dry_run) {
            (Operation::Replay, false) => "replayed",
            (Operation::Replay, true) => "would replay",
            (Operation::Discard, false) => "discarded",
            (Operation::Discard, true) => "would discard",
        };
        let (_, outboxes) = target.open(options).await?;
        // Ignoring such an outbox would look as if none of its rows matched.
        if let Some((name, reason)) = outboxes.skipped.iter().find(|(_, it)| it.is_error()) {
            let problem = format!("cannot use {name}: {reason}, or select others with --component");
            return Err(Error::unsupported(outboxes.database.name(), problem).into());
        }
        let ids = filter.ids.clone();
        let subject = describe_subject(&filter);
        let mut plan =
            Plan::new(operation, &outboxes.database, &outboxes.collections, filter).await?;
        if is_by_key && plan.summary.remaining == 0 {
            print_stderr(BLOCKED_KEY_HINT);
        }
        // Warn first, so that the operator does not wait for a canary that cannot be delivered.
        for warning in plan
            .warnings()
            .await?
            .into_iter()
            .chain(plan.order_warning().await)
        {
            print_stderr(&warning);
        }

        let audit_log = AuditLog::new(&outboxes.database);
        let entry = (plan.discards_outstanding() && !self.dry_run).then(|| AuditEntry {
            id: Uuid::now_v7().simple().to_string(),
            actor: std::env::var("USER").map_or("CLI".into(), |user| format!("{user} (CLI)")),
            action: "discard".into(),
            subject,
            at: DateTime::now(),
            result: None,
        });
        if let Some(entry) = &entry {
            audit_log.begin(entry).await?;
        }

        let bar = progress_bar(plan.summary.remaining, "deliveries");
        let mut output = Output::best_effort(options.json);
        let report = |id: &str, route: &RouteId, skipped: Option<&SkipReason>| {
            bar.inc(1);
            let skipped = skipped.map(ToString::to_string);
            let text = match &skipped {
                Some(reason) => format!("{id} {route}: unchanged: {reason}"),
                None if self.dry_run => format!("{id} {route}"),
                None => return,
            };
            let line = json!({ "id": id, "route": route, "skipped": skipped });
            // A failed write must not interrupt the operation. Printing the summary reports it.
            let _ = bar.suspend(|| output.print(&line, text));
        };
        let result = plan
            .run(limits, self.dry_run, &CancellationToken::new(), report)
            .await;
        bar.finish_and_clear();

        let summary = &plan.summary;
        let text = format!(
            "{verb} {} rows ({} deliveries, {} bytes); {} deliveries unchanged, {} remaining",
            summary.rows, summary.deliveries, summary.bytes, summary.skipped, summary.remaining
        );
        if let Some(entry) = &entry {
            let result = AuditResult {
                at: DateTime::now(),
                affected: summary.deliveries,
                outcome: text.clone(),
                has_failed: result.is_err(),
            };
            audit_log.end(&entry.id, &result).await?;
        }
        let mut document = json!(summary);
        document["dryRun"] = json!(self.dry_run);
        output.print(&document, text)?;
        result?;
        if plan.unblocks_key() && !self.dry_run && summary.deliveries > 0 {
            print_stderr(
                "a key that was blocked continues within 12 poll intervals, by default a minute",
            );
        }
        if summary.deliveries == 0 && !self.dry_run {
            for sink in &plan.retried_sinks {
                print_stderr(&format!(
                    "if sink {sink} is backing off, it retries within a few seconds"
                ));
            }
        }
        if summary.truncated {
            print_stderr(
                "more rows match than were selected; raise --limit, or continue with a narrower filter",
            );
        }
        let unchanged = plan.unchanged(&ids);
        if unchanged.is_empty() {
            return Ok(());
        }
        unchanged.iter().for_each(|line| print_stderr(line));
        Err(CliError::Reported(ExitCode::FAILURE))
    }
}

/// Describes what a filter selects, for the audit log.
fn describe_subject(filter: &Filter) -> String {
    let rows = match filter.ids.join(", ") {
        ids if ids.is_empty() => format!("{:?} rows", filter.state()).to_lowercase(),
        ids => format!("rows {ids}"),
    };
    match &filter.sink {
        Some(sink) => format!("{rows} for sink {sink}"),
        None => rows,
    }
}

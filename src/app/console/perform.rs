//! Runs an operator action to its end, and describes its result.
//!
//! Replay, discard and retry apply to the deliveries that a search selects. Pause and resume apply
//! to a whole sink.

use std::{collections::BTreeMap, time::Duration};

use toa_outbox_core::{
    error::{Error, Result},
    model::route::RouteId,
    store::inspect::RowQuery,
};
use toa_outbox_relay::admin::{
    ActionLimits, Operator, Terms,
    audit::{Audit, Intent},
    audit_log::{ActionStatus, AuditResult},
    replay::{Plan, SkipReason, outcomes::Outcomes, subject::describe_action},
    sinks::{UnknownSink, pause, resume},
};
use tokio_util::sync::CancellationToken;

use super::{
    Console,
    request::{ActionKind, ActionRequest, RowsRequest},
    view::format_number,
};
use crate::app::outboxes::Outboxes;

const TERMS: Terms = Terms {
    ids: "id",
    sink: "sink",
    state: "state",
    all_dead: "state=dead&all=1",
    approval: "approval",
    max_rows: "max_rows",
    max_bytes: "max_bytes",
    max_time: "max_time",
    dry_run: "/api/review",
    show: "/api/row",
    status: "/sinks",
};

/// How long a replay waits for the next delivery attempt before it reports its result.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The most reasons for unchanged deliveries in a result. Each unreadable row can have its own.
const MAX_REASONS: usize = 10;

/// Describes `request` for the audit log. Operators can cancel `stop`, unless it is a pause.
pub(super) fn describe(request: &ActionRequest, stop: &CancellationToken) -> Intent {
    let action = request.kind().as_str();
    match request {
        ActionRequest::Rows(request) => {
            let RowsRequest { search, limits, .. } = &**request;
            let outbox = search.params().get("outbox");
            describe_action(action, search.filter(), outbox, limits).stoppable(stop)
        }
        ActionRequest::Pause { sink, reason } => {
            Intent::new(action, format!("sink {sink}, reason {reason}"))
        }
        ActionRequest::Resume { sink, limits, .. } => Intent::new(action, format!("sink {sink}"))
            .approval(limits.approval.as_deref())
            .stoppable(stop),
    }
}

pub(super) async fn perform(
    console: &Console,
    request: &ActionRequest,
    audit: &Audit,
    stop: &CancellationToken,
) -> AuditResult {
    let result = match request {
        ActionRequest::Rows(request) => change_rows(console, request, audit, stop).await,
        ActionRequest::Pause { sink, reason } => pause_sink(console, sink, reason).await,
        ActionRequest::Resume {
            sink,
            circuit,
            limits,
        } => resume_sink(console, sink, circuit, limits, stop).await,
    };
    result.unwrap_or_else(AuditResult::failed)
}

/// Plans `request` on up to `limit` rows, or on all of them if that is 0.
pub(super) async fn select<'a>(
    console: &Console,
    outboxes: &'a Outboxes,
    request: &RowsRequest,
    limit: u32,
) -> Result<Plan<'a>> {
    let operator = Operator {
        database: &outboxes.database,
        outboxes: request.search.outboxes(outboxes),
        terms: &TERMS,
    };
    let filter = RowQuery {
        limit,
        ..request.search.filter().clone()
    };
    let filter = console.privacy.resolve(operator.outboxes, &filter).await?;

    Plan::new(operator, request.operation(), filter, &request.limits).await
}

async fn change_rows(
    console: &Console,
    request: &RowsRequest,
    audit: &Audit,
    stop: &CancellationToken,
) -> Result<AuditResult> {
    let outboxes = console.outboxes().await?;
    let selection = stop.run_until_cancelled(select(console, &outboxes, request, 0));
    let Some(mut plan) = selection.await.transpose()? else {
        return Ok(AuditResult::new(0, "nothing was changed"));
    };

    if let Some(reviewed) = request.reviewed.filter(|&count| plan.selected > count) {
        return Err(Error::action_failed(format!(
            "nothing was changed, because {} deliveries match and {reviewed} were reviewed",
            plan.selected
        )));
    }
    plan.authorize().await?;
    if request.kind == ActionKind::Replay {
        plan.track_outcomes();
    }

    let mut unchanged = BTreeMap::<String, u64>::new();
    let report = |_: &str, _: &RouteId, reason: Option<&SkipReason>| {
        let Some(reason) = reason else { return };
        let mut text = format!("unchanged: {reason}");
        if unchanged.len() >= MAX_REASONS && !unchanged.contains_key(&text) {
            text = "unchanged for other reasons".into();
        }
        *unchanged.entry(text).or_default() += 1;
    };
    let applied = plan.apply(audit, stop, report).await;
    audit.progress(plan.progress()).await;

    // A warning means that a sink is paused or has no relay, so there is no attempt to wait for.
    let idle_timeout = if applied.is_ok() && plan.warnings.is_empty() {
        IDLE_TIMEOUT
    } else {
        Duration::ZERO
    };
    let (outcomes, observed) = match plan.outcomes(idle_timeout, stop).await {
        Ok(outcomes) => (Some(outcomes), Ok(())),
        Err(error) => (None, Err(error)),
    };

    let outcome = describe_outcome(request.kind, &plan, outcomes.as_ref(), &unchanged);
    let result = AuditResult::new(plan.summary.deliveries, outcome).with_status(judge(
        request.kind,
        &plan,
        &outcomes.unwrap_or_default(),
    ));
    Ok(result.unless_failed(&applied.and(observed)))
}

/// Lists the non-zero counts of `plan`, followed by its warnings.
fn describe_outcome(
    kind: ActionKind,
    plan: &Plan<'_>,
    outcomes: Option<&Outcomes>,
    unchanged: &BTreeMap<String, u64>,
) -> String {
    let changed = plan.summary.deliveries;
    let mut counts = match (kind, outcomes) {
        (ActionKind::Discard, _) => vec![(changed, "discarded")],
        (ActionKind::Retry, _) => vec![(changed, "scheduled for immediate retry")],
        (_, None) => vec![(changed, "replayed")],
        (_, Some(outcomes)) => vec![
            (outcomes.delivered, "delivered"),
            (outcomes.retrying, "failed and will be retried"),
            (outcomes.dead, "dead-lettered again"),
            (outcomes.skipped, "skipped again"),
            (outcomes.pending, "still pending"),
        ],
    };
    // A limit, a stop or an error may have ended the plan early.
    counts.push((plan.summary.remaining.unwrap_or(0), "remaining"));
    counts.extend(unchanged.iter().map(|(text, count)| (*count, &**text)));

    let parts: Vec<String> = counts
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, text)| format!("{} {text}", format_number(*count)))
        .chain(plan.warnings.iter().chain(&plan.order_warning).cloned())
        .collect();
    if !parts.is_empty() {
        parts.join("; ")
    } else if kind == ActionKind::Retry && !plan.retried_sinks.is_empty() {
        // No row has changed, but the plan has asked the sinks themselves to end their backoff.
        "a sink that is backing off retries within a few seconds".into()
    } else {
        "no matching deliveries".into()
    }
}

/// A delivery counts against an action if it could not be changed, or has failed again.
fn judge(kind: ActionKind, plan: &Plan<'_>, outcomes: &Outcomes) -> ActionStatus {
    let failed_again = outcomes.retrying + outcomes.dead + outcomes.skipped;
    // A retry leaves alone what is due already.
    if kind == ActionKind::Retry || failed_again + plan.summary.skipped == 0 {
        ActionStatus::Completed
    } else if failed_again < plan.summary.deliveries {
        ActionStatus::PartlyFailed
    } else {
        ActionStatus::Failed
    }
}

async fn pause_sink(console: &Console, sink: &str, reason: &str) -> Result<AuditResult> {
    let (pause, is_new) = pause(&console.database, sink, reason, UnknownSink::Refuse, None).await?;

    Ok(if is_new {
        let outcome = "sink paused; instances stop delivering within a few seconds";
        AuditResult::new(1, outcome)
    } else {
        AuditResult::new(0, format!("sink was already paused: {}", pause.reason))
    })
}

async fn resume_sink(
    console: &Console,
    sink: &str,
    circuit: &str,
    limits: &ActionLimits,
    stop: &CancellationToken,
) -> Result<AuditResult> {
    let outboxes = console.outboxes().await?;
    let operator = Operator {
        terms: &TERMS,
        ..outboxes.operator()
    };

    let is_resumed = resume(
        operator,
        console.tenants.as_ref(),
        sink,
        circuit,
        limits,
        None,
        stop,
    )
    .await?;
    Ok(if is_resumed {
        let outcome = "sink resumed; instances start delivering within a few seconds";
        AuditResult::new(1, outcome)
    } else {
        AuditResult::new(0, "sink was not paused")
    })
}

//! [`Action`], a replay or a discard from the library.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use toa_outbox_core::{
    error::{Error, Result},
    model::route::RouteId,
};
use tokio_util::sync::CancellationToken;

use super::{
    ActionLimits, Admin, Filter, Summary,
    replay::{Plan, RowAction, SkipReason},
};

/// Bounds the warnings about unchanged deliveries, since each unreadable row can have its own.
const MAX_REASONS: usize = 1000;

impl Admin {
    /// Makes the selected deliveries pending again. It does not wait for them to be sent.
    ///
    /// - A filter with a sink, but without ids or a state, selects that sink's dead letters.
    /// - An id alone selects the row's unfinished deliveries, or else its skipped ones, or else all
    ///   of them. **Repeating such a replay can therefore send duplicates.** Add
    ///   [`StateFilter::Dead`](super::StateFilter::Dead) to make it idempotent.
    /// - An id with a sink or an event selects those deliveries in any state, also delivered ones.
    /// - Delivered rows match again once they are resent, so a second call sends them again unless
    ///   [`Filter::until`] is a time before the first.
    /// - A retrying delivery only has its backoff cleared, and so has its sink.
    ///
    /// A replayed event can arrive after later events of its key, even on an ordered sink.
    /// [`Summary::warnings`] says so. See [`Action`] for errors and cancel safety.
    pub fn replay(&self, filter: Filter) -> Action {
        Action::new(self, RowAction::Replay, filter)
    }

    /// Marks the selected deliveries as skipped. They can be replayed until their rows expire.
    ///
    /// Without a state, it selects dead letters. An id also selects a row that is unreadable,
    /// scheduled or unroutable and, with a sink, its backlog for that sink.
    /// If a delivery is due and a relay is running, the call first holds the sink for six seconds,
    /// so that the relay does not send what it has queued. It does not recall a message that is
    /// being sent. A key that the delivery blocked continues within 12 poll intervals.
    ///
    /// See [`Action`] for errors and cancel safety.
    pub fn discard(&self, filter: Filter) -> Action {
        Action::new(self, RowAction::Discard, filter)
    }
}

/// A [replay](Admin::replay) or a [discard](Admin::discard). Await it to get its [`Summary`].
///
/// All rows are selected before any is changed. A delivery whose state changes in between is left
/// as it is, so concurrent actions on a dead letter change it once. Beyond about 100,000 rows,
/// their ids are kept in a file in the [temporary directory](std::env::temp_dir).
///
/// **`Ok` does not mean that anything was changed.** An id that is unknown, belongs to another
/// outbox or does not match is only a [warning](Summary::warnings), although the command fails for
/// it. Check [`Summary::rows`] and [`Summary::truncated`].
///
/// # Errors
///
/// - [`Error::Setting`], and nothing is changed, if the filter has no id, sink or state, if it is
///   invalid as for [`Admin::list`], if a discard selects delivered rows, or if a replay needs an
///   [approval](ActionLimits::approval).
/// - [`Error::Unsupported`] if a newer release has upgraded the outbox's format.
/// - [`Error::ActionFailed`] if the [canary](ActionLimits::canary) is not delivered or its sink
///   is paused, the temporary file cannot be written, or an operator stops the action in the
///   console.
/// - [`Error::Store`] if the database fails. Some deliveries may have been changed.
///
/// # Cancel safety
///
/// Rows are changed in batches of up to 1,000. Dropping the future leaves the rest as they are, and
/// the audit log shows the action as interrupted.
#[derive(Debug)]
#[must_use = "an action does nothing unless it is awaited"]
pub struct Action {
    admin: Admin,
    operation: RowAction,
    filter: Filter,
    limits: ActionLimits,
    dry_run: bool,
}

impl Action {
    fn new(admin: &Admin, operation: RowAction, filter: Filter) -> Self {
        Self {
            admin: admin.clone(),
            operation,
            filter,
            limits: ActionLimits::default(),
            dry_run: false,
        }
    }

    /// Only reports what would change, which needs no approval. Defaults to `false`.
    pub fn dry_run(mut self, dry_run: bool) -> Self {
        self.dry_run = dry_run;
        self
    }

    /// Sets the limits. A discard needs no approval and has no canary, so it ignores those two.
    pub fn limits(mut self, limits: ActionLimits) -> Self {
        self.limits = limits;
        self
    }

    async fn run(self) -> Result<Summary> {
        let admin = &self.admin;
        let filter = self.filter.validate()?;
        let mut plan = Plan::new(admin.operator(), self.operation, filter, &self.limits).await?;
        let mut reasons = BTreeSet::new();
        let report = |_: &str, route: &RouteId, skipped: Option<&SkipReason>| {
            if reasons.len() < MAX_REASONS {
                reasons.extend(skipped.map(|reason| format!("{route}: unchanged: {reason}")));
            }
        };
        if self.dry_run {
            plan.dry_run(report)?;
        } else {
            let stop = CancellationToken::new();
            plan.run(&admin.actor, &stop, report).await?;
            if stop.is_cancelled() {
                let counts = plan.describe();
                let problem = format!("an operator stopped the action in the console; {counts}");
                return Err(Error::action_failed(problem));
            }
        }

        let unchanged = plan.unchanged();
        let warnings = plan
            .warnings
            .into_iter()
            .chain(plan.order_warning)
            .chain(reasons)
            .chain(unchanged)
            .collect();
        Ok(Summary {
            warnings,
            ..plan.summary
        })
    }
}

impl IntoFuture for Action {
    type Output = Result<Summary>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

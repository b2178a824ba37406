//! [`Action`], a replay or a discard from the library.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::{
    ActionLimits, Admin, Filter, Summary,
    replay::{Plan, RowAction, SkipReason},
};
use crate::{
    error::{Error, Result},
    model::route::RouteId,
};

/// Bounds the warnings about unchanged deliveries, since each unreadable row can have its own.
const MAX_REASONS: usize = 1000;

/// A [replay](Admin::replay) or a [discard](Admin::discard). Await it to get its [`Summary`].
///
/// All rows are selected before any is changed. A delivery whose state changes in between is left
/// as it is, so concurrent actions on a dead letter change it once. Beyond about 100,000 rows, their
/// ids are kept in a file in the [temporary directory](std::env::temp_dir).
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
/// - [`Error::ActionFailed`] if the [canary](ActionLimits::canary) is not delivered, the
///   temporary file cannot be written, or an operator stops the action in the console.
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
    pub(super) fn new(admin: &Admin, operation: RowAction, filter: Filter) -> Self {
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
        let mut plan = Plan::new(admin.operator(), self.operation, filter).await?;
        let mut reasons = BTreeSet::new();
        let report = |_: &str, route: &RouteId, skipped: Option<&SkipReason>| {
            if reasons.len() < MAX_REASONS {
                reasons.extend(skipped.map(|reason| format!("{route}: unchanged: {reason}")));
            }
        };
        if self.dry_run {
            plan.dry_run(&self.limits, report)?;
        } else {
            let stop = CancellationToken::new();
            plan.run(&self.limits, &admin.actor, &stop, report).await?;
            if stop.is_cancelled() {
                let counts = plan.describe(false);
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

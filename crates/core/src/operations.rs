//! Evidence that the relay's recurring operations succeed.
//!
//! Each operation has its own record, so one's success never clears another's failure. An
//! operation that hangs returns no error, so it also states when its next progress is due.
//!
//! The relay handles every failed database request through [`Operation::set_error`], which both
//! logs it and puts it in the health report.

use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use tokio::time::{Instant, sleep};

use crate::{
    error::{Error, Result},
    model::sink::IssueScope,
    telemetry::log::LogThrottle,
    util::{backoff::retry_delays, clock::format_duration, lock::lock},
};

/// An operation is stalled once its progress is this late. Longer than a MongoDB election.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// After this long without a failure, an operation's next one is logged like its first.
const LOG_RESET: Duration = Duration::from_secs(60);

/// All operations of one instance.
#[derive(Clone, Default)]
pub struct Operations(Arc<Mutex<Vec<Weak<Record>>>>);

/// A handle to one operation. The operation is forgotten once all handles are dropped.
#[derive(Clone, Default)]
pub struct Operation(Arc<Record>);

#[derive(Default)]
struct Record {
    /// Such as `polling shop.outbox`.
    name: String,
    /// The part of a sink that depends on the operation. Without one, no sink reports it.
    scope: Option<IssueScope>,
    /// The sinks that depend on the operation, or `None` for all.
    sinks: Option<Vec<Arc<str>>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    error: Option<String>,
    /// The database request that `error` is about, such as `updating rows on shop.outbox`.
    request: Option<String>,
    /// `None` while there is nothing to do.
    due_at: Option<Instant>,
    failed_at: Option<Instant>,
    log_throttle: LogThrottle,
}

impl Operations {
    /// Adds an operation that only this instance's readiness reports.
    pub fn add(&self, name: String) -> Operation {
        self.insert(name, None, None)
    }

    /// Adds an operation whose failure is also an issue of every sink.
    pub fn add_for_all(&self, name: String, scope: IssueScope) -> Operation {
        self.insert(name, Some(scope), None)
    }

    /// Adds an operation whose failure is also an issue of one sink.
    pub fn add_for_sink(&self, name: String, sink: &str, scope: IssueScope) -> Operation {
        self.insert(name, Some(scope), Some(vec![sink.into()]))
    }

    /// Adds an operation whose failure is also an issue of `sinks`.
    pub fn add_for(&self, name: String, sinks: Vec<Arc<str>>, scope: IssueScope) -> Operation {
        self.insert(name, Some(scope), Some(sinks))
    }

    /// Reports a failure that the caller has logged, until the handle is dropped. It is an issue of
    /// `sinks`, or of all.
    pub fn add_failure(
        &self,
        cause: String,
        scope: IssueScope,
        sinks: Option<Vec<Arc<str>>>,
    ) -> Operation {
        let operation = self.insert(String::new(), Some(scope), sinks);
        lock(&operation.0.state).error = Some(cause);
        operation
    }

    /// Reports that `name` is failing, until the handle is dropped. The caller has logged why. It
    /// is no issue of any sink, and leaves the instance ready.
    pub fn add_warning(&self, name: String) -> Operation {
        let scope = IssueScope::Maintenance(None);
        let operation = self.insert(name.clone(), Some(scope), Some(Vec::new()));
        lock(&operation.0.state).error = Some(name);
        operation
    }

    fn insert(
        &self,
        name: String,
        scope: Option<IssueScope>,
        sinks: Option<Vec<Arc<str>>>,
    ) -> Operation {
        let record = Arc::new(Record {
            name,
            scope,
            sinks,
            state: Mutex::default(),
        });

        let mut records = lock(&self.0);
        records.retain(|record| record.strong_count() > 0);
        records.push(Arc::downgrade(&record));
        Operation(record)
    }

    fn records(&self) -> Vec<Arc<Record>> {
        lock(&self.0).iter().filter_map(Weak::upgrade).collect()
    }

    /// Describes every failing or stalled operation that delivery depends on.
    pub fn failures(&self) -> Vec<String> {
        self.describe(Record::is_essential, Record::failure)
    }

    /// Describes the other failing operations.
    pub fn warnings(&self) -> Vec<String> {
        self.describe(Record::is_optional, Record::failure)
    }

    /// Returns the [`failures`](Self::failures) and the [`warnings`](Self::warnings) without their
    /// errors, in which the database can quote a row.
    pub fn summaries(&self) -> (Vec<String>, Vec<String>) {
        (
            self.describe(Record::is_essential, Record::summary),
            self.describe(Record::is_optional, Record::summary),
        )
    }

    fn describe(
        &self,
        is_selected: fn(&Record) -> bool,
        describe: fn(&Record) -> Option<String>,
    ) -> Vec<String> {
        self.records()
            .iter()
            .filter(|record| is_selected(record))
            .filter_map(|record| describe(record))
            .collect()
    }

    /// Returns the failures that affect `sink`.
    pub fn failures_of(&self, sink: &Arc<str>) -> Vec<(IssueScope, String)> {
        let mut failures: Vec<(IssueScope, String)> = Vec::new();
        for record in self.records() {
            let Some(scope) = record.scope_for(sink) else {
                continue;
            };

            // The readers of an outbox fail together, so only the first failure is reported.
            let is_repeated = matches!(scope, IssueScope::Outbox(_))
                && failures.iter().any(|(known, _)| known == scope);
            if !is_repeated && let Some(failure) = record.failure() {
                failures.push((scope.clone(), failure));
            }
        }
        failures
    }

    /// Returns the longest time for which results of `sink` have been waiting in any outbox.
    pub fn recording_delay(&self, sink: &Arc<str>) -> Duration {
        self.records()
            .iter()
            .filter(|record| matches!(record.scope_for(sink), Some(IssueScope::Results(_))))
            .map(|record| lock(&record.state).delay())
            .max()
            .unwrap_or_default()
    }
}

impl Record {
    /// Returns the part of `sink` that depends on the operation, if any.
    fn scope_for(&self, sink: &Arc<str>) -> Option<&IssueScope> {
        let is_dependent = self.sinks.as_ref().is_none_or(|sinks| sinks.contains(sink));
        self.scope.as_ref().filter(|_| is_dependent)
    }

    /// Returns `true` if delivery depends on the operation.
    fn is_essential(&self) -> bool {
        use IssueScope::{Auxiliary, Maintenance, Unattached};
        !matches!(self.scope, Some(Maintenance(_) | Auxiliary | Unattached(_)))
    }

    /// Returns `true` if a failure is a warning. A sidecar lists its unattached outboxes itself.
    fn is_optional(&self) -> bool {
        !self.is_essential() && !matches!(self.scope, Some(IssueScope::Unattached(_)))
    }

    /// Like [`failure`](Self::failure), but only names what has failed.
    fn summary(&self) -> Option<String> {
        let state = lock(&self.state);
        if state.error.is_none() {
            return self.stall(&state);
        }

        let subject = state.request.as_ref().unwrap_or(&self.name);
        Some(format!("{subject}: see the log"))
    }

    /// Returns the latest error, or else says that the operation is stalled, if it is.
    fn failure(&self) -> Option<String> {
        let state = lock(&self.state);
        state.error.clone().or_else(|| self.stall(&state))
    }

    fn stall(&self, state: &State) -> Option<String> {
        (state.delay() > STALL_TIMEOUT).then(|| {
            let timeout = format_duration(STALL_TIMEOUT);
            format!("{} has made no progress for over {timeout}", self.name)
        })
    }
}

impl State {
    fn delay(&self) -> Duration {
        self.due_at.map(|at| at.elapsed()).unwrap_or_default()
    }
}

impl Operation {
    /// Reports and logs the error of the latest attempt, or clears it. The log is throttled.
    pub fn set_error(&self, error: Option<&Error>) {
        match error {
            Some(error) => self.fail(error, ""),
            None => lock(&self.0.state).error = None,
        }
    }

    /// Reports the error of an attempt like [`set_error`](Self::set_error), or returns its value.
    pub fn record<T>(&self, result: Result<T>) -> Option<T> {
        self.set_error(result.as_ref().err());
        result.ok()
    }

    /// Like [`set_error`](Self::set_error), and appends `advice` to the error.
    pub fn fail(&self, error: &Error, advice: &str) {
        let cause = error.to_string();
        let mut state = lock(&self.0.state);

        let previous = state.failed_at.replace(Instant::now());
        if previous.is_some_and(|at| at.elapsed() > LOG_RESET) {
            state.log_throttle = LogThrottle::default();
        }

        state.request = match error {
            Error::Store {
                operation,
                collection,
                ..
            } => Some(format!("{operation} on {collection}")),
            _ => None,
        };

        let error = format!("{cause}{advice}");
        state.log_throttle.log_similar(&cause, |count| {
            tracing::warn!(%error, count, "{} failed, retrying", self.0.name);
        });
        state.error = Some(error);
    }

    /// Repeats `request` with a backoff until it succeeds, and reports its errors meanwhile.
    pub async fn retry<T, F>(&self, request: impl Fn() -> F) -> T
    where
        F: Future<Output = Result<T>>,
    {
        let mut backoff = retry_delays();
        loop {
            if let Some(value) = self.record(request().await) {
                return value;
            }
            sleep(backoff.next().unwrap_or_default()).await;
        }
    }

    pub fn is_failing(&self) -> bool {
        lock(&self.0.state).error.is_some()
    }

    /// Records progress, and that the next is due after `delay`.
    pub fn expect_within(&self, delay: Duration) {
        lock(&self.0.state).due_at = Instant::now().checked_add(delay);
    }

    /// Records that there is nothing to do.
    pub fn set_idle(&self) {
        lock(&self.0.state).due_at = None;
    }

    /// Expects no progress while the operation waits for something that reports its own failures.
    pub fn suspend(&self) -> Suspension<'_> {
        Suspension {
            due_at: lock(&self.0.state).due_at.take(),
            operation: self,
        }
    }
}

pub struct Suspension<'a> {
    operation: &'a Operation,
    due_at: Option<Instant>,
}

impl Drop for Suspension<'_> {
    fn drop(&mut self) {
        lock(&self.operation.0.state).due_at = self.due_at.map(|at| at.max(Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn operation_without_progress_is_stalled() {
        let operations = Operations::default();
        let polling = operations.add("polling".into());
        let other = operations.add("other".into());

        polling.expect_within(Duration::ZERO);
        let suspension = polling.suspend();
        advance(STALL_TIMEOUT * 2).await;
        drop(suspension);
        assert_eq!(operations.failures(), [""; 0]);

        advance(STALL_TIMEOUT * 2).await;
        other.set_error(None);
        other.expect_within(Duration::ZERO);
        let expected = "polling has made no progress for over 15s";
        assert_eq!(operations.failures(), [expected]);
        polling.set_idle();
        assert_eq!(operations.failures(), [""; 0]);
    }

    #[test]
    fn failed_maintenance_is_reported_but_keeps_the_instance_ready() {
        let operations = Operations::default();
        let scope = IssueScope::Maintenance(None);
        let pruning = operations.add_for_all("pruning".into(), scope.clone());

        pruning.set_error(Some(&Error::store("deleting", "shop.outbox", "refused")));
        let expected = "deleting on shop.outbox: refused";
        assert_eq!(operations.failures(), [""; 0]);
        assert_eq!(operations.warnings(), [expected]);
        let summary = "deleting on shop.outbox: see the log";
        assert_eq!(operations.summaries(), (vec![], vec![summary.to_owned()]));
        let sink = "hook".into();
        assert_eq!(operations.failures_of(&sink), [(scope, expected.into())]);

        pruning.set_error(None);
        assert_eq!(operations.failures_of(&sink), []);
    }
}

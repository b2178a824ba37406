//! Evidence that the relay's recurring operations succeed.
//!
//! Each operation has its own record, so one's success never clears another's failure. An
//! operation that hangs returns no error, so it also states when its next progress is due.

use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use tokio::time::Instant;

use super::worker::SinkHandle;
use crate::{
    error::Error,
    model::{lock::lock, sink::IssueScope},
    store::sanitize_error,
};

/// An operation is stalled once its progress is this late. Longer than a MongoDB election.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// All operations of one instance.
#[derive(Clone, Default)]
pub(crate) struct Operations(Arc<Mutex<Vec<Weak<Record>>>>);

/// A handle to one operation. The operation is forgotten once all handles are dropped.
#[derive(Clone, Default)]
pub(crate) struct Operation(Arc<Record>);

#[derive(Default)]
struct Record {
    /// Such as `polling shop.outbox`.
    name: String,
    /// The sinks that depend on the operation, and the part of them that does.
    dependents: Option<(Vec<Arc<str>>, IssueScope)>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    error: Option<String>,
    /// `None` while there is nothing to do.
    due_at: Option<Instant>,
}

impl Operations {
    /// Adds an operation of the instance as a whole.
    pub(super) fn add(&self, name: String) -> Operation {
        self.insert(name, None)
    }

    /// Adds an operation whose failure is also an issue of `sinks`.
    pub(super) fn add_for<'a>(
        &self,
        name: String,
        sinks: impl IntoIterator<Item = &'a Arc<SinkHandle>>,
        scope: IssueScope,
    ) -> Operation {
        let sinks = sinks.into_iter().map(|sink| sink.worker.name.clone());
        self.insert(name, Some((sinks.collect(), scope)))
    }

    fn insert(&self, name: String, dependents: Option<(Vec<Arc<str>>, IssueScope)>) -> Operation {
        let record = Arc::new(Record {
            name,
            dependents,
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

    /// Describes every operation that is failing or stalled.
    pub(crate) fn failures(&self) -> Vec<String> {
        let records = self.records();
        records.iter().filter_map(|it| it.failure()).collect()
    }

    /// Returns one failure for each part of `sink` that has any.
    pub(super) fn failures_of(&self, sink: &Arc<str>) -> Vec<(IssueScope, Arc<str>)> {
        let mut failures: Vec<(IssueScope, Arc<str>)> = Vec::new();
        for record in self.records() {
            if let Some(scope) = record.scope_for(sink)
                && failures.iter().all(|(known, _)| known != scope)
                && let Some(failure) = record.failure()
            {
                failures.push((scope.clone(), sanitize_error(&failure)));
            }
        }
        failures
    }

    /// Returns the longest time for which results of `sink` have been waiting in any outbox.
    pub(super) fn recording_delay(&self, sink: &Arc<str>) -> Duration {
        let records = self.records().into_iter();
        let recording =
            records.filter(|it| matches!(it.scope_for(sink), Some(IssueScope::Results(_))));
        let delays = recording.map(|record| lock(&record.state).delay());
        delays.max().unwrap_or_default()
    }
}

impl Record {
    fn scope_for(&self, sink: &Arc<str>) -> Option<&IssueScope> {
        let (sinks, scope) = self.dependents.as_ref()?;
        sinks.contains(sink).then_some(scope)
    }

    fn failure(&self) -> Option<String> {
        let state = lock(&self.state);
        let stalled = || {
            let seconds = STALL_TIMEOUT.as_secs();
            format!("{} has made no progress for over {seconds}s", self.name)
        };
        let is_stalled = state.delay() > STALL_TIMEOUT;
        state.error.clone().or_else(|| is_stalled.then(stalled))
    }
}

impl State {
    fn delay(&self) -> Duration {
        self.due_at.map(|at| at.elapsed()).unwrap_or_default()
    }
}

impl Operation {
    /// Sets the error of the latest attempt, or clears it.
    pub(super) fn set_error(&self, error: Option<&Error>) {
        lock(&self.0.state).error = error.map(Error::to_string);
    }

    /// Records progress, and that the next is due after `delay`.
    pub(super) fn expect_within(&self, delay: Duration) {
        lock(&self.0.state).due_at = Instant::now().checked_add(delay);
    }

    /// Records that there is nothing to do.
    pub(super) fn set_idle(&self) {
        lock(&self.0.state).due_at = None;
    }

    /// Expects no progress while the operation waits for something that reports its own failures.
    pub(super) fn suspend(&self) -> Suspension<'_> {
        Suspension {
            due_at: lock(&self.0.state).due_at.take(),
            operation: self,
        }
    }
}

pub(super) struct Suspension<'a> {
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
        let [polling, other] = ["polling", "other"].map(|name| operations.add(name.into()));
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
}

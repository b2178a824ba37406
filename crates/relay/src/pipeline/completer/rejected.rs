//! Retries the results that the server rejects for their row, as a validator or a constraint does.
//!
//! Such a row is not sent again, and holds up only the rows that are ordered behind it. If there
//! are many, the completer writes nothing else, so that the sources stop.

use std::{collections::VecDeque, time::Duration};

use toa_outbox_core::{
    error::Error, model::row::RowRef, operations::Operation, telemetry::command::CliCommand,
};
use tokio::time::Instant;

use super::{BATCH_SIZE, Completer};
use crate::pipeline::completion::Completion;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The operations that fail for as long as a result is rejected.
#[derive(Default)]
pub(crate) struct Rejections {
    /// A rule of the database forbids the update, and probably that of other rows too.
    pub(crate) invalid: Operation,
    /// The row has no room for its result, which says nothing about other rows.
    pub(crate) oversized: Operation,
}

impl Rejections {
    pub(super) fn report(&self, row: &RowRef, error: &Error) {
        if error.is_too_large() {
            let advice = format!("; run `{}`", CliCommand::new("discard").arg(&row.id));
            self.oversized.fail(error, &advice);
        } else {
            let advice =
                format!("; change the validator, constraint or trigger that rejects row {row}");
            self.invalid.fail(error, &advice);
        }
    }
}

pub(super) struct Rejected {
    pub(super) completion: Completion,
    pub(super) is_oversized: bool,
}

impl Rejected {
    /// A sender that keeps an order may park a row after every poll, or repeat an oversized one.
    fn repeats(&self, earlier: &Completion) -> bool {
        let new = &self.completion;
        new.row == earlier.row
            && !new.holds_claim()
            && (self.is_oversized || new.outcome == earlier.outcome)
    }
}

#[derive(Default)]
pub(super) struct RejectedQueue {
    results: VecDeque<Rejected>,
    /// `None` while there are no results.
    retry_at: Option<Instant>,
}

impl RejectedQueue {
    pub(super) fn extend(&mut self, results: Vec<Rejected>) {
        for result in results {
            let is_repeat = self
                .results
                .iter()
                .any(|earlier| result.repeats(&earlier.completion));
            if !is_repeat {
                self.results.push_back(result);
            }
            self.retry_at.get_or_insert(Instant::now() + RETRY_INTERVAL);
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.results.len() >= BATCH_SIZE
    }

    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    pub(super) fn is_due(&self) -> bool {
        self.retry_at.is_some_and(|at| at <= Instant::now())
    }
}

impl Completer {
    /// Writes growing batches of `queue` until a result is rejected again. That one goes to the
    /// back, so a lasting rejection costs one update per retry and starves no other result.
    pub(super) async fn retry(&self, queue: &mut RejectedQueue) {
        let mut size = 1;
        queue.retry_at = None;
        while queue.retry_at.is_none() && !queue.results.is_empty() {
            let batch = queue
                .results
                .drain(..size.min(queue.results.len()))
                .map(|result| result.completion)
                .collect();
            queue.extend(self.write(batch).await);
            size *= 2;
        }

        if queue.results.iter().all(|result| result.is_oversized) {
            self.rejections.invalid.set_error(None);
        }
        if !queue.results.iter().any(|result| result.is_oversized) {
            self.rejections.oversized.set_error(None);
        }
    }
}

//! One call of a sink of the application's own, whatever it does.

use std::{
    future::pending,
    mem::replace,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use tokio::time::Instant;

use super::{DynSink, Outcome, Unavailable};
use crate::routing::message::Message;

/// Why a batch, or the part of it that was tried, was not delivered.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BatchError {
    /// The sink, or one of the messages.
    Failed(String),
    /// The destination will take none of them, perhaps for the company of one; or there is one alone that may never leave.
    Rejected(String),
    /// Nobody, the destination was not there.
    Unavailable(String),
    /// Nobody: it was told to end.
    Aborted,
    /// Nobody: it may not leave before then.
    RateLimited(Instant),
    /// Nobody: the sink is paused.
    Paused,
}

/// Gives these messages to the sink, and what it answers for each. Dropped, they count as not delivered.
pub(super) async fn try_send(
    sink: &dyn DynSink,
    messages: &[Message],
    timeout: Duration,
) -> Result<Vec<Outcome>, BatchError> {
    let delivery = async {
        let result = sink.send(messages).await;
        result.map_err(|error| {
            if error.is::<Unavailable>() {
                BatchError::Unavailable(error.to_string())
            } else {
                BatchError::Failed(error.to_string())
            }
        })
    };
    let mut delivery = PanicSafe(AssertUnwindSafe(delivery).catch_unwind().boxed());
    let outcomes = match tokio::time::timeout(timeout, &mut delivery.0).await {
        Ok(Ok(result)) => result?,
        Ok(Err(_)) => return Err(BatchError::Failed("it panicked".into())),
        Err(_) => return Err(BatchError::Failed(format!("no answer within {timeout:?}"))),
    };
    if outcomes.len() != messages.len() {
        let (actual, expected) = (outcomes.len(), messages.len());
        let reason = format!("it gave {actual} answers for {expected} messages");
        return Err(BatchError::Failed(reason));
    }
    check_all_rejected(outcomes)
}

/// A delivery whose panics are its own, also when it is ended before it is over.
struct PanicSafe<'a, T: Send + 'a>(BoxFuture<'a, T>);

impl<T: Send> Drop for PanicSafe<'_, T> {
    fn drop(&mut self) {
        let delivery = replace(&mut self.0, pending().boxed());
        // The panic has been told of by the hook for panics.
        let _ = catch_unwind(AssertUnwindSafe(|| drop(delivery)));
    }
}

/// The verdicts, unless all of several messages were rejected: then why the first was. That all are to be tried again is said
/// of the destination: to try them in parts would only ask it more often.
fn check_all_rejected(outcomes: Vec<Outcome>) -> Result<Vec<Outcome>, BatchError> {
    let is_rejected = |outcome: &Outcome| matches!(outcome, Outcome::Reject(_));
    let all_rejected = outcomes.len() > 1 && outcomes.iter().all(is_rejected);
    match outcomes.first() {
        Some(Outcome::Reject(reason)) if all_rejected => Err(BatchError::Rejected(reason.clone())),
        _ => Ok(outcomes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fully_rejected_batch_keeps_first_reason() {
        let reject = |reason: &str| Outcome::Reject(reason.into());
        let result = check_all_rejected(vec![reject("too large"), reject("odd")]);
        assert!(matches!(result, Err(BatchError::Rejected(reason)) if reason == "too large"));
        for input in [vec![reject("odd")], vec![reject("odd"), Outcome::Delivered]] {
            assert!(matches!(check_all_rejected(input.clone()), Ok(outcomes) if outcomes == input));
        }
    }
}

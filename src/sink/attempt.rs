//! Calls [`Sink::send`](super::Sink::send) with a timeout and panic isolation.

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

/// Why a batch was not delivered.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BatchError {
    /// The sink or one of the messages failed.
    Failed(String),
    /// Every message was rejected, possibly because of one, or one message exceeds the size limit.
    Rejected(String),
    /// The destination was unreachable.
    Unavailable(String),
    /// The send was cancelled or its lease expired.
    Aborted,
    /// The batch may not be sent before this time.
    RateLimited(Instant),
    Paused,
}

/// Sends a batch and returns one outcome per message. If cancelled, none count as delivered.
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
        Ok(Err(_)) => return Err(BatchError::Failed("the sink panicked".into())),
        Err(_) => return Err(BatchError::Failed(format!("timed out after {timeout:?}"))),
    };
    if outcomes.len() != messages.len() {
        let (actual, expected) = (outcomes.len(), messages.len());
        let reason = format!("the sink returned {actual} outcomes for {expected} messages");
        return Err(BatchError::Failed(reason));
    }
    check_all_rejected(outcomes)
}

/// Catches panics raised while the inner future is dropped.
struct PanicSafe<'a, T: Send + 'a>(BoxFuture<'a, T>);

impl<T: Send> Drop for PanicSafe<'_, T> {
    fn drop(&mut self) {
        let delivery = replace(&mut self.0, pending().boxed());
        // The panic hook has already reported the panic.
        let _ = catch_unwind(AssertUnwindSafe(|| drop(delivery)));
    }
}

/// Converts a fully rejected batch of several messages to an error, so that it is bisected. A batch
/// of `Retry` outcomes indicates an outage, where bisecting would only add load.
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

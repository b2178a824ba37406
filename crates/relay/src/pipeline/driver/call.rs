//! Calls [`Sink::send`](toa_outbox_core::sink::Sink::send) with a timeout and panic isolation.

use std::{
    future::pending,
    mem::replace,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use toa_outbox_core::{
    routing::message::Message,
    sink::{BatchError, DynSink, Outcome},
    util::text::plural,
};

use super::breaker::MIN_BACKOFF;

/// Upper bound for a delay that a sink requests.
const MAX_RETRY_AFTER: Duration = Duration::from_hours(24);

/// What [`Sink::send`](toa_outbox_core::sink::Sink::send) returns.
pub(super) type SendResult = Result<Vec<Outcome>, BatchError>;

/// Sends a batch, and returns `None` if it times out. `Ok` has one outcome per message, and
/// requested delays are within their bounds.
pub(super) async fn call(
    sink: &dyn DynSink,
    batch: &[Message],
    timeout: Duration,
) -> Option<SendResult> {
    let mut send = PanicSafe(sink.send(batch));
    let send = AssertUnwindSafe(&mut send.0).catch_unwind();
    let result = tokio::time::timeout(timeout, send)
        .await
        .ok()?
        .unwrap_or_else(|_| Err(BatchError::failed("the sink panicked")));

    Some(match result {
        Ok(outcomes) => validate(batch, outcomes),
        Err(mut error) => {
            if let BatchError::Throttled { retry_after, .. } = &mut error {
                clamp(retry_after);
            }
            Err(error)
        }
    })
}

fn clamp(retry_after: &mut Option<Duration>) {
    *retry_after = retry_after.map(|delay| delay.clamp(MIN_BACKOFF, MAX_RETRY_AFTER));
}

fn validate(batch: &[Message], mut outcomes: Vec<Outcome>) -> SendResult {
    if outcomes.len() != batch.len() {
        let actual = plural(outcomes.len(), "outcome");
        let expected = plural(batch.len(), "message");
        let reason = format!("the sink returned {actual} for {expected}");
        return Err(BatchError::Failed(reason.into()));
    }

    for outcome in &mut outcomes {
        if let Outcome::Throttled { retry_after, .. } = outcome {
            clamp(retry_after);
        }
    }
    Ok(outcomes)
}

/// Catches panics raised while the inner future is dropped.
struct PanicSafe<'a, T: Send + 'a>(BoxFuture<'a, T>);

impl<T: Send> Drop for PanicSafe<'_, T> {
    fn drop(&mut self) {
        let send = replace(&mut self.0, pending().boxed());
        // The panic hook has already reported the panic.
        let _ = catch_unwind(AssertUnwindSafe(|| drop(send)));
    }
}

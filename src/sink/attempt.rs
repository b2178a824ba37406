//! One call of a sink of the application's own, whatever it does.

use std::{
    future::pending,
    mem::replace,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use tokio::time::Instant;

use super::{Erased, Unreachable, Verdict};
use crate::routing::message::Message;

/// Why a batch, or the part of it that was tried, was not delivered.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The sink, or one of the messages.
    Failed(String),
    /// The destination will take none of them, perhaps for the company of one; or there is one alone that may never leave.
    Rejected(String),
    /// Nobody, the destination was not there.
    Unreachable(String),
    /// Nobody: it was told to end.
    Cut,
    /// Nobody: it may not leave before then.
    Later(Instant),
    /// Nobody: the sink is paused.
    Paused,
}

/// Gives these messages to the sink, and what it answers for each. Dropped, they count as not delivered.
pub(super) async fn attempt(
    sink: &dyn Erased,
    messages: &[Message],
    timeout: Duration,
) -> Result<Vec<Verdict>, Fault> {
    let delivery = async {
        let delivered = sink.deliver(messages).await;
        delivered.map_err(|error| match error.is::<Unreachable>() {
            true => Fault::Unreachable(error.to_string()),
            false => Fault::Failed(error.to_string()),
        })
    };
    let mut delivery = PanicSafe(AssertUnwindSafe(delivery).catch_unwind().boxed());
    let verdicts = match tokio::time::timeout(timeout, &mut delivery.0).await {
        Ok(Ok(delivered)) => delivered?,
        Ok(Err(_)) => return Err(Fault::Failed("it panicked".into())),
        Err(_) => return Err(Fault::Failed(format!("no answer within {timeout:?}"))),
    };
    if verdicts.len() != messages.len() {
        let (answers, messages) = (verdicts.len(), messages.len());
        let wrong = format!("it gave {answers} answers for {messages} messages");
        return Err(Fault::Failed(wrong));
    }
    whole(verdicts)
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
fn whole(verdicts: Vec<Verdict>) -> Result<Vec<Verdict>, Fault> {
    let is_rejected = |verdict: &Verdict| matches!(verdict, Verdict::Rejected(_));
    let are_rejected = verdicts.len() > 1 && verdicts.iter().all(is_rejected);
    match verdicts.first() {
        Some(Verdict::Rejected(reason)) if are_rejected => Err(Fault::Rejected(reason.clone())),
        _ => Ok(verdicts),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_what_is_rejected_as_a_whole_the_first_reason_is_kept() {
        let no = |reason: &str| Verdict::Rejected(reason.into());
        let fault = whole(vec![no("too large"), no("odd")]);
        assert!(matches!(fault, Err(Fault::Rejected(reason)) if reason == "too large"));
        for answered in [vec![no("odd")], vec![no("odd"), Verdict::Accepted]] {
            assert!(matches!(whole(answered.clone()), Ok(verdicts) if verdicts == answered));
        }
    }
}

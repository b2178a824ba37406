//! Adapts in-process message handlers to the [`Sink`] trait.

use std::{panic::AssertUnwindSafe, time::Duration};

use futures::{
    FutureExt,
    future::{BoxFuture, join_all},
};

use super::{Outcome, Sink, Unavailable};
use crate::{
    error::{BoxError, Error},
    routing::{label::pattern, message::Message},
    telemetry::trace,
};

pub(crate) type Handler =
    Box<dyn Fn(Message) -> BoxFuture<'static, Result<(), BoxError>> + Send + Sync>;

/// The handlers registered under one sink name, with their non-overlapping event patterns.
pub(crate) struct Consumer {
    pub(crate) handlers: Vec<(String, Handler)>,
    /// Timeout for each handler call.
    pub(crate) timeout: Duration,
}

impl Consumer {
    async fn handle(&self, message: &Message) -> Outcome {
        let name = format!("{}.{}", message.component(), message.label());
        let is_match = |(pattern, _): &&(String, Handler)| pattern::matches(pattern, &name);
        let Some((_, handler)) = self.handlers.iter().find(is_match) else {
            return Outcome::Retry(format!("no handler for {name}"));
        };
        // Call the handler inside the future to also catch synchronous panics.
        let owned = message.clone();
        let future = AssertUnwindSafe(async { handler(owned).await }).catch_unwind();
        let future = trace::in_trace(message.headers(), message.label(), message.row_id(), future);
        match tokio::time::timeout(self.timeout, future).await {
            Ok(Ok(Ok(()))) => Outcome::Delivered,
            // An unavailable dependency or a full outbox must not count as an attempt.
            Ok(Ok(Err(error)))
                if error.is::<Unavailable>()
                    || matches!(error.downcast_ref(), Some(Error::BacklogFull { .. })) =>
            {
                Outcome::Throttled {
                    reason: error.to_string(),
                    retry_after: Some(Duration::from_secs(1)),
                }
            }
            Ok(Ok(Err(error))) => Outcome::Retry(error.to_string()),
            Ok(Err(_)) => Outcome::Retry("the handler panicked".into()),
            Err(_) => Outcome::Retry(format!("the handler timed out after {:?}", self.timeout)),
        }
    }
}

impl Sink for Consumer {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BoxError> {
        Ok(join_all(batch.iter().map(|message| self.handle(message))).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sink::fixtures;

    #[tokio::test]
    async fn full_backlog_throttles_instead_of_failing() {
        let handler: Handler = Box::new(|_| {
            let limit = "1 rows".into();
            async move { Err(BoxError::from(Error::BacklogFull { limit })) }.boxed()
        });
        let consumer = Consumer {
            handlers: vec![("tea.pots.created".into(), handler)],
            timeout: Duration::from_secs(1),
        };
        let outcome = consumer.handle(&fixtures::message("1", "")).await;
        assert!(matches!(outcome, Outcome::Throttled { .. }), "{outcome:?}");
    }
}

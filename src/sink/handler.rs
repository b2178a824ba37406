//! Handlers in the service itself, under one name a sink.

use std::{panic::AssertUnwindSafe, time::Duration};

use futures::{
    FutureExt,
    future::{BoxFuture, join_all},
};

use super::{Sink, Unreachable, Verdict};
use crate::routing::message::Message;
use crate::{
    error::{BoxError, Error},
    routing::label::pattern,
    telemetry::trace,
};

/// A handler, whatever its type.
pub(crate) type Handler =
    Box<dyn Fn(Message) -> BoxFuture<'static, Result<(), BoxError>> + Send + Sync>;

/// The handlers of one name, each with its pattern. No label has two of them.
pub(crate) struct Consumer {
    pub(crate) handlers: Vec<(String, Handler)>,
    /// How long each may take for one message.
    pub(crate) timeout: Duration,
}

impl Consumer {
    async fn handle(&self, message: &Message) -> Verdict {
        let name = format!("{}.{}", message.component(), message.label());
        let is_meant = |(pattern, _): &&(String, Handler)| pattern::fits(pattern, &name);
        let Some((_, handler)) = self.handlers.iter().find(is_meant) else {
            return Verdict::Failed(format!("no handler of {name}"));
        };
        // The handler may panic before it returns a future, too.
        let own = message.clone();
        let handled = AssertUnwindSafe(async { handler(own).await }).catch_unwind();
        let handled = trace::follow(message.headers(), message.label(), message.row(), handled);
        match tokio::time::timeout(self.timeout, handled).await {
            Ok(Ok(Ok(()))) => Verdict::Accepted,
            // No message is to blame for an outbox that is full.
            Ok(Ok(Err(error)))
                if error.is::<Unreachable>()
                    || matches!(error.downcast_ref(), Some(Error::Ceiling { .. })) =>
            {
                Verdict::Busy {
                    reason: error.to_string(),
                    after: Some(Duration::from_secs(1)),
                }
            }
            Ok(Ok(Err(error))) => Verdict::Failed(error.to_string()),
            Ok(Err(_)) => Verdict::Failed("the handler panicked".into()),
            Err(_) => Verdict::Failed(format!(
                "no answer of the handler within {:?}",
                self.timeout
            )),
        }
    }
}

impl Sink for Consumer {
    async fn deliver(&self, batch: &[Message]) -> Result<Vec<Verdict>, BoxError> {
        Ok(join_all(batch.iter().map(|message| self.handle(message))).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sink::fixtures;

    #[tokio::test]
    async fn no_message_is_to_blame_for_a_full_outbox() {
        let handler: Handler = Box::new(|_| {
            let limit = "1 rows".into();
            async move { Err(BoxError::from(Error::Ceiling { limit })) }.boxed()
        });
        let consumer = Consumer {
            handlers: vec![("tea.pots.created".into(), handler)],
            timeout: Duration::from_secs(1),
        };
        let verdict = consumer.handle(&fixtures::message("1", "")).await;
        assert!(matches!(verdict, Verdict::Busy { .. }), "{verdict:?}");
    }
}

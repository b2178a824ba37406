//! Adapts in-process message handlers to the [`Sink`] trait.

use futures::future::BoxFuture;
use toa_outbox_core::{
    error::{BoxError, Error},
    routing::{label::pattern, message::Message},
    sink::{BatchError, Limits, Outcome, Sink},
    telemetry::trace,
};

const CONCURRENCY: usize = 100;

pub type Handler = Box<dyn Fn(Message) -> BoxFuture<'static, Result<(), BoxError>> + Send + Sync>;

/// The handlers registered under one sink name, with their non-overlapping event patterns.
#[derive(Default)]
pub struct Consumer {
    pub handlers: Vec<(String, Handler)>,
}

impl Consumer {
    async fn handle(&self, message: &Message) -> Result<Outcome, BatchError> {
        let name = message.full_name();
        let is_match = |(pattern, _): &&(String, Handler)| pattern::matches(pattern, &name);
        let Some((_, handler)) = self.handlers.iter().find(is_match) else {
            return Ok(Outcome::Retry(format!("no handler for {name}").into()));
        };

        let future = async { handler(message.clone()).await };
        let future = trace::in_trace(message.headers(), message.label(), message.row_id(), future);
        let Err(error) = future.await else {
            return Ok(Outcome::Delivered);
        };

        // An unavailable dependency or a full outbox must not count as an attempt.
        if matches!(error.downcast_ref(), Some(BatchError::Unavailable(_)))
            || matches!(error.downcast_ref(), Some(Error::BacklogFull { .. }))
        {
            return Err(BatchError::unavailable(error));
        }
        Ok(Outcome::Retry(error.to_string().into()))
    }
}

impl Sink for Consumer {
    fn kind(&self) -> &'static str {
        "handler"
    }

    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let mut outcomes = Vec::new();
        for message in batch {
            outcomes.push(self.handle(message).await?);
        }
        Ok(outcomes)
    }

    fn limits(&self) -> Limits {
        let mut limits = Limits::default();
        limits.batch_size = 1;
        limits.concurrency = CONCURRENCY;
        limits.reports_unroutable = false;
        limits
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use toa_outbox_core::sink::fixtures;

    use super::*;

    #[tokio::test]
    async fn full_backlog_counts_no_attempt() {
        let handler: Handler = Box::new(|_| {
            let limit = "1 row".into();
            async move { Err(BoxError::from(Error::backlog_full(limit))) }.boxed()
        });
        let consumer = Consumer {
            handlers: vec![("tea.pots.created".into(), handler)],
        };

        let result = consumer.handle(&fixtures::message("1", "")).await;
        assert!(matches!(result, Err(BatchError::Unavailable(_))));
    }
}

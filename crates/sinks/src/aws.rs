//! The Amazon SQS and SNS sinks. They share everything but the calls in [`client`].

mod builder;
#[cfg(feature = "config")]
mod check;
mod client;
#[cfg(feature = "config")]
pub(super) mod config;
mod entry;
mod failure;
mod service;

use std::{borrow::Cow, fmt, time::Duration};

use toa_outbox_core::{
    routing::{format::Format, message::Message, template::Template},
    sink::{BatchError, Limits, Outcome, Sink, options::SinkOptions},
};

use self::{
    client::{Client, Reply},
    entry::Entry,
    failure::{Failure, FailureKind},
    service::Service,
};

pub use builder::AwsBuilder;

/// The end of the name of every FIFO queue and topic.
const FIFO_SUFFIX: &str = ".fifo";

/// The waits before a request is repeated. Like the SDK by default, the sink makes three attempts.
/// The SDK's own retries would not stop when the lease ends.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(200)];

/// A [`Sink`] that sends to existing Amazon SQS queues or SNS topics, and retries forever by
/// default.
///
/// ```
/// # fn example() -> toa_outbox::Result<()> {
/// use toa_outbox::Aws;
///
/// let queue = Aws::sqs("https://sqs.eu-west-1.amazonaws.com/123456789012/orders".parse()?).build()?;
/// let topics = Aws::sns("arn:aws:sns:eu-west-1:123456789012:{name}".parse()?).build()?;
/// # Ok(()) }
/// ```
///
/// The body is the payload, in base64 unless it is JSON. The attributes are `toa-event` with the
/// event's full name, `toa-meta` with the other metadata as a JSON object, and up to eight headers.
/// Any other headers are in `toa-meta`.
///
/// | Response | Result |
/// | --- | --- |
/// | The entry is listed as successful | `Delivered` |
/// | The message is too large or invalid | `Reject` |
/// | Throttling | `Throttled` |
/// | An internal error or a closed connection | Two more attempts, and then as for a timeout |
/// | A timeout, denied access, bad credentials, or a missing queue or topic | [`BatchError::Unavailable`] |
///
/// Each queue or topic is a [partition](Sink::partition). Credentials are looked up again after
/// they have failed, and on [`reload`](Sink::reload).
///
/// # Order
///
/// A FIFO queue or topic has no default options. Pass it to
/// `Builder::sink_with`, usually with [`SinkOptions::key_order`]. Its
/// deduplication id is a hash of the message, so it drops retries for five minutes, but not
/// replays. A standard queue or topic reorders messages, so opening an outbox fails if it is given
/// an order.
pub struct Aws {
    client: Client,
    builder: AwsBuilder,
}

impl Aws {
    /// Returns a builder for the SQS queue with this URL.
    pub fn sqs(queue_url: Template) -> AwsBuilder {
        AwsBuilder::new(Service::Sqs, queue_url)
    }

    /// Returns a builder for the SNS topic with this ARN.
    pub fn sns(topic_arn: Template) -> AwsBuilder {
        AwsBuilder::new(Service::Sns, topic_arn)
    }

    /// Sends one request, again if it fails transiently, and returns the outcome of each entry.
    async fn request(&self, entries: &[Entry<'_>]) -> Result<Vec<Outcome>, BatchError> {
        let destination = entries[0].message.destination();
        let mut delays = RETRY_DELAYS.into_iter();
        let response = loop {
            // The lease may have expired during an earlier request.
            let is_leased = |entry: &Entry| entry.message.deadline.is_valid();
            if !entries.iter().all(is_leased) {
                let withheld = Outcome::throttled("not sent, because the lease has ended", None);
                return Ok(vec![withheld; entries.len()]);
            }

            let response = self.client.send(destination, entries).await;
            match delays.next().filter(|_| is_transient(&response)) {
                Some(delay) => tokio::time::sleep(delay).await,
                None => break response,
            }
        };

        let reason = |failure: &Failure| failure.reason(self.builder.service, destination);
        let replies = match response {
            Ok(replies) => replies,
            Err(failure) if failure.kind == FailureKind::Message && entries.len() == 1 => {
                vec![Reply::Err(failure)]
            }
            Err(failure) => return Err(failure.kind.batch_error(reason(&failure))),
        };

        let outcome = |reply: &Reply| match reply {
            Ok(()) => Outcome::Delivered,
            Err(failure) => failure.kind.outcome(reason(failure)),
        };
        Ok(replies.iter().map(outcome).collect())
    }
}

/// Returns `true` if a request, or each of its entries, has failed transiently.
fn is_transient(response: &Result<Vec<Reply>, Failure>) -> bool {
    let has_failed = |reply: &Reply| {
        reply
            .as_ref()
            .is_err_and(|failure| failure.kind.is_transient())
    };
    match response {
        Ok(replies) => replies.iter().all(has_failed),
        Err(failure) => failure.kind.is_transient(),
    }
}

impl Sink for Aws {
    fn kind(&self) -> &'static str {
        self.builder.service.kind()
    }

    /// Sends a batch in as few consecutive requests as the limits allow. An ordered batch stops
    /// after the first request with a failure.
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let entries: Vec<_> = batch
            .iter()
            .map(|message| Entry::new(message, &self.builder.format, self.builder.is_fifo))
            .collect();
        let mut entries = entries.into_iter().peekable();

        let mut outcomes = Vec::with_capacity(batch.len());
        let withheld = loop {
            let blocking = outcomes.iter().find_map(Outcome::error);
            if let Some(reason) = blocking.filter(|_| batch[0].is_ordered) {
                break Outcome::throttled(reason.clone(), None);
            }

            let mut request = match entries.next() {
                None => return Ok(outcomes),
                Some(Ok(entry)) => vec![entry],
                Some(Err(problem)) => {
                    outcomes.push(Outcome::unsendable(problem.to_string()));
                    continue;
                }
            };
            while let Some(Ok(entry)) =
                entries.next_if(|entry| entry.as_ref().is_ok_and(|entry| entry.fits(&request)))
            {
                request.push(entry);
            }

            match self.request(&request).await {
                Ok(results) => outcomes.extend(results),
                // Failing the whole batch would repeat what has been delivered. The rest is retried
                // as a batch of its own, whose error the relay then gets.
                Err(error) if outcomes.contains(&Outcome::Delivered) => {
                    break Outcome::throttled(error.to_string(), Some(Duration::ZERO));
                }
                Err(error) => return Err(error),
            }
        };

        outcomes.resize(batch.len(), withheld);
        Ok(outcomes)
    }

    fn limits(&self) -> Limits {
        self.builder.limits()
    }

    fn format(&self) -> Format {
        self.builder.format.clone()
    }

    fn default_options(&self) -> SinkOptions {
        SinkOptions {
            order_support: self.builder.order_support(),
            ..SinkOptions::for_kind(self.kind())
        }
    }

    /// A fixed destination is the whole sink, so the relay leaves its rows alone during an outage.
    fn partition<'a>(&self, message: &'a Message) -> Cow<'a, str> {
        if self.builder.destination.as_literal().is_some() {
            "".into()
        } else {
            message.destination().into()
        }
    }

    fn reload(&self) {
        self.client.reset();
    }
}

impl fmt::Debug for Aws {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Aws").finish_non_exhaustive()
    }
}

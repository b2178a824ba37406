//! Publishes one batch and classifies the broker's responses.

use std::{
    pin::Pin,
    time::{Duration, Instant},
};

use futures::{
    FutureExt, TryFutureExt,
    future::{MaybeDone, maybe_done},
};
use lapin::{
    Channel, Confirmation, ErrorKind,
    message::BasicReturnMessage,
    options::BasicPublishOptions,
    protocol::{
        AMQPErrorKind,
        AMQPHardError::{CHANNELERROR, CONNECTIONFORCED},
        AMQPSoftError::NOTFOUND,
    },
    types::ShortString,
};
use tokio::time::timeout;

use super::{
    Shared,
    addressing::Addressing,
    exchange::{
        Presence, create, creation_hint, creation_type, find, is_exchange_error, restoration_hint,
    },
    properties::PublishArgs,
    session::Session,
};
use crate::{
    routing::message::Message,
    sink::{BatchError, Outcome},
    util::lock::lock,
};

const CONFIRM_TIMED_OUT: &str = "publisher confirm timed out";
const ISOLATED: &str = "an exchange of the batch needs its own connection";
/// The exchange's other queues have the message, so each retry is a duplicate for them.
const NACKED: &str = "a queue refused it (nack)";

/// How long a batch waits for the connector to record the error that ended the session.
const CLOSE_REASON_TIMEOUT: Duration = Duration::from_millis(250);

/// Always sets `mandatory`, so that unroutable messages are detected even if they are not retried.
const OPTIONS: BasicPublishOptions = BasicPublishOptions {
    mandatory: true,
    immediate: false,
};

/// Why a batch has no outcomes.
enum PublishError {
    /// The exchange cannot be used, whatever the messages are.
    Unavailable(String),
    /// The exchange no longer exists, so its bindings are lost too.
    Missing(String),
    /// One of several messages cannot be encoded. Publishing the others would reorder them.
    Invalid(String),
    /// One of the messages made the broker close the channel.
    ChannelClosed(String),
    /// A message, in this batch or another, made the broker close the connection.
    ConnectionClosed(String),
    /// The connection ended for a reason that no message explains.
    ConnectionLost,
}

/// The broker's response to the message with the given index, or `None` if there is none yet.
type Response = (usize, Option<lapin::Result<Confirmation>>);

impl Shared {
    pub(super) async fn send(
        &self,
        addressing: &Addressing,
        batch: &[Message],
    ) -> Result<Vec<Outcome>, BatchError> {
        let session = self
            .monitor
            .connection()
            .ok_or_else(|| BatchError::unavailable("not connected to the broker"))?;
        let exchange = batch[0].destination();
        let runs = || batch.chunk_by(|a, b| a.destination() == b.destination());
        let is_mixed = runs().nth(1).is_some();
        let is_isolated = |run: &[Message]| {
            let exchange = run[0].destination();
            self.isolation.connection(exchange, false).is_some()
        };
        if is_mixed && runs().any(is_isolated) {
            return Err(BatchError::Failed(ISOLATED.into()));
        }
        let is_retry = batch.iter().any(|message| message.attempt > 1);
        let isolated = self.isolation.connection(exchange, is_retry);
        let result = match &isolated {
            None => self.publish(&session, addressing, batch).await,
            Some(connection) => {
                let _in_use = connection.in_use.lock().await;
                let own = connection.session(&session.node).await.map_err(|error| {
                    BatchError::Unavailable(
                        format!("cannot open a separate connection: {error}").into(),
                    )
                })?;
                self.publish(&own, addressing, batch).await
            }
        };
        let reason = match result {
            Ok(outcomes) => {
                let unset = batch
                    .iter()
                    .zip(&outcomes)
                    .filter(|(it, _)| it.mandatory.is_none());
                unset.for_each(|(message, outcome)| self.unrouted.observe(message, outcome));
                return back_off_if_refused(batch, outcomes);
            }
            // Separate batches will show which exchange is at fault.
            Err(PublishError::Missing(reason) | PublishError::ChannelClosed(reason))
                if is_mixed =>
            {
                return Err(BatchError::Failed(reason.into()));
            }
            Err(PublishError::Missing(mut reason)) => {
                lock(&self.exchanges).remove(exchange);
                if batch[0].has_had_consumer {
                    reason += &format!("; {}", restoration_hint("SINK", exchange));
                }
                return Err(BatchError::Unavailable(reason.into()));
            }
            Err(PublishError::Unavailable(reason)) => {
                return Err(BatchError::Unavailable(reason.into()));
            }
            Err(PublishError::Invalid(reason)) => return Err(BatchError::Failed(reason.into())),
            Err(PublishError::ChannelClosed(reason)) if batch.len() == 1 => {
                return Ok(vec![Outcome::Reject(reason.into())]);
            }
            // Bisecting can close the connection too: lapin confirms a channel's closure ahead of
            // frames that it still has queued, and the broker answers those with a `CHANNEL_ERROR`.
            Err(PublishError::ChannelClosed(reason)) => {
                self.isolation.isolate(exchange);
                return Err(BatchError::Failed(reason.into()));
            }
            Err(PublishError::ConnectionClosed(reason)) => {
                self.isolation.isolate(exchange);
                if isolated.is_some() {
                    return Err(BatchError::Failed(reason.into()));
                }
                reason
            }
            Err(PublishError::ConnectionLost) => {
                "connection lost before the publisher confirm".into()
            }
        };
        if isolated.is_none() {
            session.abort();
            self.monitor.wait_until_replaced(&session).await;
        }
        Err(BatchError::Unavailable(reason.into()))
    }

    /// Publishes the batch in order on a dedicated channel, and waits for all confirms.
    async fn publish(
        &self,
        session: &Session,
        addressing: &Addressing,
        batch: &[Message],
    ) -> Result<Vec<Outcome>, PublishError> {
        let first = batch[0].destination();
        let exchanges = batch.iter().map(|it| PublishArgs::exchange(addressing, it));
        let exchanges: Vec<ShortString> = match exchanges.collect() {
            Ok(exchanges) => exchanges,
            Err(reason) if batch.iter().all(|it| it.destination() == first) => {
                return Ok(vec![Outcome::unsendable(reason); batch.len()]);
            }
            Err(reason) => return Err(PublishError::Invalid(reason)),
        };
        let frame_max = session.frame_max();
        let args = batch
            .iter()
            .map(|it| PublishArgs::new(addressing, it, frame_max));
        let args: Vec<PublishArgs> = match args.collect() {
            Ok(args) => args,
            Err(outcome) if batch.len() == 1 => return Ok(vec![outcome]),
            Err(outcome) => {
                let reason = outcome.error().map(ToString::to_string);
                return Err(PublishError::Invalid(reason.unwrap_or_default()));
            }
        };
        let _permit = session
            .reserve()
            .await
            .ok_or(PublishError::ConnectionLost)?;
        let mut channel = self.open_channel(session).await?;

        for (index, (message, exchange)) in batch.iter().zip(&exchanges).enumerate() {
            let name = message.destination();
            let is_repeat = index > 0 && name == batch[index - 1].destination();
            if is_repeat || lock(&self.exchanges).get(name) == Some(&Presence::Exists) {
                continue;
            }
            // The default exchange always exists, and the broker refuses to be asked about it.
            if !addressing.is_default_exchange() {
                channel = self
                    .declare(
                        session,
                        channel,
                        addressing,
                        exchange,
                        message.has_had_consumer,
                    )
                    .await?;
            }
            lock(&self.exchanges).insert(name.to_owned(), Presence::Exists);
        }

        let sent_at = Instant::now();
        let mut publishes = Vec::with_capacity(batch.len());
        for (index, ((message, exchange), PublishArgs { key, properties })) in
            batch.iter().zip(exchanges).zip(args).enumerate()
        {
            if !message.deadline.is_valid() {
                continue;
            }
            let body = message.body();
            let publish = channel.basic_publish(exchange, key, OPTIONS, body, properties);
            let mut publish = Box::pin(maybe_done(publish.try_flatten()));
            // The first poll queues the frames.
            publish.as_mut().now_or_never();
            publishes.push((index, publish));
        }
        let responses = self.wait_for_confirms(session, publishes).await;

        let errors = responses
            .iter()
            .filter_map(|(_, response)| response.as_ref()?.as_ref().err());
        // A channel error explains the errors that follow it.
        let rank =
            |error: &&lapin::Error| (!error.is_amqp_soft_error(), !error.is_amqp_hard_error());
        if let Some(error) = errors.min_by_key(rank) {
            return Err(classify(session, Some(error)).await);
        }

        if responses.iter().all(|(_, response)| response.is_some()) {
            session.put_channel(channel);
            self.metrics.publish_latency.record(sent_at.elapsed());
        } else if session.is_open() {
            let address = session.address.as_str();
            let exchange = first;
            tracing::warn!(
                address,
                exchange,
                "{CONFIRM_TIMED_OUT}, closing the channel"
            );
        } else {
            return Err(classify(session, None).await);
        }
        Ok(outcomes(batch, &responses))
    }

    /// Returns `None` if the confirm timeout elapses or the session is aborted first.
    async fn within_timeout<T>(&self, session: &Session, io: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            output = io => Some(output),
            () = session.aborted.cancelled() => None,
            () = self.monitor.timeout(self.confirm_timeout) => None,
        }
    }

    async fn open_channel(&self, session: &Session) -> Result<Channel, PublishError> {
        let error = match self.within_timeout(session, session.take_channel()).await {
            Some(Ok(channel)) => return Ok(channel),
            Some(Err(error)) => Some(error),
            None => None,
        };
        if !session.is_open() {
            return Err(classify(session, error.as_ref()).await);
        }

        // Only a new connection helps: the broker has stopped reading this one, or it has run out
        // of channel ids, since lapin cannot reuse the id of a channel that the broker closed.
        session.retired.cancel();
        let cause = error.map_or("timed out".into(), |error| error.to_string());
        Err(PublishError::Unavailable(format!(
            "cannot open a channel: {cause}"
        )))
    }

    /// Creates the exchange if it is missing, unless it `must_exist`. Returns an open channel.
    async fn declare(
        &self,
        session: &Session,
        mut channel: Channel,
        addressing: &Addressing,
        exchange: &ShortString,
        must_exist: bool,
    ) -> Result<Channel, PublishError> {
        let name = exchange.as_str();
        let presence = lock(&self.exchanges).remove(name);
        let is_postponed = presence == Some(Presence::Missing) && !must_exist;
        if !is_postponed {
            match self
                .request(session, find(&channel, exchange.clone()))
                .await
            {
                Ok(()) => return Ok(channel),
                Err(PublishError::Missing(_)) if !must_exist => {}
                Err(PublishError::ChannelClosed(text)) => {
                    return Err(PublishError::Unavailable(text));
                }
                Err(failure) => return Err(failure),
            }
        }

        let kind = creation_type(addressing, name).map_err(|remedy| {
            PublishError::Unavailable(format!("the exchange does not exist; {remedy}"))
        })?;
        if !is_postponed {
            let opened = self.open_channel(session).await;
            channel = opened.inspect_err(|_| {
                lock(&self.exchanges).insert(name.to_owned(), Presence::Missing);
            })?;
        }

        let created = self.request(session, create(&channel, exchange.clone(), kind));
        let Err(failure) = created.await else {
            return Ok(channel);
        };
        Err(match failure {
            // The broker ignored the declaration. A later attempt may still create the exchange.
            PublishError::Missing(_) => {
                PublishError::Unavailable("the exchange is being deleted".into())
            }
            // Before RabbitMQ 3.13, declaring an unknown type closes the connection.
            PublishError::ConnectionClosed(text)
                if text.contains(&format!("exchange type '{kind}'")) =>
            {
                self.isolation.isolate(name);
                PublishError::Unavailable(creation_hint(kind, &text))
            }
            // The hint goes first, because stored errors are truncated.
            PublishError::Unavailable(text) | PublishError::ChannelClosed(text) => {
                PublishError::Unavailable(format!("{}; {text}", creation_hint(kind, &text)))
            }
            failure => failure,
        })
    }

    /// Waits for the broker's answer to a declaration.
    async fn request(
        &self,
        session: &Session,
        declaration: impl Future<Output = lapin::Result<()>>,
    ) -> Result<(), PublishError> {
        match self.within_timeout(session, declaration).await {
            Some(Ok(())) => Ok(()),
            Some(Err(error)) => Err(classify(session, Some(&error)).await),
            None if session.is_open() => Err(PublishError::Unavailable(
                "timed out declaring the exchange".into(),
            )),
            None => Err(classify(session, None).await),
        }
    }

    async fn wait_for_confirms<F: Future<Output = lapin::Result<Confirmation>>>(
        &self,
        session: &Session,
        mut publishes: Vec<(usize, Pin<Box<MaybeDone<F>>>)>,
    ) -> Vec<Response> {
        let confirmed = async {
            // The last confirm usually arrives last, so starting there saves wakeups.
            for (_, publish) in publishes.iter_mut().rev() {
                publish.await;
            }
        };
        if self.within_timeout(session, confirmed).await.is_none() {
            // Collect the received confirms. Repeat until nothing changes, so that none is seen
            // without the earlier ones, which may carry its return.
            let mut count_done = || {
                let publishes = publishes.iter_mut();
                publishes
                    .filter_map(|(_, publish)| publish.now_or_never())
                    .count()
            };
            while count_done() != count_done() {}
        }
        let responses = publishes
            .into_iter()
            .map(|(index, mut it)| (index, it.as_mut().take_output()));
        responses.collect()
    }
}

/// Returns one outcome per message. Those missing from `responses` were not published.
///
/// The broker sends a return before its confirm, and lapin attaches the oldest pending return to
/// whichever confirm completes next. All returns are therefore known once every message is
/// confirmed. Until then, a confirm that carries a return may have left its own one pending.
fn outcomes(batch: &[Message], responses: &[Response]) -> Vec<Outcome> {
    let is_complete = responses.iter().all(|(_, response)| response.is_some());
    let returns: Vec<_> = responses
        .iter()
        .filter_map(|(_, response)| match response {
            Some(Ok(Confirmation::Ack(returned) | Confirmation::Nack(returned))) => {
                returned.as_ref()
            }
            _ => None,
        })
        .collect();

    let mut outcomes = vec![None; batch.len()];
    for (index, response) in responses {
        let is_returned = returns
            .iter()
            .any(|returned| is_return_of(returned, &batch[*index]));
        outcomes[*index] = Some(match response {
            _ if is_returned => Outcome::Unroutable,
            Some(Ok(Confirmation::Ack(other))) if is_complete || other.is_none() => {
                Outcome::Delivered
            }
            Some(Ok(Confirmation::Nack(_))) => Outcome::throttled(NACKED, None),
            _ => Outcome::throttled(CONFIRM_TIMED_OUT, None),
        });
    }

    let unpublished = || Outcome::throttled("the lease on its lane expired", None);
    let outcomes = outcomes.into_iter();
    outcomes.map(|it| it.unwrap_or_else(unpublished)).collect()
}

/// Backs off the partition of `batch` if the broker has refused or not confirmed all its messages.
fn back_off_if_refused(
    batch: &[Message],
    outcomes: Vec<Outcome>,
) -> Result<Vec<Outcome>, BatchError> {
    let is_refused = |(message, outcome): (&Message, &Outcome)| {
        matches!(outcome, Outcome::Throttled { .. })
            && message.deadline.is_valid()
            && message.partition() == batch[0].partition()
    };

    match outcomes[0].error() {
        Some(reason) if batch.iter().zip(&outcomes).all(is_refused) => Err(BatchError::Throttled {
            reason: reason.to_owned(),
            retry_after: None,
        }),
        _ => Ok(outcomes),
    }
}

fn is_return_of(returned: &BasicReturnMessage, message: &Message) -> bool {
    let properties = &returned.delivery.properties;
    let is = |field: &Option<ShortString>, text: &str| {
        field.as_ref().is_some_and(|field| field.as_str() == text)
    };
    is(properties.message_id(), message.row_id())
        && is(properties.kind(), message.label())
        && is(properties.app_id(), message.component())
}

/// Explains the `error` of an operation, or its interruption. Fails the session if it has ended.
async fn classify(session: &Session, error: Option<&lapin::Error>) -> PublishError {
    let is_unexplained = error.is_none_or(|error| {
        matches!(
            error.kind(),
            ErrorKind::InvalidConnectionState(_) | ErrorKind::InvalidChannelState(..)
        )
    });
    if is_unexplained && !session.is_open() {
        // lapin refuses requests before it reports why the broker is closing the connection.
        let _ = timeout(CLOSE_REASON_TIMEOUT, session.aborted.cancelled()).await;
    }
    let reply = error.into_iter().chain(session.error());
    let reply = reply.map(lapin::Error::kind).find_map(|kind| match kind {
        ErrorKind::ProtocolError(reply) => Some(reply),
        _ => None,
    });
    let failure = match reply.map(|reply| (reply.kind(), reply.get_message().to_string())) {
        Some((AMQPErrorKind::Soft(NOTFOUND), text)) if is_exchange_error(&text) => {
            return PublishError::Missing(text);
        }
        Some((AMQPErrorKind::Soft(_), text)) if is_exchange_error(&text) => {
            return PublishError::Unavailable(text);
        }
        Some((AMQPErrorKind::Soft(_), text)) => return PublishError::ChannelClosed(text),
        // An operator or a shutdown closed the connection, or another channel's error escalated.
        Some((AMQPErrorKind::Hard(CONNECTIONFORCED | CHANNELERROR), _)) | None => {
            PublishError::ConnectionLost
        }
        Some((AMQPErrorKind::Hard(_), text)) => PublishError::ConnectionClosed(text),
    };

    if let Some(error) = error {
        session.fail(error.clone());
    }
    failure
}

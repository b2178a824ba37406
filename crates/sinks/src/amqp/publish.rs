//! Publishes one batch and classifies the broker's responses.
//!
//! The broker confirms each message with an ack or a nack, and first returns one that no queue is
//! bound for. It does not say which message made it close a connection, so a suspect exchange is
//! [isolated](super::isolation).
//!
//! `BatchError::Failed` makes the relay bisect the batch to find the message at fault.
//! `BatchError::Unavailable` makes it back off, and a throttled message is sent again later.
//! Neither of those two counts an attempt.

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
use toa_outbox_core::{
    routing::message::Message,
    sink::{BatchError, Outcome},
    util::lock::lock,
};
use tokio::time::timeout;

use super::{
    ExchangeType, Shared,
    addressing::Addressing,
    exchange::{
        Presence, create, creation_hint, creation_type, find, is_exchange_error, restoration_hint,
    },
    properties::PublishArgs,
    session::Session,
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

/// Why the broker has not responded to the messages of a batch.
enum PublishError {
    /// No message of the batch can be encoded, and all have this outcome.
    Unsendable(Outcome),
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

impl PublishError {
    fn ends_connection(&self) -> bool {
        matches!(self, Self::ConnectionClosed(_) | Self::ConnectionLost)
    }
}

/// The pending confirm of the message with the given index.
type Publish<F> = (usize, Pin<Box<MaybeDone<F>>>);

/// The broker's response to the message with the given index, or `None` if there is none yet.
type Response = (usize, Option<lapin::Result<Confirmation>>);

impl Shared {
    /// Publishes `batch` on the shared connection, or on its exchange's own if the exchange is
    /// isolated. Retries also use the latter, because they may close the connection again.
    pub(super) async fn send(
        &self,
        addressing: &Addressing,
        batch: &[Message],
    ) -> Result<Vec<Outcome>, BatchError> {
        let session = self
            .monitor
            .connection()
            .ok_or_else(|| BatchError::unavailable("not connected to the broker"))?;
        // A batch for several exchanges cannot use the connection of one, so have it bisected.
        if is_mixed(batch) && self.has_isolated_exchange(batch) {
            return Err(BatchError::failed(ISOLATED));
        }

        let is_retry = batch.iter().any(|message| message.attempt > 1);
        let exchange = batch[0].destination();
        let isolated = if is_retry {
            Some(self.isolation.connection(exchange))
        } else {
            self.isolation.connection_if_isolated(exchange)
        };
        let result = match &isolated {
            None => self.publish(&session, addressing, batch).await,
            Some(connection) => {
                // One batch at a time, so that an error on this connection is that batch's fault.
                let _in_use = connection.in_use.lock().await;
                let own = connection.session(&session.node).await.map_err(|error| {
                    BatchError::unavailable(format!("cannot open a separate connection: {error}"))
                })?;
                self.publish(&own, addressing, batch).await
            }
        };

        let error = match result {
            Ok(outcomes) => return back_off_if_refused(batch, outcomes),
            Err(error) => error,
        };

        // If the shared connection has ended, wait until the sink's readiness reflects that. The
        // relay leaves the rows unchanged only if it knows that the whole sink is down.
        let is_session_lost = isolated.is_none() && error.ends_connection();
        let result = self.handle_error(error, batch, isolated.is_some());
        if is_session_lost {
            session.abort();
            self.monitor.wait_until_replaced(&session).await;
        }
        result
    }

    fn has_isolated_exchange(&self, batch: &[Message]) -> bool {
        batch
            .chunk_by(|a, b| a.destination() == b.destination())
            .any(|chunk| {
                self.isolation
                    .connection_if_isolated(chunk[0].destination())
                    .is_some()
            })
    }

    /// Converts a publish error into outcomes, or into an error for the whole batch.
    ///
    /// Also removes a deleted exchange from the cache, and moves the exchange to a connection of
    /// its own if its messages may close the shared one. `is_isolated` tells whether the batch was
    /// sent on such a connection.
    fn handle_error(
        &self,
        error: PublishError,
        batch: &[Message],
        is_isolated: bool,
    ) -> Result<Vec<Outcome>, BatchError> {
        let exchange = batch[0].destination();
        match error {
            // No message of the batch can be encoded, so all get the same outcome.
            PublishError::Unsendable(outcome) => Ok(vec![outcome; batch.len()]),
            // One of several messages cannot be encoded. Publishing only the others would reorder
            // them, so have the batch bisected.
            PublishError::Invalid(reason) => Err(BatchError::failed(reason)),
            // The exchange cannot be used, whatever the messages are.
            PublishError::Unavailable(reason) => Err(BatchError::unavailable(reason)),

            // The batch has several exchanges. Bisecting it will show which one is at fault.
            PublishError::Missing(reason) | PublishError::ChannelClosed(reason)
                if is_mixed(batch) =>
            {
                Err(BatchError::failed(reason))
            }
            // The exchange no longer exists.
            PublishError::Missing(mut reason) => {
                lock(&self.exchanges).remove(exchange);
                // The relay does not create such an exchange again, because its bindings are lost.
                if batch[0].has_had_consumer {
                    reason += &format!("; {}", restoration_hint(&batch[0].sink, exchange));
                }
                Err(BatchError::unavailable(reason))
            }

            // The message was alone on its channel, so it is the cause.
            PublishError::ChannelClosed(reason) if batch.len() == 1 => {
                Ok(vec![Outcome::Reject(reason.into())])
            }
            // Bisecting can close the connection too: lapin confirms a channel's closure ahead of
            // frames that it still has queued, and the broker answers those with a `CHANNEL_ERROR`.
            PublishError::ChannelClosed(reason) => {
                self.isolation.isolate(exchange);
                Err(BatchError::failed(reason))
            }

            // A message made the broker close the connection. On the shared connection, it may have
            // been one for another exchange, so only an isolated batch is bisected.
            PublishError::ConnectionClosed(reason) => {
                self.isolation.isolate(exchange);
                if is_isolated {
                    Err(BatchError::failed(reason))
                } else {
                    Err(BatchError::unavailable(reason))
                }
            }
            // No message explains the loss, as after a network failure or a broker shutdown.
            PublishError::ConnectionLost => Err(BatchError::unavailable(
                "connection lost before the publisher confirm",
            )),
        }
    }

    /// Publishes the batch in order on a dedicated channel, and waits for all confirms.
    async fn publish(
        &self,
        session: &Session,
        addressing: &Addressing,
        batch: &[Message],
    ) -> Result<Vec<Outcome>, PublishError> {
        let exchanges = encode_exchanges(addressing, batch)?;
        let args = encode_args(addressing, batch, session.frame_max())?;

        // A connection has a limited number of channels, so wait for one to be free.
        let _permit = session
            .reserve()
            .await
            .ok_or(PublishError::ConnectionLost)?;
        let mut channel = self.open_channel(session).await?;

        // Make sure that each exchange exists, unless the cache says so.
        for (index, (message, exchange)) in batch.iter().zip(&exchanges).enumerate() {
            let name = message.destination();
            let is_repeat = index > 0 && name == batch[index - 1].destination();
            if is_repeat || lock(&self.exchanges).get(name) == Some(&Presence::Exists) {
                continue;
            }

            // The default exchange always exists, and the broker refuses to be asked about it.
            if !addressing.is_default_exchange() {
                // An exchange that has had a consumer must still exist: a new one would lack the
                // bindings of its queues.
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
        let publishes = start_publishes(&channel, batch, exchanges, args);
        let responses = self.wait_for_confirms(session, publishes).await;
        // One failure makes the other pending confirms fail too. `root_error` picks the error that
        // explains the rest, and `classify` turns it into a `PublishError`.
        if let Some(error) = root_error(&responses) {
            return Err(classify(session, Some(error)).await);
        }

        // A response is `None` if its confirm has not arrived. Reuse the channel only if all have.
        // Otherwise the wait has timed out, or the connection has ended.
        if responses.iter().all(|(_, response)| response.is_some()) {
            session.put_channel(channel);
            self.metrics.publish_latency.record(sent_at.elapsed());
        } else if session.is_open() {
            tracing::warn!(
                address = session.address,
                exchange = batch[0].destination(),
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
        // of channel ids.
        session.retired.cancel();
        let cause = error.map_or("timed out".into(), |error| error.to_string());
        Err(PublishError::Unavailable(format!(
            "cannot open a channel: {cause}"
        )))
    }

    /// Creates the exchange if it is missing, unless it `must_exist`. Returns an open channel,
    /// which is a new one if the lookup has made the broker close `channel`.
    async fn declare(
        &self,
        session: &Session,
        mut channel: Channel,
        addressing: &Addressing,
        exchange: &ShortString,
        must_exist: bool,
    ) -> Result<Channel, PublishError> {
        let name = exchange.as_str();
        // Take the entry out of the cache. The caller adds it again on success.
        let presence = lock(&self.exchanges).remove(name);
        let is_known_missing = presence == Some(Presence::Missing) && !must_exist;

        // Look for the exchange, unless an earlier attempt already found it missing.
        if !is_known_missing {
            match self
                .request(session, find(&channel, exchange.clone()))
                .await
            {
                Ok(()) => return Ok(channel),
                Err(PublishError::Missing(_)) if !must_exist => {}
                // No message was published yet, so none is at fault for the closed channel.
                Err(PublishError::ChannelClosed(text)) => {
                    return Err(PublishError::Unavailable(text));
                }
                Err(failure) => return Err(failure),
            }
        }

        let kind = creation_type(addressing, name).map_err(|remedy| {
            PublishError::Unavailable(format!("the exchange does not exist; {remedy}"))
        })?;
        // The failed lookup has closed the channel. If no new one opens, remember the result, so
        // that the next attempt skips the lookup.
        if !is_known_missing {
            let opened = self.open_channel(session).await;
            channel = opened.inspect_err(|_| {
                lock(&self.exchanges).insert(name.to_owned(), Presence::Missing);
            })?;
        }

        match self
            .request(session, create(&channel, exchange.clone(), kind))
            .await
        {
            Ok(()) => Ok(channel),
            Err(failure) => Err(self.explain_failed_creation(failure, name, kind)),
        }
    }

    /// Adds the remedy to a `failure` to create the exchange `name`.
    fn explain_failed_creation(
        &self,
        failure: PublishError,
        name: &str,
        kind: ExchangeType,
    ) -> PublishError {
        match failure {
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
        }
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

    /// Waits for all confirms, or until the confirm timeout elapses or the session is aborted.
    async fn wait_for_confirms<F: Future<Output = lapin::Result<Confirmation>>>(
        &self,
        session: &Session,
        mut publishes: Vec<Publish<F>>,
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

        publishes
            .into_iter()
            .map(|(index, mut publish)| (index, publish.as_mut().take_output()))
            .collect()
    }
}

/// Returns `true` if `batch` has messages for several exchanges.
fn is_mixed(batch: &[Message]) -> bool {
    batch
        .iter()
        .any(|message| message.destination() != batch[0].destination())
}

fn encode_exchanges(
    addressing: &Addressing,
    batch: &[Message],
) -> Result<Vec<ShortString>, PublishError> {
    let encode = |message| match PublishArgs::exchange(addressing, message) {
        Ok(exchange) => Ok(exchange),
        Err(reason) if is_mixed(batch) => Err(PublishError::Invalid(reason)),
        Err(reason) => Err(PublishError::Unsendable(Outcome::unsendable(reason))),
    };
    batch.iter().map(encode).collect()
}

fn encode_args(
    addressing: &Addressing,
    batch: &[Message],
    frame_max: usize,
) -> Result<Vec<PublishArgs>, PublishError> {
    let encode = |message| match PublishArgs::new(addressing, message, frame_max) {
        Ok(args) => Ok(args),
        Err(outcome) if batch.len() == 1 => Err(PublishError::Unsendable(outcome)),
        Err(outcome) => {
            let reason = outcome.error().map(ToString::to_string);
            Err(PublishError::Invalid(reason.unwrap_or_default()))
        }
    };
    batch.iter().map(encode).collect()
}

/// Queues the frames of each message whose lease is still valid, in order.
fn start_publishes(
    channel: &Channel,
    batch: &[Message],
    exchanges: Vec<ShortString>,
    args: Vec<PublishArgs>,
) -> Vec<Publish<impl Future<Output = lapin::Result<Confirmation>>>> {
    let mut publishes = Vec::with_capacity(batch.len());
    for (index, (exchange, args)) in exchanges.into_iter().zip(args).enumerate() {
        let message = &batch[index];
        if !message.deadline.is_valid() {
            continue;
        }

        let publish =
            channel.basic_publish(exchange, args.key, OPTIONS, message.body(), args.properties);
        let mut publish = Box::pin(maybe_done(publish.try_flatten()));
        // The first poll queues the frames.
        publish.as_mut().now_or_never();
        publishes.push((index, publish));
    }
    publishes
}

/// Returns the error that explains the others: a channel error, or else a connection error.
fn root_error(responses: &[Response]) -> Option<&lapin::Error> {
    responses
        .iter()
        .filter_map(|(_, response)| response.as_ref()?.as_ref().err())
        .min_by_key(|error| (!error.is_amqp_soft_error(), !error.is_amqp_hard_error()))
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
        if is_returned {
            outcomes[*index] = Some(Outcome::Unroutable);
            continue;
        }

        outcomes[*index] = Some(match response {
            // Trust an ack that carries another message's return only once all returns are known.
            Some(Ok(Confirmation::Ack(other))) if is_complete || other.is_none() => {
                Outcome::Delivered
            }
            // A nack or a missing confirm is not the message's fault, so it uses no attempt.
            Some(Ok(Confirmation::Nack(_))) => Outcome::throttled(NACKED, None),
            _ => Outcome::throttled(CONFIRM_TIMED_OUT, None),
        });
    }

    // A message is left unpublished only if its lease had expired before its turn.
    let unpublished = || Outcome::throttled("the lease on its lane expired", None);
    outcomes
        .into_iter()
        .map(|outcome| outcome.unwrap_or_else(unpublished))
        .collect()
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
        Some(reason) if batch.iter().zip(&outcomes).all(is_refused) => {
            Err(BatchError::throttled(reason.clone(), None))
        }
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

/// Determines why an operation failed with `error`, or was interrupted if that is `None`. Also
/// fails the session if `error` means that the connection has ended.
async fn classify(session: &Session, error: Option<&lapin::Error>) -> PublishError {
    // These errors say only that the connection or channel is closed, but not why.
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

    // Use the broker's reply in `error`, or else the one that has ended the session.
    let reply = error
        .into_iter()
        .chain(session.error())
        .find_map(|error| match error.kind() {
            ErrorKind::ProtocolError(reply) => Some(reply),
            _ => None,
        });
    // In AMQP, a soft error closes the channel, and a hard error closes the connection.
    let failure = match reply.map(|reply| (reply.kind(), reply.get_message().to_string())) {
        // An error about the exchange applies to all its messages. Any other soft error was caused
        // by one of them.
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

    // Soft errors have returned above, so the connection has ended.
    if let Some(error) = error {
        session.fail(error.clone());
    }
    failure
}

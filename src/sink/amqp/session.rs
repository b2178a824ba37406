//! Publishes on one connection and classifies the broker's responses.

use std::{
    collections::HashMap,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use futures::StreamExt;
use lapin::{
    Confirmation, ErrorKind, Event,
    message::BasicReturnMessage,
    protocol::{AMQPErrorKind, AMQPHardError},
};
use tokio_util::sync::CancellationToken;

use super::{
    Shared,
    backoff::MAX_BACKOFF,
    channel::{ChannelSlot, ConfirmChannel},
    connection::BrokerConnection,
    envelope::Envelope,
    exchange::{CONFIRM_TIMED_OUT, Exchange, PublishMode, declare, declare_hint},
    mandatory::MandatoryBatcher,
};
use crate::{
    model::lock::lock,
    routing::{label::address::ExchangeType, message::Message},
    sink::Outcome,
};

/// How often one delivery is published while other messages keep closing its channel.
const MAX_PUBLISHES: usize = 8;

/// How long a message waits for its turn to be sent alone, and how long it may keep it.
const TURN_TIMEOUT: Duration = Duration::from_secs(3);

/// How long an exchange may be stalled before the connection is checked.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long that check may take to open a channel.
const OPEN_CHANNEL_TIMEOUT: Duration = Duration::from_secs(15);

/// Backoff for an exchange type the broker does not know. Before RabbitMQ 3.13, each attempt to
/// declare one closes the connection.
const UNKNOWN_TYPE_BACKOFF: Duration = Duration::from_secs(600);

const CONNECTION_LOST: &str = "connection lost before the publisher confirm";

pub(super) struct Session {
    pub(super) sink: Arc<Shared>,
    broker: BrokerConnection,
    connected_at: Instant,
    /// Set when the broker closes the connection because of a message.
    has_failed: AtomicBool,
    aborted: CancellationToken,
    /// Held while an exchange that may have failed the previous connection sends a message.
    turn: tokio::sync::Mutex<()>,
    channels: Mutex<HashMap<String, Arc<Channels>>>,
}

/// The channels of one exchange. No other exchange uses them.
pub(super) struct Channels {
    exchange: Arc<Exchange>,
    /// The exchange is declared once per connection. Redeclaring a deleted exchange would bring it
    /// back without bindings, and it would drop every message.
    declared: tokio::sync::OnceCell<()>,
    main: ChannelSlot,
    mandatory: MandatoryBatcher,
    /// Carries suspects, one at a time under `isolated_lock`.
    isolated: ChannelSlot,
    isolated_lock: tokio::sync::Mutex<()>,
}

/// The result of one publish.
pub(super) enum PublishResult {
    /// lapin attaches a return to the next confirm, so it may belong to another message.
    Acked(Option<BasicReturnMessage>),
    Nacked(Option<BasicReturnMessage>),
    /// This message was returned.
    Returned,
    /// The broker closed the channel because of this or another message.
    ChannelClosed(String),
    /// The exchange cannot be used, or the confirm timed out.
    Unavailable(String),
    /// Not sent, because the channel closed or the publish mode changed first.
    NotSent,
    /// The channel or connection is gone. The message may have been delivered.
    Interrupted,
    /// Not sent, because the lease on its lane expired.
    LeaseExpired,
}

impl Session {
    pub(super) fn new(broker: BrokerConnection, sink: Arc<Shared>) -> Self {
        Self {
            sink,
            broker,
            connected_at: Instant::now(),
            has_failed: AtomicBool::new(false),
            aborted: CancellationToken::new(),
            turn: tokio::sync::Mutex::default(),
            channels: Mutex::default(),
        }
    }

    /// Runs until the connection ends, and returns the reason.
    pub(super) async fn run(&self, stop: &CancellationToken) -> String {
        let mut events = pin!(self.broker.connection().events_listener());
        if self.broker.connection().status().blocked() {
            self.on_blocked("already blocked when connecting");
        }
        // lapin does not emit an event for every way a connection can end.
        let mut status_check = tokio::time::interval(Duration::from_secs(1));
        let mut stalled = pin!(self.stalled());
        loop {
            tokio::select! {
                () = stop.cancelled() => {
                    self.broker.close().await;
                    return "shutting down".into();
                }
                () = self.aborted.cancelled() => return "aborted".into(),
                () = &mut stalled => return "timed out opening a channel".into(),
                event = events.next() => match event {
                    Some(Event::ConnectionBlocked(reason)) => self.on_blocked(&reason),
                    Some(Event::ConnectionUnblocked) => {
                        let address = &self.broker.address;
                        tracing::info!(address, "broker unblocked the connection");
                        self.sink.monitor.on_connected();
                    }
                    Some(Event::Error(error)) if !self.is_open() => return error.to_string(),
                    Some(_) => {}
                    None => return "the AMQP client stopped".into(),
                },
                _ = status_check.tick() => if !self.is_open() {
                    return "the connection is closed".into();
                },
            }
        }
    }

    /// Resolves when an exchange is stalled and the broker does not open a channel either. A broker
    /// that waits for a queue can stop reading the connection while it still sends heartbeats.
    async fn stalled(&self) {
        let monitor = &self.sink.monitor;
        let is_stalled =
            |channels: &Arc<Channels>| channels.exchange.is_stalled(STALL_TIMEOUT, monitor);
        let mut delay = STALL_TIMEOUT;
        loop {
            tokio::time::sleep(delay).await;
            if !lock(&self.channels).values().any(is_stalled) {
                delay = STALL_TIMEOUT;
                continue;
            }
            tokio::select! {
                // Any response will do. Dropping the channel closes it.
                _ = self.broker.connection().create_channel() => delay = (delay * 2).min(MAX_BACKOFF),
                () = monitor.timeout(OPEN_CHANNEL_TIMEOUT) => return,
            }
        }
    }

    fn is_open(&self) -> bool {
        self.broker.connection().status().connected()
    }

    /// Drops the connection. Unconfirmed messages stay outstanding, and buffered ones are not sent.
    pub(super) fn abort(&self) {
        self.broker.socket.abort();
        self.aborted.cancel();
    }

    fn on_blocked(&self, reason: &str) {
        let address = &self.broker.address;
        tracing::warn!(address, reason, "broker blocked the connection");
        self.sink.monitor.on_blocked(reason);
    }

    /// Publishes a message once its exchange admits it, and waits for the outcome.
    pub(super) async fn deliver(self: &Arc<Self>, message: Message) -> Outcome {
        let configuration = self.broker.connection().configuration();
        // 4096 is the protocol's minimum frame size.
        let frame_max = configuration.frame_max().max(4096);
        let envelope = match Envelope::new(message, frame_max as usize) {
            Ok(envelope) => Arc::new(envelope),
            Err(reason) => return Outcome::Reject(reason),
        };
        let channels = self.channels(envelope.exchange.as_str());
        let (exchange, monitor) = (&channels.exchange, &self.sink.monitor);
        let _permit = match exchange.acquire(&envelope, monitor).await {
            Ok(permit) => permit,
            Err(retry) => return retry,
        };
        let mut send = pin!(self.send(&channels, &envelope));
        if exchange.needs_turn() {
            let _turn = tokio::select! {
                turn = self.turn.lock() => turn,
                () = self.aborted.cancelled() => return super::unavailable(CONNECTION_LOST),
                () = monitor.timeout(TURN_TIMEOUT) => {
                    return self.retry_later("sending one at a time after a connection error");
                }
            };
            // The previous turn may have failed the connection, or cleared the last suspect.
            if self.has_failed.load(Relaxed) || !self.is_open() {
                return super::unavailable(CONNECTION_LOST);
            }
            if exchange.needs_turn() {
                tokio::select! {
                    result = &mut send => return result,
                    () = monitor.timeout(TURN_TIMEOUT) => exchange.end_turns(),
                }
            }
        }
        send.await
    }

    /// Publishes a message, and republishes it if its channel closes.
    async fn send(self: &Arc<Self>, channels: &Arc<Channels>, envelope: &Arc<Envelope>) -> Outcome {
        let exchange = &channels.exchange;
        for _ in 0..MAX_PUBLISHES {
            let outcome = match exchange.publish_mode(envelope) {
                PublishMode::Blocked(retry) => return retry,
                PublishMode::Isolated => return self.send_isolated(channels, envelope).await,
                PublishMode::Shared if envelope.is_mandatory => {
                    channels.mandatory.publish(self, channels, envelope).await
                }
                PublishMode::Shared => self.publish(channels, &channels.main, envelope).await,
            };
            match outcome {
                PublishResult::ChannelClosed(_) => exchange.on_channel_error(envelope),
                PublishResult::NotSent => {}
                outcome => return self.record(exchange, envelope, outcome),
            }
        }
        self.retry_later("the broker closed the channel repeatedly")
    }

    /// Publishes a suspect alone on a channel, so any error or return is its own.
    async fn send_isolated(&self, channels: &Channels, envelope: &Envelope) -> Outcome {
        let _guard = tokio::select! {
            biased;
            guard = channels.isolated_lock.lock() => guard,
            // Reopening the channel takes a second, so a queue of messages that keep closing it
            // would hold the exchange's permits for minutes.
            () = self.sink.monitor.timeout(TURN_TIMEOUT), if envelope.attempt > 1 => {
                return self.retry_later("sending one at a time after a channel error");
            }
        };
        let exchange = &channels.exchange;
        // The previous suspect may have shown that the exchange is unusable.
        if let PublishMode::Blocked(retry) = exchange.publish_mode(envelope) {
            return retry;
        }
        match self.publish(channels, &channels.isolated, envelope).await {
            PublishResult::ChannelClosed(reason) => {
                exchange.on_channel_error(envelope);
                Outcome::Reject(reason)
            }
            PublishResult::Acked(Some(_)) if envelope.is_mandatory => {
                self.record(exchange, envelope, PublishResult::Returned)
            }
            outcome => self.record(exchange, envelope, outcome),
        }
    }

    /// Updates the exchange's state with an outcome, and converts it for the relay.
    fn record(&self, exchange: &Exchange, envelope: &Envelope, outcome: PublishResult) -> Outcome {
        match outcome {
            PublishResult::Returned if !envelope.is_mandatory => {
                exchange.on_return(envelope);
                Outcome::Unroutable
            }
            // An attached return belongs to another message.
            PublishResult::Acked(_) => {
                exchange.on_ack(envelope);
                Outcome::Delivered
            }
            PublishResult::Nacked(_) => exchange.on_refusal(envelope, "a queue refused it (nack)"),
            // A fanout that returns one message returns all of them.
            PublishResult::Returned if envelope.exchange_type == ExchangeType::Fanout => {
                exchange.on_refusal(envelope, "it has no queue (returned by the broker)")
            }
            PublishResult::Returned => {
                exchange.on_return(envelope);
                let reason =
                    "no queue is bound for its routing key or headers (returned by the broker)";
                super::throttled(MAX_BACKOFF.max(self.sink.interval), reason)
            }
            PublishResult::ChannelClosed(reason) | PublishResult::Unavailable(reason) => {
                self.retry_later(reason)
            }
            PublishResult::NotSent => super::unavailable("the channel was closed"),
            PublishResult::Interrupted => super::unavailable(CONNECTION_LOST),
            PublishResult::LeaseExpired => super::unavailable("the lease on its lane expired"),
        }
    }

    fn retry_later(&self, reason: impl Into<String>) -> Outcome {
        super::throttled(self.sink.interval, reason)
    }

    /// Publishes a message on the channel in `slot` and waits for its confirm.
    pub(super) async fn publish(
        &self,
        channels: &Channels,
        slot: &ChannelSlot,
        envelope: &Envelope,
    ) -> PublishResult {
        let exchange = &channels.exchange;
        let channel = tokio::select! {
            opened = slot.open(self.broker.connection(), &self.aborted) => match opened {
                Ok(channel) => channel,
                Err(error) => return self.classify(exchange, envelope, &error),
            },
            () = self.aborted.cancelled() => return PublishResult::Interrupted,
        };
        let declare = || self.declare(exchange, &channel, envelope);
        if let Err(outcome) = channels.declared.get_or_try_init(declare).await {
            return outcome;
        }
        // The mode may have changed while the channel was opening.
        match exchange.publish_mode(envelope) {
            PublishMode::Shared => {}
            PublishMode::Isolated if std::ptr::eq(slot, &channels.isolated) => {}
            _ => return PublishResult::NotSent,
        }
        if !envelope.deadline.is_valid() {
            return PublishResult::LeaseExpired;
        }
        let timeout = exchange.confirm_timeout(self.sink.confirm_timeout);
        let sent_at = Instant::now();
        let outcome = tokio::select! {
            // Prefer the broker's reason for closing the connection to the bare cancellation.
            biased;
            confirm = channel.publish(envelope) => match confirm {
                Ok(Confirmation::Nack(returned)) => PublishResult::Nacked(returned),
                Ok(Confirmation::Ack(returned)) => {
                    self.sink.monitor.metrics.publish_latency.record(sent_at.elapsed());
                    PublishResult::Acked(returned)
                }
                // Does not happen, as every channel is in confirm mode.
                Ok(Confirmation::NotRequested) => PublishResult::Unavailable(CONFIRM_TIMED_OUT.into()),
                Err(error) => self.classify(exchange, envelope, &error),
            },
            () = channel.retired.cancelled() => PublishResult::Interrupted,
            () = self.sink.monitor.timeout(timeout) => {
                tracing::warn!(
                    address = self.broker.address,
                    exchange = exchange.name,
                    "{CONFIRM_TIMED_OUT}, reopening the channel"
                );
                exchange.on_timeout(sent_at);
                slot.retire(&channel);
                PublishResult::Unavailable(CONFIRM_TIMED_OUT.into())
            }
        };
        if envelope.is_mandatory {
            return outcome;
        }
        channel.match_return(envelope, sent_at, outcome).await
    }

    /// Declares the exchange, and blocks it if the broker refuses.
    async fn declare(
        &self,
        exchange: &Exchange,
        channel: &ConfirmChannel,
        envelope: &Envelope,
    ) -> Result<(), PublishResult> {
        // The declaration may have just failed for another message.
        if let PublishMode::Blocked(_) = exchange.publish_mode(envelope) {
            return Err(PublishResult::NotSent);
        }
        let (name, kind) = (envelope.exchange.clone(), envelope.exchange_type);
        let reason = tokio::select! {
            declared = declare(&channel.channel, name, kind, false) => match declared {
                Ok(()) => return Ok(()),
                // Concurrent declarations fail with the same error, so match on the type.
                Err(error) if error.to_string().contains(&format!("exchange type '{kind}'")) => {
                    let reason = format!("unknown exchange type {kind}: enable its broker plugin");
                    exchange.block(&reason, UNKNOWN_TYPE_BACKOFF);
                    return Err(PublishResult::Interrupted);
                }
                // The channel or connection closed for a reason unrelated to the declaration.
                Err(error)
                    if !self.is_open()
                        || error.is_amqp_hard_error()
                        || matches!(error.kind(), ErrorKind::InvalidChannelState(..)) =>
                {
                    return Err(self.classify(exchange, envelope, &error));
                }
                Err(error) => describe_declare_error(&error, kind),
            },
            () = self.aborted.cancelled() => return Err(PublishResult::Interrupted),
            () = self.sink.monitor.timeout(self.sink.confirm_timeout) => {
                "timed out declaring the exchange".into()
            }
        };
        exchange.block(&reason, self.sink.interval / 2);
        Err(PublishResult::Unavailable(reason))
    }

    /// Maps a lapin error to the outcome of a message that was on the channel or waiting for it.
    fn classify(
        &self,
        exchange: &Exchange,
        envelope: &Envelope,
        error: &lapin::Error,
    ) -> PublishResult {
        use AMQPHardError::{INTERNALERROR, NOTALLOWED, RESOURCEERROR};
        let reason = match error.kind() {
            ErrorKind::ProtocolError(error) => {
                let text = error.get_message().as_str();
                match error.kind() {
                    AMQPErrorKind::Soft(_) if is_exchange_error(text) => text,
                    AMQPErrorKind::Soft(_) => return PublishResult::ChannelClosed(text.into()),
                    // Caused by a request on this connection, for example a publish to a lost
                    // stream or opening more channels than the user is allowed.
                    AMQPErrorKind::Hard(INTERNALERROR | NOTALLOWED | RESOURCEERROR) => {
                        self.has_failed.store(true, Relaxed);
                        exchange.on_connection_error(envelope, self.connected_at, text);
                        return PublishResult::Interrupted;
                    }
                    AMQPErrorKind::Hard(_) => return PublishResult::Interrupted,
                }
            }
            ErrorKind::ChannelsLimitReached => {
                self.close_idle_channels();
                "reached the broker's channel limit for the connection"
            }
            ErrorKind::InvalidChannelState(..) if self.is_open() => return PublishResult::NotSent,
            _ => return PublishResult::Interrupted,
        };
        exchange.block(reason, self.sink.interval / 2);
        PublishResult::Unavailable(reason.into())
    }

    fn close_idle_channels(&self) {
        let by_exchange = lock(&self.channels);
        let is_idle = |channels: &&Arc<Channels>| channels.exchange.is_idle();
        for channels in by_exchange.values().filter(is_idle) {
            channels.main.close();
            channels.mandatory.close();
            channels.isolated.close();
        }
    }

    fn channels(&self, exchange: &str) -> Arc<Channels> {
        let mut by_exchange = lock(&self.channels);
        if let Some(channels) = by_exchange.get(exchange) {
            return channels.clone();
        }
        let channels = Arc::new(Channels {
            exchange: self.sink.exchanges.get(exchange),
            declared: tokio::sync::OnceCell::default(),
            main: ChannelSlot::default(),
            mandatory: MandatoryBatcher::default(),
            isolated: ChannelSlot::default(),
            isolated_lock: tokio::sync::Mutex::default(),
        });
        by_exchange.insert(exchange.to_owned(), channels.clone());
        channels
    }
}

/// Returns `true` if a channel error applies to the whole exchange. A topic permission error names
/// the exchange too, but applies only to the message.
fn is_exchange_error(text: &str) -> bool {
    text.contains("exchange '") && !text.contains("access to topic '")
}

/// Puts the hint first, because stored errors are truncated.
fn describe_declare_error(error: &lapin::Error, kind: ExchangeType) -> String {
    match error.kind() {
        ErrorKind::ProtocolError(error) => {
            let text = error.get_message().as_str();
            format!("{}; broker error: {text}", declare_hint(kind, text))
        }
        _ => format!("failed to declare the exchange: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_permission_error_is_not_an_exchange_error() {
        for (text, expected) in [
            ("NOT_FOUND - no exchange 'shop' in vhost '/'", true),
            (
                "ACCESS_REFUSED - access to exchange 'shop' in vhost '/' refused for user 'me'",
                true,
            ),
            (
                "ACCESS_REFUSED - access to topic 'orders.de' in exchange 'shop' in vhost '/' refused for user 'me'",
                false,
            ),
            (
                "PRECONDITION_FAILED - message size 9 is larger than configured max size 8",
                false,
            ),
        ] {
            assert_eq!(is_exchange_error(text), expected, "{text}");
        }
    }
}

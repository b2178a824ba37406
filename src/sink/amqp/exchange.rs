//! Per-exchange state that outlives connections: in-flight limit, backoff, suspects and health.
//!
//! Failures are isolated per exchange. The broker does not say which message caused a channel or
//! connection error, so every unconfirmed message becomes a suspect:
//!
//! - After a channel error, suspects are sent one at a time on a channel of their own, and one that
//!   closes it again is rejected. They are remembered across connections because a channel error
//!   can escalate: lapin confirms the close ahead of frames it still has queued, and the broker
//!   answers those by closing the connection (`CHANNEL_ERROR - expected 'channel.open'`).
//! - After a connection error, such as publishing to a lost stream, exchanges with suspects take
//!   turns sending one message at a time. One that fails another connection is blocked for a while.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use lapin::{
    Channel, ExchangeKind,
    options::ExchangeDeclareOptions,
    types::{FieldTable, ShortString},
};
use tokio::sync::{Semaphore, SemaphorePermit, watch};

use super::{
    backoff::{Backoff, MAX_BACKOFF, Probe},
    envelope::{Envelope, MessageKey},
    monitor::ConnectionMonitor,
};
use crate::{
    model::lock::lock,
    routing::label::address::ExchangeType,
    sink::Outcome,
    telemetry::{log::LogThrottle, metrics},
};

/// Maximum unconfirmed messages per exchange. RabbitMQ gives a channel credit for 400 messages and
/// renews it in steps of 200. If a channel runs out, the broker stops reading the whole connection.
const MAX_IN_FLIGHT: usize = 200;

/// The limit after a confirm timeout, when each message may hold a sink permit for a long time.
const MAX_IN_FLIGHT_AFTER_TIMEOUT: usize = 10;

/// How long a message waits for an in-flight permit.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum channel suspects per exchange. Further ones stay on the shared channel.
const MAX_SUSPECTS: usize = 10_000;

/// Age at which a channel suspect may be evicted. Exceeds the longest retry delay.
const SUSPECT_TTL: Duration = Duration::from_secs(600);

/// How long a connection error or an unroutable message is remembered. Outlasts the next retry.
const FAILURE_TTL: Duration = MAX_BACKOFF.saturating_mul(2);

/// How often consecutive timeouts double the confirm timeout.
const MAX_TIMEOUT_DOUBLINGS: u32 = 6;

pub(super) const CONFIRM_TIMED_OUT: &str = "publisher confirm timed out";

/// Returns what an operator should do about the broker's `error` for an exchange declaration.
pub(crate) fn declare_hint(exchange_type: ExchangeType, error: &str) -> String {
    // "inequivalent arg 'type' for exchange 'shop' in vhost '/': received 'fanout' but current is 'topic'"
    let actual = error.split_once("arg 'type'").and_then(|(_, rest)| {
        let (_, current) = rest.split_once("current is '")?;
        Some(current.split_once('\'')?.0)
    });
    match actual {
        Some(actual) => format!(
            "expected a durable {exchange_type} exchange, found {actual}: set exchange_type = \
             \"{actual}\", or recreate the exchange and its bindings"
        ),
        None => format!(
            "expected a durable {exchange_type} exchange without arguments that this user may \
             configure and write to: recreate it and its bindings, or use another exchange"
        ),
    }
}

/// Declares a durable exchange without arguments. A `passive` declaration does not create it.
pub(crate) async fn declare(
    channel: &Channel,
    name: ShortString,
    exchange_type: ExchangeType,
    passive: bool,
) -> lapin::Result<()> {
    // lapin sends only the name of the kind, so `Custom` covers the built-in types too.
    let kind = ExchangeKind::Custom(exchange_type.name().into());
    let options = ExchangeDeclareOptions {
        durable: true,
        passive,
        ..ExchangeDeclareOptions::default()
    };
    channel
        .exchange_declare(name, kind, options, FieldTable::default())
        .await
}

/// Current health issues by exchange name.
pub(crate) type ExchangeIssues = BTreeMap<String, ExchangeIssue>;

/// A health issue of one exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ExchangeIssue {
    pub(crate) since: Instant,
    pub(crate) reason: String,
    /// `true` if the affected messages stay in the outbox, `false` if the broker drops them.
    pub(crate) retains: bool,
}

/// Every exchange the sink has published to.
pub(super) struct Exchanges {
    by_name: Mutex<HashMap<String, Arc<Exchange>>>,
    max_in_flight: usize,
    interval: Duration,
    pub(super) issues: watch::Sender<ExchangeIssues>,
}

impl Exchanges {
    /// Takes the sink's in-flight limit and the poll interval.
    pub(super) fn new(max_in_flight: u32, interval: Duration) -> Self {
        Self {
            by_name: Mutex::default(),
            // One exchange must not hold all of the sink's permits.
            max_in_flight: (max_in_flight as usize / 2).clamp(1, MAX_IN_FLIGHT),
            interval,
            issues: watch::Sender::default(),
        }
    }

    pub(super) fn get(&self, name: &str) -> Arc<Exchange> {
        let new = || {
            Arc::new(Exchange {
                name: name.to_owned(),
                permits: Semaphore::new(self.max_in_flight),
                max_in_flight: self.max_in_flight,
                interval: self.interval,
                state: Mutex::new(State {
                    backoff: Backoff::new(self.interval / 2, self.max_in_flight),
                    ..State::default()
                }),
                issues: self.issues.clone(),
            })
        };
        let mut by_name = lock(&self.by_name);
        by_name.entry(name.to_owned()).or_insert_with(new).clone()
    }
}

pub(super) struct Exchange {
    pub(super) name: String,
    permits: Semaphore,
    max_in_flight: usize,
    interval: Duration,
    state: Mutex<State>,
    issues: watch::Sender<ExchangeIssues>,
}

#[derive(Default)]
struct State {
    backoff: Backoff,
    /// Time of the last confirm, or of the first publish after being idle.
    last_progress: Option<Instant>,
    /// Consecutive confirm timeouts.
    timeouts: u32,
    last_timeout: Option<Instant>,
    /// Messages that were unconfirmed when a channel closed, and when that last happened.
    channel_suspects: HashMap<MessageKey, Instant>,
    /// Messages that were unconfirmed at the last connection error.
    connection_suspects: HashSet<MessageKey>,
    last_connection_error: Option<Instant>,
    issue: Option<ExchangeIssue>,
    /// Acks do not clear `issue` before this time.
    keep_issue_until: Option<Instant>,
    log_throttle: LogThrottle,
}

/// How a message may be published right now.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PublishMode {
    Shared,
    /// Alone on a channel, because it may close the channel.
    Isolated,
    Blocked(Outcome),
}

impl Exchange {
    /// Waits for an in-flight permit, or returns when to retry. Cancel safe.
    ///
    /// A live message bypasses the backoff: its first attempt is not a duplicate for any queue.
    pub(super) async fn acquire(
        &self,
        envelope: &Envelope,
        monitor: &ConnectionMonitor,
    ) -> Result<(SemaphorePermit<'_>, Option<Probe>), Outcome> {
        // The wait is short because the message holds a sink permit that other exchanges need.
        let slow = || super::throttled(self.interval, "the exchange is slow or unresponsive");
        let permit = match self.permits.try_acquire() {
            Ok(permit) => permit,
            Err(_) if self.is_stalled(ACQUIRE_TIMEOUT, monitor) => return Err(slow()),
            Err(_) => tokio::select! {
                Ok(permit) = self.permits.acquire() => permit,
                () = monitor.timeout(ACQUIRE_TIMEOUT) => return Err(slow()),
            },
        };
        let (mut state, now) = (lock(&self.state), Instant::now());
        let in_flight = self.max_in_flight - self.permits.available_permits();
        if in_flight == 1 || state.last_progress.is_none() {
            state.last_progress = Some(now);
        }
        let has_capacity = state.timeouts == 0 || in_flight <= MAX_IN_FLIGHT_AFTER_TIMEOUT;
        let exempt = state.backoff.exempts(&envelope.identity);
        match state.backoff.admit(exempt && has_capacity, now) {
            Ok(probe) => Ok((permit, probe)),
            Err(until) => Err(self.retry_at(&state, until)),
        }
    }

    pub(super) fn publish_mode(&self, envelope: &Envelope) -> PublishMode {
        let state = lock(&self.state);
        match state.backoff.blocked_until(Instant::now()) {
            Some(until) => PublishMode::Blocked(self.retry_at(&state, until)),
            None if state.channel_suspects.contains_key(&envelope.identity) => {
                PublishMode::Isolated
            }
            None => PublishMode::Shared,
        }
    }

    /// Returns `true` while the exchange has to take turns after a connection error. This expires,
    /// since another instance may have delivered the suspects.
    pub(super) fn needs_turn(&self) -> bool {
        let state = lock(&self.state);
        let is_recent = |error: Instant| error.elapsed() < FAILURE_TTL;
        !state.connection_suspects.is_empty() && state.last_connection_error.is_some_and(is_recent)
    }

    /// Stops taking turns, so that an unresponsive exchange does not hold up the others.
    pub(super) fn end_turns(&self) {
        lock(&self.state).connection_suspects.clear();
    }

    /// Returns `true` if messages are in flight and none was confirmed for `duration`.
    pub(super) fn is_stalled(&self, duration: Duration, monitor: &ConnectionMonitor) -> bool {
        let last_progress = lock(&self.state).last_progress;
        !self.is_idle() && last_progress.is_some_and(|since| monitor.elapsed(since) >= duration)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.permits.available_permits() == self.max_in_flight
    }

    /// Returns `base`, doubled for each consecutive timeout.
    pub(super) fn confirm_timeout(&self, base: Duration) -> Duration {
        base * (1 << lock(&self.state).timeouts.min(MAX_TIMEOUT_DOUBLINGS))
    }

    /// Records that a message reached its queues.
    pub(super) fn on_ack(&self, envelope: &Envelope) {
        let (mut state, now) = (self.on_confirm(envelope), Instant::now());
        let is_healthy =
            state.backoff.on_ack(now) && state.keep_issue_until.is_none_or(|until| until <= now);
        if is_healthy && state.issue.is_some() {
            self.set_issue(&mut state, None);
            state.log_throttle.log("recovered", |count| {
                tracing::info!(exchange = self.name, count, "exchange recovered");
            });
        }
    }

    /// Records an unroutable message. It reached no queue, so there is no need to back off.
    pub(super) fn on_return(&self, envelope: &Envelope) {
        let (mut state, now) = (self.on_confirm(envelope), Instant::now());
        if !state.backoff.on_ack(now) {
            return;
        }
        if envelope.exchange_type == ExchangeType::Fanout {
            self.report(&mut state, "it has no queue", envelope.is_mandatory);
        } else {
            let reason = "it has no queue for some routing keys or headers";
            self.report(&mut state, reason, envelope.is_mandatory);
            // An ack for another routing key does not show that the binding was added.
            state.keep_issue_until = Some(now + FAILURE_TTL);
        }
    }

    /// Backs off after the broker refused a message, and returns when to retry that message.
    pub(super) fn on_refusal(&self, envelope: &Envelope, reason: &str) -> Outcome {
        let mut state = self.on_confirm(envelope);
        let until = state.backoff.on_failure(Instant::now());
        self.report(&mut state, reason, true);
        // Retry it after the messages that are only held back, so one of them is the next probe.
        self.retry_at(&state, until + self.interval)
    }

    /// Backs off after a confirm timeout. Messages that were in flight together count once.
    pub(super) fn on_timeout(&self, sent_at: Instant) {
        let (mut state, now) = (lock(&self.state), Instant::now());
        if state.last_timeout.is_none_or(|last| last < sent_at) {
            state.timeouts = state.timeouts.saturating_add(1);
            state.last_timeout = Some(now);
        }
        state.backoff.on_failure(now);
        self.report(&mut state, CONFIRM_TIMED_OUT, true);
    }

    /// Records that the broker closed a channel while this message was unconfirmed.
    pub(super) fn on_channel_error(&self, envelope: &Envelope) {
        let suspects = &mut lock(&self.state).channel_suspects;
        if suspects.len() >= MAX_SUSPECTS {
            // Some were delivered by another instance or deleted, and will not be seen again.
            suspects.retain(|_, since| since.elapsed() < SUSPECT_TTL);
        }
        if suspects.len() < MAX_SUSPECTS {
            suspects.insert(envelope.identity.clone(), Instant::now());
        }
    }

    /// Records that the broker closed the connection opened at `connected_at` while this message
    /// was unconfirmed. Blocks the exchange if it is still a suspect from an earlier connection.
    pub(super) fn on_connection_error(
        &self,
        envelope: &Envelope,
        connected_at: Instant,
        reason: &str,
    ) {
        let (mut state, now) = (lock(&self.state), Instant::now());
        let previous = state.last_connection_error.replace(now);
        if let Some(previous) = previous.filter(|previous| *previous < connected_at) {
            state.connection_suspects.clear();
            if now < previous + FAILURE_TTL {
                state.backoff.block(now + MAX_BACKOFF);
                self.report(&mut state, reason, true);
            }
        }
        state.connection_suspects.insert(envelope.identity.clone());
    }

    /// Holds back all messages, live ones included, for `duration`.
    pub(super) fn block(&self, reason: &str, duration: Duration) {
        let mut state = lock(&self.state);
        state.backoff.block(Instant::now() + duration);
        self.report(&mut state, reason, true);
    }

    /// Records an ack or nack, either of which clears the message of suspicion.
    fn on_confirm(&self, envelope: &Envelope) -> MutexGuard<'_, State> {
        let mut state = lock(&self.state);
        state.last_progress = Some(Instant::now());
        state.timeouts = 0;
        state.channel_suspects.remove(&envelope.identity);
        state.connection_suspects.remove(&envelope.identity);
        if state.connection_suspects.is_empty() {
            state.last_connection_error = None;
        }
        state
    }

    /// Rounds the delay up to half intervals, so that many rows can share one update.
    fn retry_at(&self, state: &State, until: Instant) -> Outcome {
        let step = self.interval / 2;
        let delay = until.saturating_duration_since(Instant::now());
        let steps = delay.div_duration_f64(step).ceil().max(1.0);
        let issue = state.issue.as_ref();
        let reason = issue.map_or("the exchange is backing off", |issue| &issue.reason);
        super::throttled(step.mul_f64(steps), reason)
    }

    /// Sets and logs the health issue, unless it is unchanged.
    fn report(&self, state: &mut State, reason: &str, retains: bool) {
        state.keep_issue_until = None;
        let previous = state
            .issue
            .as_ref()
            .filter(|issue| issue.retains == retains);
        if previous.is_some_and(|issue| issue.reason == reason) {
            return;
        }
        let issue = ExchangeIssue {
            since: previous.map_or_else(Instant::now, |issue| issue.since),
            reason: reason.to_owned(),
            retains,
        };
        self.set_issue(state, Some(issue));
        let exchange = &*self.name;
        state.log_throttle.log(reason, |count| {
            if retains {
                tracing::warn!(exchange, reason, count, "publish failed, retrying later");
            } else {
                tracing::warn!(
                    reason,
                    count,
                    "exchange {exchange} has no queue, messages are dropped; bind a queue, or set \
                     `mandatory` to keep them"
                );
            }
        });
    }

    fn set_issue(&self, state: &mut State, issue: Option<ExchangeIssue>) {
        let previous = std::mem::replace(&mut state.issue, issue.clone());
        for (issue, change) in [(&previous, -1), (&issue, 1)] {
            if let Some(issue) = issue {
                metrics::adjust_exchange(&self.name, issue.retains, change);
            }
        }
        self.issues.send_modify(|issues| match issue {
            Some(issue) => drop(issues.insert(self.name.clone(), issue)),
            None => drop(issues.remove(&self.name)),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sink::fixtures;

    const INTERVAL: Duration = Duration::from_secs(10);

    fn exchange() -> Arc<Exchange> {
        Exchanges::new(1000, INTERVAL).get("shop")
    }

    fn envelope(row: &str) -> Envelope {
        Envelope::new(fixtures::message(row, ""), 4096).unwrap()
    }

    fn connected() -> ConnectionMonitor {
        let monitor = ConnectionMonitor::new();
        monitor.on_connected();
        monitor
    }

    #[test]
    fn type_mismatch_suggests_the_actual_type() {
        let error = "PRECONDITION_FAILED - inequivalent arg 'type' for exchange 'shop' in vhost '/': received 'fanout' but current is 'topic'";
        let hint = declare_hint(ExchangeType::Fanout, error);
        assert!(hint.contains("set exchange_type = \"topic\""), "{hint}");
        assert!(declare_hint(ExchangeType::Fanout, "ACCESS_REFUSED").contains("this user may"));
    }

    #[tokio::test(start_paused = true)]
    async fn acquire_times_out_on_a_slow_exchange() {
        let exchange = Exchanges::new(2, INTERVAL).get("shop");
        let (monitor, message) = (connected(), envelope("1"));
        let _only_permit = exchange.acquire(&message, &monitor).await;
        let acks = async {
            for _ in 0..60 {
                tokio::time::sleep(Duration::from_secs(1)).await;
                exchange.on_ack(&message);
            }
        };
        tokio::select! {
            permit = exchange.acquire(&message, &monitor) => assert!(permit.is_err()),
            () = acks => panic!("waited for a minute"),
        }
    }

    #[tokio::test]
    async fn confirm_timeout_lowers_the_in_flight_limit_until_the_next_ack() {
        let (exchange, monitor, message) = (exchange(), connected(), envelope("1"));
        exchange.on_timeout(Instant::now());
        let mut permits = Vec::new();
        while let Ok(permit) = exchange.acquire(&message, &monitor).await {
            permits.push(permit);
        }
        assert_eq!(permits.len(), MAX_IN_FLIGHT_AFTER_TIMEOUT);
        exchange.on_ack(&message);
        assert!(exchange.acquire(&message, &monitor).await.is_ok());
    }

    #[test]
    fn exchange_that_fails_two_connections_is_blocked() {
        let (bad, good) = (exchange(), exchange());
        let (suspect, other) = (envelope("1"), envelope("2"));
        let first = Instant::now();
        for exchange in [&bad, &good, &bad, &good] {
            exchange.on_connection_error(&suspect, first, "stream not found");
        }
        assert!(bad.needs_turn() && good.needs_turn());
        good.on_ack(&suspect);
        bad.on_ack(&other);
        assert!(bad.needs_turn() && !good.needs_turn());
        assert_eq!(bad.publish_mode(&other), PublishMode::Shared);

        let second = Instant::now() + INTERVAL;
        bad.on_connection_error(&suspect, second, "stream not found");
        good.on_connection_error(&suspect, second, "stream not found");
        assert!(matches!(bad.publish_mode(&other), PublishMode::Blocked(_)));
        assert_eq!(good.publish_mode(&other), PublishMode::Shared);
    }

    #[test]
    fn channel_suspect_is_isolated_until_confirmed() {
        let (exchange, suspect) = (exchange(), envelope("1"));
        assert_eq!(exchange.publish_mode(&suspect), PublishMode::Shared);
        exchange.on_channel_error(&suspect);
        assert_eq!(exchange.publish_mode(&suspect), PublishMode::Isolated);
        assert_eq!(exchange.publish_mode(&envelope("2")), PublishMode::Shared);
        exchange.on_ack(&suspect);
        assert_eq!(exchange.publish_mode(&suspect), PublishMode::Shared);
    }

    #[tokio::test]
    async fn unroutable_message_is_reported_and_delays_no_other() {
        let (exchange, monitor, mut message) = (exchange(), connected(), envelope("1"));
        message.exchange_type = ExchangeType::Topic;
        exchange.on_return(&message);
        assert!(exchange.acquire(&message, &monitor).await.is_ok());
        exchange.on_ack(&message);
        assert!(exchange.issues.borrow().contains_key("shop"));
        lock(&exchange.state).keep_issue_until = Some(Instant::now());
        exchange.on_ack(&message);
        assert!(exchange.issues.borrow().is_empty());
    }

    #[tokio::test]
    async fn refused_message_is_retried_after_those_held_back() {
        let (exchange, monitor) = (exchange(), connected());
        let refused = exchange.on_refusal(&envelope("refused"), "nack");
        assert_eq!(
            refused,
            super::super::throttled(INTERVAL / 2 + INTERVAL, "nack")
        );
        let mut held = 0;
        for row in 0..100 {
            let mut retry = envelope(&row.to_string());
            if let Err(result) = exchange.acquire(&retry, &monitor).await {
                assert_eq!(result, super::super::throttled(INTERVAL / 2, "nack"));
                held += 1;
            }
        }
        assert!((75..100).contains(&held), "{held}");
    }
}

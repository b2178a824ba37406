//! Tracks whether the cluster is reachable, from librdkafka's statistics and log.
//!
//! librdkafka reports no event when a connection comes up, and a probe of our own would have to
//! request the metadata of all topics.

use std::{
    collections::HashMap,
    mem::take,
    sync::Mutex,
    time::{Duration, Instant},
};

use rdkafka::config::RDKafkaLogLevel;
use serde::Deserialize;
use tokio::sync::watch;

use crate::{
    error::Error,
    model::sink::{HealthIssue, IssueScope},
    telemetry::log::LogThrottle,
    util::lock::lock,
};

/// How long an outage lasts before it is reported, and before the messages in flight are given up.
const GRACE: Duration = Duration::from_secs(2);

/// How long the brokers may be silent. With the delay of the samples, this must stay below the time
/// after which the relay postpones the rows that wait for a busy topic.
const MAX_SILENCE: Duration = Duration::from_millis(1250);

/// `statistics.interval.ms`, in microseconds.
const SAMPLE_MICROS: i64 = 500_000;

/// How long a failed start of the gapless producer is reported. Only a run tries again.
const GAPLESS_ERROR_TTL: Duration = Duration::from_secs(30);

const NO_RESPONSE: &str = "no broker responds";

/// The fields that we need of librdkafka's `STATISTICS.md`.
#[derive(Deserialize)]
struct Statistics {
    brokers: HashMap<String, Broker>,
    eos: Idempotence,
}

#[derive(Deserialize)]
struct Broker {
    source: String,
    state: String,
    /// Requests that are not fully written, and those that await a response.
    outbuf_cnt: u32,
    waitresp_cnt: u32,
    /// Microseconds since the last response.
    rxidle: i64,
}

#[derive(Deserialize)]
struct Idempotence {
    /// Negative until the cluster has assigned one.
    producer_id: i64,
}

pub(super) struct Monitor {
    /// Starts as `true`, so that the first messages wait in the producer and not for a poll.
    pub(super) readiness: watch::Sender<bool>,
    /// Identifies the cluster in the log. Nothing is logged if it is empty.
    brokers: String,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Since when there is no evidence that a broker accepts messages.
    failing_since: Option<Instant>,
    is_connected: bool,
    was_ever_up: bool,
    last_error: Option<String>,
    is_reload_requested: bool,
    reload_error: Option<String>,
    gapless_error: Option<(Instant, String)>,
    log_throttle: LogThrottle,
}

impl Monitor {
    pub(super) fn new(brokers: String) -> Self {
        Self {
            readiness: watch::Sender::new(true),
            brokers,
            state: Mutex::new(State {
                failing_since: Some(Instant::now()),
                ..State::default()
            }),
        }
    }

    pub(super) fn on_statistics(&self, json: &[u8]) {
        let Ok(Statistics { mut brokers, eos }) = serde_json::from_slice(json) else {
            return;
        };
        brokers.retain(|_, broker| broker.state == "UP" && broker.source != "internal");
        let responds =
            |it: &Broker| it.outbuf_cnt + it.waitresp_cnt == 0 || it.rxidle < SAMPLE_MICROS;
        let mut state = lock(&self.state);
        state.is_connected = !brokers.is_empty();
        if eos.producer_id >= 0 && brokers.values().any(responds) {
            if state.failing_since.take().is_some_and(is_past_grace) && !self.brokers.is_empty() {
                tracing::info!(brokers = self.brokers, "connected to Kafka");
            }
            (state.last_error, state.was_ever_up) = (None, true);
            self.set_ready(true);
        } else {
            let since = *state.failing_since.get_or_insert_with(Instant::now);
            if !state.is_connected || since.elapsed() > MAX_SILENCE {
                self.set_ready(false);
            }
        }
    }

    /// Records an outage that never ends, because no more statistics will arrive.
    pub(super) fn on_stopped(&self) {
        let mut state = lock(&self.state);
        state.failing_since.get_or_insert_with(Instant::now);
        state.last_error = Some("the polling thread has stopped; restart this process".into());
        self.set_ready(false);
    }

    fn set_ready(&self, is_ready: bool) {
        let update = |current: &mut bool| std::mem::replace(current, is_ready) != is_ready;
        self.readiness.send_if_modified(update);
    }

    pub(super) fn on_log(&self, level: RDKafkaLogLevel, facility: &str, line: &str) {
        let (brokers, state) = (&*self.brokers, &mut *lock(&self.state));
        // The details change with every attempt.
        let (error, details) = line.split_once(" (after ").unwrap_or((line, ""));
        // A listener closes the connection of a client that speaks another protocol.
        let hint = match details {
            _ if state.was_ever_up || !error.contains("Disconnected") => "",
            _ if details.contains("APIVERSION_QUERY") => "; the listener may require TLS",
            _ if details.contains("state UP") => "; the listener may require a SASL login",
            _ => "",
        };
        let reason = format!("{error}{hint}");
        // A user cannot act on the warning about this property, because the sink sets it.
        let is_expected = facility == "CONFWARN" && line.contains("enable.gapless.guarantee");
        let is_warning = level as i32 <= RDKafkaLogLevel::Warning as i32 && !is_expected;
        let is_failure = match facility {
            "FAIL" | "FATAL" => !matches!(level, RDKafkaLogLevel::Debug),
            // Getting a producer id also fails as a result of any other error.
            "GETPID" => is_warning && state.last_error.is_none(),
            _ => false,
        };
        if brokers.is_empty() || !(is_failure || is_warning) {
            tracing::debug!(target: "librdkafka", brokers, facility, "{line}");
        } else {
            state.log_throttle.log_similar(&reason, |count| {
                tracing::warn!(brokers, reason, count, "Kafka client error");
            });
        }
        if is_failure {
            state.last_error = Some(reason);
        }
    }

    pub(super) fn on_gapless_start(&self, error: Option<&Error>) {
        let (brokers, state) = (&*self.brokers, &mut *lock(&self.state));
        let problem = "cannot start the producer for runs, so keys send one event at a time";
        state.gapless_error = error.map(|error| (Instant::now(), format!("{problem}: {error}")));
        if let Some((_, reason)) = &state.gapless_error {
            let log = |count| tracing::warn!(brokers, count, "{reason}");
            state.log_throttle.log_similar(reason, log);
        }
    }

    /// Returns for how long and why no broker has been accepting messages.
    pub(super) fn failure(&self) -> Option<(Duration, Option<String>)> {
        let state = lock(&self.state);
        Some((state.failing_since?.elapsed(), state.last_error.clone()))
    }

    /// Describes the outage of the whole cluster, if there is one.
    pub(super) fn outage(&self) -> Option<String> {
        let (_, reason) = self.failure().filter(|(duration, _)| *duration > GRACE)?;
        let reason = reason.as_deref().unwrap_or(NO_RESPONSE);
        Some(format!("not connected to Kafka: {reason}"))
    }

    /// Returns `true` during an outage in which no connection is left.
    pub(super) fn is_disconnected(&self) -> bool {
        let state = lock(&self.state);
        !state.is_connected && state.failing_since.is_some_and(is_past_grace)
    }

    pub(super) fn health_issues(&self) -> Vec<HealthIssue> {
        let (outage, state) = (self.outage(), lock(&self.state));
        let gapless = state.gapless_error.clone();
        let gapless = gapless.filter(|(at, _)| at.elapsed() < GAPLESS_ERROR_TTL);
        let scope = IssueScope::Throughput;
        let gapless = gapless.map(|(_, reason)| HealthIssue { scope, reason });
        let issues = outage.into_iter().chain(state.reload_error.clone());
        issues.map(HealthIssue::new).chain(gapless).collect()
    }

    pub(super) fn request_reload(&self) {
        lock(&self.state).is_reload_requested = true;
    }

    /// Returns `true` if the credential files should be read again. Clears a request to do so.
    pub(super) fn take_reload(&self) -> bool {
        let mut state = lock(&self.state);
        let is_failing = state.failing_since.is_some() || state.reload_error.is_some();
        take(&mut state.is_reload_requested) || is_failing
    }

    pub(super) fn on_reload(&self, error: Option<Error>) {
        let reason = error.map(|error| format!("using the previous credentials: {error}"));
        let mut state = lock(&self.state);
        if let Some(reason) = reason.as_ref().filter(|_| reason != state.reload_error) {
            tracing::warn!(brokers = self.brokers, reason, "cannot reload credentials");
        }
        state.reload_error = reason;
    }
}

fn is_past_grace(since: Instant) -> bool {
    since.elapsed() > GRACE
}

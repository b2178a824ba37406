//! Tracks whether the cluster is reachable, from librdkafka's statistics and log.
//!
//! librdkafka reports no event when a connection comes up, and a check of our own would have to
//! request the metadata of all topics.

use std::{
    mem::take,
    sync::Mutex,
    time::{Duration, Instant},
};

use rdkafka::config::RDKafkaLogLevel;
use toa_outbox_core::{
    error::Error,
    model::sink::{HealthIssue, IssueScope},
    telemetry::log::LogThrottle,
    util::lock::lock,
};
use tokio::sync::watch;

use super::{
    oauth::Tokens,
    settings::KafkaConfig,
    stalls::{Progress, Stalls},
    statistics::Statistics,
};

/// How long an outage lasts before it is reported, and before the messages in flight are given up.
const GRACE: Duration = Duration::from_secs(2);

/// The same while the brokers are connected and only silent, so that they may just be slow.
const SILENT_GRACE: Duration = Duration::from_secs(10);

/// How long the brokers may be silent before the relay stops sending. With the delay of the
/// samples, this must stay below the time after which it postpones the rows of a busy topic.
const MAX_SILENCE: Duration = Duration::from_millis(1250);

/// For how long after a throttle has ended the quota is assumed to apply. Covers the window over
/// which a broker measures the rate by default.
const QUOTA_TTL: Duration = Duration::from_secs(12);

/// How long a failed start of the gapless producer is reported. Only a run tries again.
const GAPLESS_ERROR_TTL: Duration = Duration::from_secs(30);

const NO_RESPONSE: &str = "no broker responds";
const SLOW: &str = "waiting for a response from Kafka, which is slow or unreachable";
pub(super) const THROTTLED: &str = "Kafka throttles this client, because it exceeds a quota";

pub(super) struct Monitor {
    /// Starts as `true`, so that the first messages wait in the producer and not for a poll.
    pub(super) readiness: watch::Sender<bool>,
    /// Identifies the cluster in the log. Nothing is logged if it is empty.
    brokers: String,
    state: Mutex<State>,
    pub(super) stalls: Mutex<Stalls>,
    tokens: Tokens,
}

#[derive(Default)]
struct State {
    /// Since when there is no evidence that a broker accepts messages.
    failing_since: Option<Instant>,
    is_connected: bool,
    /// Whether the only sign of failure is that requests have no response yet.
    is_silent: bool,
    was_outage: bool,
    was_ever_up: bool,
    /// Until when a broker ignores requests because of a quota.
    throttled_until: Option<Instant>,
    last_error: Option<String>,
    is_reload_requested: bool,
    reload_error: Option<String>,
    token_error: Option<String>,
    gapless_error: Option<(Instant, String)>,
    log_throttle: LogThrottle,
}

impl Monitor {
    pub(super) fn new(settings: &KafkaConfig, brokers: String) -> Self {
        Self {
            readiness: watch::Sender::new(true),
            brokers,
            state: Mutex::new(State {
                failing_since: Some(Instant::now()),
                ..State::default()
            }),
            stalls: Mutex::new(Stalls::new(settings.partitioner())),
            tokens: Tokens::new(settings.oauth.clone()),
        }
    }

    /// Applies a sample of any producer to the quota and the partitions.
    pub(super) fn track_progress(&self, sample: &Statistics, progress: &mut Progress) {
        let mut state = lock(&self.state);
        let now = Instant::now();
        if !sample.throttle().is_zero() {
            state.throttled_until = state.throttled_until.max(Some(now + sample.throttle()));
        }
        let is_responsive = sample.has_response() && !state.is_throttled(MAX_SILENCE);
        drop(state);

        lock(&self.stalls).update(sample, progress, is_responsive, now);
    }

    /// Applies a sample of the current producer to the state of the cluster.
    pub(super) fn track_cluster(&self, sample: &Statistics) {
        let mut state = lock(&self.state);
        state.is_connected = sample.is_connected();
        let is_open = state.is_connected && sample.has_producer_id();
        let responds = sample.has_response() || state.is_throttled(Duration::ZERO);
        state.is_silent = is_open && !responds;

        if is_open && responds {
            let was_reported = take(&mut state.was_outage);
            state.failing_since = None;
            if was_reported && !self.brokers.is_empty() {
                tracing::info!(brokers = self.brokers, "connected to Kafka");
            }
            state.last_error = None;
            state.was_ever_up = true;
            self.set_ready(true);
        } else {
            let since = *state.failing_since.get_or_insert_with(Instant::now);
            if !state.is_connected || since.elapsed() > MAX_SILENCE {
                self.set_ready(false);
            }
            if state.is_outage() {
                state.was_outage = true;
            }
        }
    }

    /// Returns `true` if a broker has recently throttled this client.
    pub(super) fn has_quota(&self) -> bool {
        lock(&self.state).is_throttled(QUOTA_TTL)
    }

    /// Returns the current OAuth token, or why there is none. Blocks while there is none.
    pub(super) fn token(&self) -> Result<String, String> {
        let last_error = lock(&self.state).last_error.clone();
        let has_refused = last_error.is_some_and(|error| error.contains("SASL authentication"));
        let (token, error) = self.tokens.get(has_refused);

        let error = error.map(|error| format!("cannot get an OAuth token: {error}"));
        let mut state = lock(&self.state);
        if let Some(reason) = &error
            && !self.brokers.is_empty()
        {
            let log = |count| tracing::warn!(brokers = self.brokers, count, "{reason}");
            state.log_throttle.log_similar(reason, log);
        }

        state.token_error = error.clone();
        token.ok_or(error.unwrap_or_default())
    }

    #[cfg(feature = "config")]
    pub(super) fn token_error(&self) -> Option<String> {
        lock(&self.state).token_error.clone()
    }

    /// Records an outage that never ends, because no more statistics will arrive.
    pub(super) fn on_stopped(&self) {
        let mut state = lock(&self.state);
        state.failing_since.get_or_insert_with(Instant::now);
        state.is_silent = false;
        state.last_error = Some("the polling thread has stopped; restart this process".into());
        self.set_ready(false);
    }

    fn set_ready(&self, is_ready: bool) {
        let update = |current: &mut bool| std::mem::replace(current, is_ready) != is_ready;
        self.readiness.send_if_modified(update);
    }

    /// Forwards a line of librdkafka's log, and remembers it if it reports a failure to connect.
    pub(super) fn on_log(&self, level: RDKafkaLogLevel, facility: &str, line: &str) {
        let brokers = &*self.brokers;
        let mut state = lock(&self.state);
        let reason = describe_log_line(line, state.was_ever_up);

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
            // A restarted broker may refuse credentials that the other connections still use.
            state.is_reload_requested = true;
        }
    }

    pub(super) fn on_gapless_start(&self, error: Option<&Error>) {
        let problem = "cannot start the producer for runs, so keys send one event at a time";
        let state = &mut *lock(&self.state);
        state.gapless_error = error.map(|error| (Instant::now(), format!("{problem}: {error}")));

        if let Some((_, reason)) = &state.gapless_error {
            let log = |count| tracing::warn!(brokers = self.brokers, count, "{reason}");
            state.log_throttle.log_similar(reason, log);
        }
    }

    /// Returns for how long and why no broker has been accepting messages.
    pub(super) fn failure(&self) -> Option<(Duration, Option<String>)> {
        let state = lock(&self.state);
        Some((state.failing_since?.elapsed(), state.cause().cloned()))
    }

    /// Describes the outage of the whole cluster, if there is one.
    pub(super) fn outage(&self) -> Option<String> {
        let state = lock(&self.state);
        if !state.is_outage() {
            return None;
        }

        let reason = state.cause().map_or(NO_RESPONSE, String::as_str);
        Some(format!("not connected to Kafka: {reason}"))
    }

    /// Returns `true` during an outage in which no connection is left.
    pub(super) fn is_disconnected(&self) -> bool {
        let state = lock(&self.state);
        !state.is_connected && state.is_outage()
    }

    pub(super) fn health_issues(&self) -> Vec<HealthIssue> {
        if let Some(outage) = self.outage() {
            let mut issues = vec![HealthIssue::new(outage)];
            let reload_error = lock(&self.state).reload_error.clone();
            issues.extend(reload_error.map(HealthIssue::credentials));
            return issues;
        }

        let mut issues = lock(&self.stalls).issues(Instant::now());
        let state = lock(&self.state);
        let credentials = state.reload_error.iter().chain(&state.token_error);
        issues.extend(credentials.cloned().map(HealthIssue::credentials));

        let gapless = state
            .gapless_error
            .as_ref()
            .filter(|(at, _)| at.elapsed() < GAPLESS_ERROR_TTL);
        let is_slow = state.was_ever_up && !*self.readiness.borrow();
        let reasons = [
            gapless.map(|(_, reason)| &**reason),
            state.is_throttled(QUOTA_TTL).then_some(THROTTLED),
            is_slow.then_some(SLOW),
        ];
        issues.extend(reasons.into_iter().flatten().map(|reason| HealthIssue {
            scope: IssueScope::Throughput,
            reason: reason.into(),
        }));
        issues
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

        if reason != state.reload_error
            && let Some(reason) = &reason
        {
            tracing::warn!(brokers = self.brokers, reason, "cannot reload credentials");
        }
        state.reload_error = reason;
    }
}

/// Returns the error in a line of librdkafka's log, with a hint if the protocol may be wrong.
fn describe_log_line(line: &str, was_ever_up: bool) -> String {
    // The details change with every attempt.
    let (error, details) = line.split_once(" (after ").unwrap_or((line, ""));

    // A listener closes the connection of a client that speaks another protocol.
    let is_turned_away = !was_ever_up && error.contains("Disconnected");
    if is_turned_away && details.contains("APIVERSION_QUERY") {
        format!("{error}; the listener may require TLS")
    } else if is_turned_away && details.contains("state UP") {
        format!("{error}; the listener may require a SASL login")
    } else {
        error.to_owned()
    }
}

impl State {
    fn is_outage(&self) -> bool {
        let grace = if self.is_silent { SILENT_GRACE } else { GRACE };
        self.failing_since
            .is_some_and(|since| since.elapsed() > grace)
    }

    /// Returns the error that best explains a failure. If a token could not be renewed, that is the
    /// cause of a refused login.
    fn cause(&self) -> Option<&String> {
        let is_login = |error: &String| error.contains("SASL") || error.contains("OAUTHBEARER");
        let is_result = self.last_error.as_ref().is_none_or(is_login) || !self.was_ever_up;
        let token_error = self.token_error.as_ref().filter(|_| is_result);
        token_error.or(self.last_error.as_ref())
    }

    /// Returns `true` during a throttle, and for `margin` afterwards.
    fn is_throttled(&self, margin: Duration) -> bool {
        let until = self.throttled_until;
        until.is_some_and(|until| Instant::now() < until + margin)
    }
}

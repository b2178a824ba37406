//! The `/livez`, `/readyz` and `/metrics` endpoints.
//!
//! A broker or database outage fails only readiness, because a restart would not fix it. Liveness
//! fails when a background task has died, which only a restart can fix.
//!
//! The endpoints need no token, so they never contain event data. A destination, a template or the
//! database can quote an event in any error, so a check says what fails and where its error is.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, OnceLock},
    time::{Duration, Instant, SystemTime},
};

use axum::{
    Router,
    extract::{Request, State},
    http::{
        HeaderMap, StatusCode,
        header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE},
    },
    response::{IntoResponse, Response},
    routing::get,
};
use futures::future::join;
use metrics_exporter_prometheus::PrometheusHandle;
use serde_json::{Map, Value, json};
use toa_outbox_core::{
    error::Result,
    model::{issue::Severity, sink::IssueScope},
    operations::Operations,
    store::DatabaseRef,
    telemetry::log::Escaped,
    util::{
        clock::{format_duration, ticker},
        lock::lock,
        variant::unknown_variant,
    },
};
use toa_outbox_relay::{
    health::{
        Observations, Report, assess,
        instance::{Instance, LocalSink},
    },
    pipeline::worker::Worker,
    relay::observe_instance,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use crate::app::{server, telemetry::process};

// The interval plus the timeout must stay below 10 s, the target for detecting an outage.
const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a request waits for the console at startup.
const CONSOLE_WAIT: Duration = Duration::from_secs(5);

/// How often to run Prometheus recorder upkeep, which bounds memory when nothing scrapes.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";
/// <https://prometheus.io/docs/instrumenting/exposition_formats/>
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

const NOT_FOUND_BODY: &str = "\
toa-outbox
/         operator console
/livez    200 unless a background task died and a restart is required
/readyz   200 if the relay is connected, holds its leases, polls and records results
/metrics  Prometheus metrics
";

const STARTING_BODY: &str = "waiting for the database; /readyz has the cause\n";

/// The leases of all sinks of this instance.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseState {
    Held,
    /// At least one has expired, or was never acquired.
    Missing,
}

/// A shared handle to the health state of this process.
#[derive(Clone)]
pub(crate) struct Health(Arc<HealthState>);

struct HealthState {
    sinks: Vec<Arc<Worker>>,
    /// The last ping result. An error holds the start of the outage and the latest cause, which
    /// can be shown, because a ping involves no event.
    database: Mutex<Result<(), (Instant, String)>>,
    /// What the sidecar reports through the `set_*` methods.
    instance: Mutex<Instance>,
    operations: OnceLock<Operations>,
    dead_task: OnceLock<String>,
}

impl Health {
    /// Starts live, but not ready until the server responds and the sinks are connected, active
    /// and leased.
    pub(crate) fn new(sinks: Vec<Arc<Worker>>, database: &'static str) -> Self {
        Self(Arc::new(HealthState {
            sinks,
            database: Mutex::new(Err((Instant::now(), "not checked yet".into()))),
            instance: Mutex::new(Instance {
                database,
                ..Instance::default()
            }),
            operations: OnceLock::new(),
            dead_task: OnceLock::new(),
        }))
    }

    /// Records a ping result. Consecutive failures keep the time of the first one.
    pub(crate) fn set_database(&self, result: Result<(), String>) {
        let mut state = lock(&self.0.database);
        let since = match &*state {
            Err((since, _)) => *since,
            Ok(()) => Instant::now(),
        };
        *state = result.map_err(|reason| (since, reason));
    }

    /// Records that every instance now keeps rows for this process's sinks.
    pub(crate) fn set_active(&self) {
        lock(&self.0.instance).is_active = true;
    }

    /// Records the number of owned lanes, and whether every lease is valid.
    pub(crate) fn set_lanes(&self, lanes: Option<usize>, leases: LeaseState) {
        let mut instance = lock(&self.0.instance);
        instance.lanes = lanes;
        if leases == LeaseState::Held {
            instance.has_leased = true;
        }
    }

    /// Records the number of attached outboxes, and which others are not. Each of the `problems`
    /// has the form `summary: cause`, and has been logged.
    pub(crate) fn set_outboxes(&self, attached: usize, problems: &[String]) {
        let summarize = |problem: &String| {
            let summary = problem.split(": ").next().unwrap_or_default();
            format!("{summary}: see the log, or run `toa-outbox check`")
        };

        let mut instance = lock(&self.0.instance);
        instance.attached = attached;
        instance.attach_errors = problems.iter().map(summarize).collect();
    }

    pub(crate) fn set_operations(&self, operations: Operations) {
        self.0.operations.get_or_init(|| operations);
    }

    /// Fails readiness until the shutdown ends.
    pub(crate) fn set_draining(&self) {
        lock(&self.0.instance).is_draining = true;
    }

    /// Fails liveness permanently, naming the task that exited unexpectedly.
    pub(crate) fn set_dead_task(&self, name: &str) {
        // Keep the first failure, which is most likely the root cause.
        let _ = self.0.dead_task.set(name.to_owned());
    }

    fn liveness(&self) -> Check {
        match self.0.dead_task.get() {
            None => Check::new(Severity::Note, "tasks", "running"),
            Some(name) => {
                let message = format!("{name} died; restart this process");
                Check::new(Severity::Error, "tasks", &message)
            }
        }
    }

    fn readiness(&self) -> Report {
        let outage = lock(&self.0.database).clone().err();
        let lifecycle = Instance {
            outage: outage.map(|(since, reason)| (since.elapsed(), reason)),
            has_crashed: self.0.dead_task.get().is_some(),
            ..lock(&self.0.instance).clone()
        };
        let operations = self.0.operations.get().cloned().unwrap_or_default();

        let mut instance = observe_instance(lifecycle, &self.0.sinks, &operations);
        (instance.failures, instance.warnings) = operations.summaries();
        instance.sinks.iter_mut().for_each(summarize_problems);

        assess(Observations {
            instance: Some(instance),
            ..Observations::default()
        })
    }
}

/// Replaces the reason of each problem with a fixed text. Even the name of a partition can be
/// rendered from a payload.
fn summarize_problems(sink: &mut LocalSink) {
    for (scope, reason) in &mut sink.problems {
        let summary = match scope {
            IssueScope::Sink if !sink.is_connected => "not connected or not writable",
            IssueScope::Sink => "deliveries fail",
            IssueScope::Partition(_) => "some deliveries fail",
            IssueScope::Throughput => "delivery is slow",
            IssueScope::Credentials => "cannot reload its credentials",
            IssueScope::Limits => "cannot read the size limits of its destination",
            IssueScope::Key => "keys are blocked",
            IssueScope::Unnumbered => "rows have a key but no sequence number",
            _ => "degraded",
        };
        *reason = format!("{summary}: see the log, or run `toa-outbox status`").into();
    }
}

/// Returns one check per subject, with the severity of its most severe issue.
fn to_checks(report: &Report) -> Vec<Check> {
    let mut checks: Vec<_> = report
        .passed
        .iter()
        .map(|passed| Check::new(Severity::Note, &passed.subject, &passed.message))
        .collect();

    for issue in &report.issues {
        match checks.iter_mut().find(|check| check.name == issue.subject) {
            // Several issues can have one summary.
            Some(check) if check.message.contains(&issue.cause) => {}
            Some(check) => check.message += &format!("; {}", issue.cause),
            None => checks.push(Check::new(issue.severity, &issue.subject, &issue.cause)),
        }
    }
    checks
}

/// One line of a response. A check that has passed is a note.
struct Check {
    severity: Severity,
    name: String,
    message: String,
}

impl Check {
    fn new(severity: Severity, name: &str, message: &str) -> Self {
        Self {
            severity,
            name: name.into(),
            message: message.into(),
        }
    }

    fn to_json(&self) -> Value {
        json!({ "ok": self.severity == Severity::Note, "message": self.message })
    }

    fn to_line(&self) -> String {
        #[deny(clippy::wildcard_enum_match_arm)]
        let status = match self.severity {
            Severity::Note => "ok",
            Severity::Warning => "warning",
            Severity::Error => "failed",
            _ => unknown_variant(),
        };
        format!("{}: {status}: {}\n", self.name, Escaped(&self.message))
    }
}

/// Pings the server that the relay reads from and writes to, until dropped.
pub(crate) async fn ping_loop(database: &DatabaseRef, health: &Health) {
    let mut tick = ticker(PING_INTERVAL);
    loop {
        tick.tick().await;
        let result = timeout(PING_TIMEOUT, database.ping()).await;
        let timed_out = |_| {
            Err(format!(
                "ping timed out after {}",
                format_duration(PING_TIMEOUT)
            ))
        };
        health.set_database(result.unwrap_or_else(timed_out));
    }
}

/// Returns `true` if a sidecar serves its endpoints at `address`.
pub(crate) async fn is_served_at(address: SocketAddr) -> bool {
    let request = async {
        let mut stream = TcpStream::connect(address).await?;
        let mut response = String::new();
        stream.write_all(b"GET /livez/ HTTP/1.0\r\n\r\n").await?;
        stream.read_to_string(&mut response).await.map(|_| response)
    };
    let response = timeout(PING_TIMEOUT, request).await;
    matches!(response, Ok(Ok(response)) if response.ends_with(NOT_FOUND_BODY))
}

/// Serves the health endpoints at once, and `console` when it is ready. Cancel `stop` only after
/// the relay has drained.
pub(crate) async fn serve(
    listener: TcpListener,
    health: Health,
    metrics: PrometheusHandle,
    console: impl Future<Output = Result<Router>>,
    stop: CancellationToken,
) {
    let (opened, pages) = watch::channel(None);
    let router = routes(health, metrics.clone())
        .fallback(async move |request: Request| serve_console(pages.clone(), request).await);

    let open_console = async {
        // The relay connects with the same URL, and reports the error.
        if let Ok(console) = console.await {
            let not_found = async || (StatusCode::NOT_FOUND, response(TEXT, NOT_FOUND_BODY));
            opened.send_replace(Some(console.fallback(not_found)));
        }
    };
    tokio::select! {
        () = server::serve(listener, router, stop) => {}
        _ = join(open_console, upkeep(&metrics)) => {}
    }
}

/// Passes `request` to the console, which may still be connecting to the database.
async fn serve_console(mut pages: watch::Receiver<Option<Router>>, request: Request) -> Response {
    let _ = timeout(CONSOLE_WAIT, pages.wait_for(Option::is_some)).await;
    let Some(console) = pages.borrow().clone() else {
        let body = response(TEXT, STARTING_BODY);
        return (StatusCode::SERVICE_UNAVAILABLE, body).into_response();
    };
    server::route(console, request).await.into_response()
}

async fn upkeep(metrics: &PrometheusHandle) {
    let mut tick = tokio::time::interval(UPKEEP_INTERVAL);
    loop {
        tick.tick().await;
        metrics.run_upkeep();
    }
}

fn routes(health: Health, metrics: PrometheusHandle) -> Router {
    let started_at = SystemTime::now();
    let scrape = async move || {
        let text = metrics.render() + process::render(started_at).as_str();
        response(PROMETHEUS_TEXT, text)
    };

    Router::new()
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/metrics", get(scrape))
        .with_state(health)
}

async fn livez(State(health): State<Health>, headers: HeaderMap) -> Response {
    let checks = [health.liveness()];
    respond(&checks, &headers, StatusCode::INTERNAL_SERVER_ERROR)
}

async fn readyz(State(health): State<Health>, headers: HeaderMap) -> Response {
    let checks = to_checks(&health.readiness());
    respond(&checks, &headers, StatusCode::SERVICE_UNAVAILABLE)
}

/// Responds with one line per check, or with JSON if the client accepts it.
fn respond(checks: &[Check], headers: &HeaderMap, failure_status: StatusCode) -> Response {
    let is_healthy = checks.iter().all(|check| check.severity != Severity::Error);
    let status = if is_healthy {
        StatusCode::OK
    } else {
        failure_status
    };

    let accept = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok());
    let body = if accept.is_some_and(|accept| accept.contains(JSON)) {
        let fields: Map<_, _> = checks
            .iter()
            .map(|check| (check.name.clone(), check.to_json()))
            .collect();
        let report = json!({ "ok": is_healthy, "checks": fields });
        response(JSON, format!("{report}\n"))
    } else {
        response(TEXT, checks.iter().map(Check::to_line).collect::<String>())
    };

    (status, body).into_response()
}

fn response(content_type: &'static str, body: impl IntoResponse) -> Response {
    let headers = [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "no-store")];
    (headers, body).into_response()
}

#[cfg(test)]
mod tests;

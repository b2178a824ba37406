//! What an orchestrator, a scraper and a person with curl are told, over HTTP.
//!
//! Ready and alive differ. Ready says whether rows get through at this moment: a broker that is away is not mended by
//! a restart, so it makes nobody restart anything. Alive says whether this process can still do its work: a loop
//! that died cannot come back.

use std::{
    sync::{Arc, Mutex, OnceLock},
    time::{Duration, Instant},
};

use axum::{
    Router,
    extract::State,
    http::{
        HeaderMap, StatusCode,
        header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE},
    },
    response::{IntoResponse, Response},
    routing::get,
};
use bson::doc;
use metrics_exporter_prometheus::PrometheusHandle;
use mongodb::Database;
use serde_json::{Map, Value, json};
use tokio::{net::TcpListener, sync::watch, time::timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    model::{clock::ticker, lane::LANES, lock::lock},
    sink::amqp::{ConnectionState, ExchangeIssues},
};

/// How often MongoDB is asked whether it answers, and how long that may take: together less than the ten seconds in which a fault is to
/// be told.
const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// Between two upkeeps of the metrics, which bound the memory of what nobody reads.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// How long answers that are under way may take at the end.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";
/// <https://prometheus.io/docs/instrumenting/exposition_formats/>
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

const NOT_FOUND_BODY: &str = "\
toa-outbox
/         pages for operators
/livez    200 unless a loop died, and a restart is needed
/readyz   200 if the broker and MongoDB take what is sent
/metrics  for Prometheus
";

/// What is known of this process. Whoever knows something says it; cheap to clone.
#[derive(Clone)]
pub(crate) struct Health(Arc<HealthState>);

struct HealthState {
    /// How the connection is, and the exchanges; none where no broker is configured.
    broker: Option<(
        watch::Receiver<ConnectionState>,
        watch::Receiver<ExchangeIssues>,
    )>,
    /// Whether MongoDB answers; if not, since when, and why.
    mongodb: Mutex<Result<(), (Instant, String)>>,
    /// What the sidecar says of itself: the lanes that this replica delivers, collections that it cannot follow, and whether it is about to stop.
    checks: Mutex<Vec<Check>>,
    /// The loop that died first.
    dead_task: OnceLock<String>,
}

impl Health {
    /// Alive, and not ready before MongoDB has answered and the broker, if there shall be one, is there.
    pub(crate) fn new(
        broker: Option<(
            watch::Receiver<ConnectionState>,
            watch::Receiver<ExchangeIssues>,
        )>,
    ) -> Self {
        Self(Arc::new(HealthState {
            broker,
            mongodb: Mutex::new(Err((Instant::now(), "not asked yet".into()))),
            checks: Mutex::new(vec![Check::new(Status::Ok, "lanes", "not known yet")]),
            dead_task: OnceLock::new(),
        }))
    }

    /// MongoDB has answered, or why it has not. Silent since the first time in a row that it is said.
    pub(crate) fn set_mongodb(&self, result: Result<(), String>) {
        let mut state = lock(&self.0.mongodb);
        let since = match &*state {
            Err((since, _)) => *since,
            Ok(()) => Instant::now(),
        };
        *state = result.map_err(|reason| (since, reason));
    }

    /// Notes how many lanes are delivered here, or why none is. A replica without a lane is ready: it publishes what it is given.
    pub(crate) fn set_lanes(&self, owned: Result<usize, &str>) {
        let message = match owned {
            Ok(lanes) => format!("{lanes} of {LANES}"),
            Err(reason) => format!("none: {reason}"),
        };
        self.set_check("lanes", Some(Check::new(Status::Ok, "lanes", message)));
    }

    /// How many outbox collections are followed, and why others cannot be. The replica stays ready while any is followed.
    pub(crate) fn set_collections(&self, followed: usize, problems: &[String]) {
        let status = if followed > 0 {
            Status::Warning
        } else {
            Status::Failed
        };
        let check = || Check::new(status, "collections", problems.join("; "));
        self.set_check("collections", (!problems.is_empty()).then(check));
    }

    /// Fails readiness for as long as an error of a relay task is set.
    pub(crate) fn set_relay_error(&self, error: Option<String>) {
        let check = error.map(|error| Check::new(Status::Failed, "relay", error));
        self.set_check("relay", check);
    }

    /// In place of what was said under this name before.
    fn set_check(&self, name: &str, check: Option<Check>) {
        let mut checks = lock(&self.0.checks);
        checks.retain(|check| check.name != name);
        checks.extend(check);
    }

    /// It takes nothing more, and finishes what it has.
    pub(crate) fn set_draining(&self) {
        let check = Check::new(Status::Failed, "draining", "it is about to stop");
        self.set_check("draining", Some(check));
    }

    /// A loop ended that should not have; it is named to whoever asks whether this process is alive.
    pub(crate) fn set_dead_task(&self, name: &str) {
        // The first is the cause, most likely.
        let _ = self.0.dead_task.set(name.to_owned());
    }

    fn liveness(&self) -> Check {
        match self.0.dead_task.get() {
            None => Check::new(Status::Ok, "loops", "all of them run"),
            Some(name) => Check::new(
                Status::Failed,
                "loops",
                format!("{name} died; restart this process"),
            ),
        }
    }

    fn readiness(&self) -> Vec<Check> {
        let mut checks = vec![self.broker_check(), self.mongodb_check()];
        checks.extend(self.exchange_check());
        checks.extend(lock(&self.0.checks).iter().cloned());
        checks
    }

    fn broker_check(&self) -> Check {
        let Some((broker, _)) = &self.0.broker else {
            return Check::new(Status::Ok, "broker", "none is configured");
        };
        let (status, message) = match &*broker.borrow() {
            ConnectionState::Connected { .. } => (Status::Ok, "connected".into()),
            ConnectionState::Blocked { reason } => (Status::Failed, format!("blocked: {reason}")),
            ConnectionState::Disconnected { since, reason } => (
                Status::Failed,
                format!("away {}: {reason}", format_elapsed(*since)),
            ),
        };
        Check::new(status, "broker", message)
    }

    /// Those with which something is wrong. That is mended at the broker, and the others work.
    fn exchange_check(&self) -> Option<Check> {
        let (_, issues) = self.0.broker.as_ref()?;
        let issues = issues.borrow();
        let message = issues.iter().map(|(exchange, issue)| {
            let drops = if issue.retains {
                ""
            } else {
                ", its messages are dropped"
            };
            format!(
                "{exchange} {}: {}{drops}",
                format_elapsed(issue.since),
                issue.reason
            )
        });
        let message: Vec<String> = message.collect();
        (!message.is_empty()).then(|| Check::new(Status::Warning, "exchanges", message.join("; ")))
    }

    fn mongodb_check(&self) -> Check {
        match &*lock(&self.0.mongodb) {
            Ok(()) => Check::new(Status::Ok, "mongodb", "answers"),
            Err((since, reason)) => {
                let message = format!("silent {}: {reason}", format_elapsed(*since));
                Check::new(Status::Failed, "mongodb", message)
            }
        }
    }
}

fn format_elapsed(since: Instant) -> String {
    format!("for {} s", since.elapsed().as_secs())
}

/// The result of one health check.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Status {
    Ok,
    /// Degraded, but other rows are still delivered.
    Warning,
    Failed,
}

impl Status {
    fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Failed => "NOT OK",
        }
    }
}

/// One thing that is looked at, and how it is.
#[derive(Clone)]
struct Check {
    status: Status,
    name: &'static str,
    message: String,
}

impl Check {
    fn new(status: Status, name: &'static str, message: impl Into<String>) -> Self {
        let message = message.into();
        Self {
            status,
            name,
            message,
        }
    }
}

/// Asks MongoDB whether it answers, for as long as it is polled. The primary, since it is the one that rows are read from and marked on.
pub(crate) async fn ping_loop(database: &Database, health: &Health) {
    let mut tick = ticker(PING_INTERVAL);
    loop {
        tick.tick().await;
        let result = timeout(PING_TIMEOUT, database.run_command(doc! { "ping": 1 })).await;
        health.set_mongodb(match result {
            Ok(Ok(_)) => Ok(()),
            // Without what the driver adds, the raw reply above all.
            Ok(Err(error)) => Err(error.kind.to_string()),
            Err(_) => Err(format!("no answer within {} s", PING_TIMEOUT.as_secs())),
        });
    }
}

/// Answers until it is stopped, the `pages` of others too, and keeps the metrics in bounds. `stop` comes last, after the drain.
pub(crate) async fn serve(
    listener: TcpListener,
    health: Health,
    metrics: PrometheusHandle,
    console: Router,
    stop: CancellationToken,
) {
    let router = routes(health, metrics.clone()).merge(console);
    let server =
        axum::serve(listener, router).with_graceful_shutdown(stop.clone().cancelled_owned());
    let deadline = async {
        stop.cancelled().await;
        tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
    };
    tokio::select! {
        // It does not fail: what happens to a connection is that connection's.
        _ = server.into_future() => {}
        () = deadline => {}
        () = upkeep(&metrics) => {}
    }
}

async fn upkeep(metrics: &PrometheusHandle) {
    let mut tick = tokio::time::interval(UPKEEP_INTERVAL);
    loop {
        tick.tick().await;
        metrics.run_upkeep();
    }
}

fn routes(health: Health, metrics: PrometheusHandle) -> Router {
    Router::new()
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route(
            "/metrics",
            get(async move || response(PROMETHEUS_TEXT, metrics.render())),
        )
        .fallback(async || (StatusCode::NOT_FOUND, response(TEXT, NOT_FOUND_BODY)))
        .with_state(health)
}

async fn livez(State(health): State<Health>, headers: HeaderMap) -> Response {
    respond(
        &[health.liveness()],
        &headers,
        StatusCode::INTERNAL_SERVER_ERROR,
    )
}

async fn readyz(State(health): State<Health>, headers: HeaderMap) -> Response {
    respond(
        &health.readiness(),
        &headers,
        StatusCode::SERVICE_UNAVAILABLE,
    )
}

/// A line for each check, or a field for whoever accepts JSON.
fn respond(checks: &[Check], headers: &HeaderMap, failure_status: StatusCode) -> Response {
    let is_healthy = checks.iter().all(|check| check.status != Status::Failed);
    let status = if is_healthy {
        StatusCode::OK
    } else {
        failure_status
    };
    let accepts = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok());
    if accepts.is_some_and(|accept| accept.contains(JSON)) {
        let field = |check: &Check| {
            let value = json!({ "ok": check.status == Status::Ok, "says": check.message });
            (check.name.to_owned(), value)
        };
        let fields: Map<String, Value> = checks.iter().map(field).collect();
        let body = json!({ "ok": is_healthy, "checks": fields });
        return (status, response(JSON, format!("{body}\n"))).into_response();
    }
    let line = |check: &Check| {
        format!(
            "{}: {}: {}\n",
            check.name,
            check.status.as_str(),
            check.message
        )
    };
    let lines: String = checks.iter().map(line).collect();
    (status, response(TEXT, lines)).into_response()
}

/// What is true now is not to be kept.
fn response(content_type: &'static str, body: impl IntoResponse) -> Response {
    let headers = [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "no-store")];
    (headers, body).into_response()
}

#[cfg(test)]
mod tests;

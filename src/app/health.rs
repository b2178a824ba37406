//! The `/livez`, `/readyz` and `/metrics` endpoints.
//!
//! A broker or database outage fails only readiness, because a restart would not fix it. Liveness
//! fails when a background task has died, which only a restart can fix.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, OnceLock},
    time::{Duration, Instant, SystemTime},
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
use metrics_exporter_prometheus::PrometheusHandle;
use serde_json::{Map, Value, json};
use tokio::{net::TcpListener, time::timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    app::privacy::Privacy,
    model::{clock::ticker, lane::LANES, lock::lock, sink::IssueScope},
    relay::worker::Worker,
    store::DatabaseRef,
    telemetry::metrics::process,
};

// The interval plus the timeout must stay below 10 s, the target for detecting an outage.
const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// How often to run Prometheus recorder upkeep, which bounds memory when nothing scrapes.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// How long in-flight requests may delay shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";
/// <https://prometheus.io/docs/instrumenting/exposition_formats/>
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

const NOT_FOUND_BODY: &str = "\
toa-outbox
/         operator console
/livez    200 unless a background task died and a restart is required
/readyz   200 if the relay can deliver: the database and the brokers are up, and the sinks are active
/metrics  Prometheus metrics
";

/// A shared handle to the health state of this process.
#[derive(Clone)]
pub(crate) struct Health(Arc<HealthState>);

struct HealthState {
    sinks: Vec<Arc<Worker>>,
    privacy: Privacy,
    /// The name of the database's check.
    database_kind: &'static str,
    /// The last ping result. An error holds the start of the outage and the latest cause.
    database: Mutex<Result<(), (Instant, String)>>,
    /// Readiness checks that the sidecar reports through the `set_*` methods.
    checks: Mutex<Vec<Check>>,
    dead_task: OnceLock<String>,
}

impl Health {
    /// Starts live, but not ready until the server responds and the sinks are ready and active.
    pub(crate) fn new(
        sinks: Vec<Arc<Worker>>,
        privacy: Privacy,
        database_kind: &'static str,
    ) -> Self {
        Self(Arc::new(HealthState {
            sinks,
            privacy,
            database_kind,
            database: Mutex::new(Err((Instant::now(), "not checked yet".into()))),
            checks: Mutex::new(vec![
                Check::new(Status::Failed, "sinks", "not active yet"),
                Check::new(Status::Ok, "lanes", "not assigned yet"),
            ]),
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
        self.set_check("sinks", None);
    }

    /// Records the number of owned lanes, or why there are none. This never fails readiness, since
    /// an instance without lanes still publishes the rows that are handed to it.
    pub(crate) fn set_lanes(&self, owned: Result<usize, &str>) {
        let message = match owned {
            Ok(lanes) => format!("{lanes} of {LANES}"),
            Err(reason) => format!("none: {reason}"),
        };
        self.set_check("lanes", Some(Check::new(Status::Ok, "lanes", message)));
    }

    /// Records errors from attaching outboxes. They fail readiness only if none is attached.
    pub(crate) fn set_collections(&self, attached: usize, problems: &[String]) {
        let status = if attached > 0 {
            Status::Warning
        } else {
            Status::Failed
        };
        let check = || Check::new(status, "collections", problems.join("; "));
        self.set_check("collections", (!problems.is_empty()).then(check));
    }

    /// Fails readiness while a relay task reports an error.
    pub(crate) fn set_relay_error(&self, error: Option<String>) {
        let error = error.map(|error| self.0.privacy.message(error));
        let check = error.map(|error| Check::new(Status::Failed, "relay", error));
        self.set_check("relay", check);
    }

    /// Replaces the check called `name`, or removes it if `check` is `None`.
    fn set_check(&self, name: &str, check: Option<Check>) {
        let mut checks = lock(&self.0.checks);
        checks.retain(|check| check.name != name);
        checks.extend(check);
    }

    /// Fails readiness for the rest of the shutdown.
    pub(crate) fn set_draining(&self) {
        let check = Check::new(Status::Failed, "draining", "shutting down");
        self.set_check("draining", Some(check));
    }

    /// Fails liveness permanently, naming the task that exited unexpectedly.
    pub(crate) fn set_dead_task(&self, name: &str) {
        // Keep the first failure, which is most likely the root cause.
        let _ = self.0.dead_task.set(name.to_owned());
    }

    fn liveness(&self) -> Check {
        match self.0.dead_task.get() {
            None => Check::new(Status::Ok, "tasks", "running"),
            Some(name) => {
                let message = format!("{name} died; restart this process");
                Check::new(Status::Failed, "tasks", message)
            }
        }
    }

    fn readiness(&self) -> Vec<Check> {
        let sinks = self.0.sinks.iter();
        let mut checks: Vec<Check> = sinks.map(|it| sink_check(it, self.0.privacy)).collect();
        checks.push(self.database_check());
        checks.extend(lock(&self.0.checks).iter().cloned());
        checks
    }

    fn database_check(&self) -> Check {
        match &*lock(&self.0.database) {
            Ok(()) => Check::new(Status::Ok, self.0.database_kind, "reachable"),
            Err((since, reason)) => {
                let message = format!("unreachable for {} s: {reason}", since.elapsed().as_secs());
                Check::new(Status::Failed, self.0.database_kind, message)
            }
        }
    }
}

/// Fails only while the sink has no usable connection. Other issues, such as a failing exchange or
/// webhook, are warnings, because the relay still delivers everything else.
fn sink_check(worker: &Worker, privacy: Privacy) -> Check {
    let describe = |(scope, reason): (IssueScope, Arc<str>)| match scope {
        // Keys are event data, and this endpoint needs no token.
        IssueScope::Key => "keys are blocked, see `toa-outbox status`".to_owned(),
        _ => privacy.apply(reason.to_string()),
    };
    let mut reasons = Vec::from_iter(worker.health_issues().into_iter().map(describe));
    reasons.dedup();
    let (status, message) = match (worker.driver.is_ready(), reasons.join("; ")) {
        (true, reasons) if reasons.is_empty() => (Status::Ok, "ready".into()),
        (true, reasons) => (Status::Warning, reasons),
        (false, reasons) if reasons.is_empty() => (Status::Failed, "not connected".into()),
        (false, reasons) => (Status::Failed, reasons),
    };
    Check::new(status, &format!("sink {}", worker.name), message)
}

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
            Self::Failed => "failed",
        }
    }
}

#[derive(Clone)]
struct Check {
    status: Status,
    name: String,
    message: String,
}

impl Check {
    fn new(status: Status, name: &str, message: impl Into<String>) -> Self {
        let (name, message) = (name.into(), message.into());
        Self {
            status,
            name,
            message,
        }
    }
}

/// Pings the server that the relay reads from and writes to, until dropped.
pub(crate) async fn ping_loop(database: &DatabaseRef, health: &Health) {
    let mut tick = ticker(PING_INTERVAL);
    loop {
        tick.tick().await;
        let result = timeout(PING_TIMEOUT, database.ping()).await;
        health.set_database(match result {
            Ok(result) => result,
            Err(_) => Err(format!("ping timed out after {} s", PING_TIMEOUT.as_secs())),
        });
    }
}

/// Serves the health endpoints and `console` until `stop` is cancelled, which should happen only
/// after the relay has drained.
pub(crate) async fn serve(
    listener: TcpListener,
    health: Health,
    metrics: PrometheusHandle,
    console: Router,
    stop: CancellationToken,
) {
    let router = routes(health, metrics.clone()).merge(console);
    let service = router.into_make_service_with_connect_info::<SocketAddr>();
    let server =
        axum::serve(listener, service).with_graceful_shutdown(stop.clone().cancelled_owned());
    let deadline = async {
        stop.cancelled().await;
        tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
    };
    tokio::select! {
        // `axum::serve` never returns an error; it handles connection errors itself.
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
    let started_at = SystemTime::now();
    let scrape = async move || {
        let text = metrics.render() + process::render(started_at).as_str();
        response(PROMETHEUS_TEXT, text)
    };
    Router::new()
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/metrics", get(scrape))
        .fallback(async || (StatusCode::NOT_FOUND, response(TEXT, NOT_FOUND_BODY)))
        .with_state(health)
}

async fn livez(State(health): State<Health>, headers: HeaderMap) -> Response {
    let checks = [health.liveness()];
    respond(&checks, &headers, StatusCode::INTERNAL_SERVER_ERROR)
}

async fn readyz(State(health): State<Health>, headers: HeaderMap) -> Response {
    let checks = health.readiness();
    respond(&checks, &headers, StatusCode::SERVICE_UNAVAILABLE)
}

/// Responds with one line per check, or with JSON if the client accepts it.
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
            let value = json!({ "ok": check.status == Status::Ok, "message": check.message });
            (check.name.clone(), value)
        };
        let fields: Map<String, Value> = checks.iter().map(field).collect();
        let body = json!({ "ok": is_healthy, "checks": fields });
        return (status, response(JSON, format!("{body}\n"))).into_response();
    }
    let line = |check: &Check| {
        let status = check.status.as_str();
        format!("{}: {status}: {}\n", check.name, check.message)
    };
    let lines: String = checks.iter().map(line).collect();
    (status, response(TEXT, lines)).into_response()
}

fn response(content_type: &'static str, body: impl IntoResponse) -> Response {
    let headers = [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "no-store")];
    (headers, body).into_response()
}

#[cfg(test)]
mod tests;

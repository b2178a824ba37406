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
    model::{clock::every, lane::LANES, lock::locked},
    sink::amqp::{Broker, Troubles},
};

/// How often MongoDB is asked whether it answers, and how long that may take: together less than the ten seconds in which a fault is to
/// be told.
const ASK: Duration = Duration::from_secs(2);
const PATIENCE: Duration = Duration::from_secs(5);

/// Between two upkeeps of the metrics, which bound the memory of what nobody reads.
const UPKEEP: Duration = Duration::from_secs(5);

/// How long answers that are under way may take at the end.
const FAREWELL: Duration = Duration::from_secs(1);

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";
/// <https://prometheus.io/docs/instrumenting/exposition_formats/>
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";

const CONTENTS: &str = "\
toa-outbox
/         pages for operators
/livez    200 unless a loop died, and a restart is needed
/readyz   200 if the broker and MongoDB take what is sent
/metrics  for Prometheus
";

/// What is known of this process. Whoever knows something says it; cheap to clone.
#[derive(Clone)]
pub(crate) struct Health(Arc<Known>);

struct Known {
    /// How the connection is, and the exchanges; none where no broker is configured.
    broker: Option<(watch::Receiver<Broker>, watch::Receiver<Troubles>)>,
    /// Whether MongoDB answers; if not, since when, and why.
    mongodb: Mutex<Result<(), (Instant, String)>>,
    /// What the sidecar says of itself: the lanes that this replica delivers, collections that it cannot follow, and whether it is about to stop.
    said: Mutex<Vec<Check>>,
    /// The loop that died first.
    died: OnceLock<String>,
}

impl Health {
    /// Alive, and not ready before MongoDB has answered and the broker, if there shall be one, is there.
    pub(crate) fn new(
        broker: Option<(watch::Receiver<Broker>, watch::Receiver<Troubles>)>,
    ) -> Self {
        Self(Arc::new(Known {
            broker,
            mongodb: Mutex::new(Err((Instant::now(), "not asked yet".into()))),
            said: Mutex::new(vec![Check::new(Status::Ok, "lanes", "not known yet")]),
            died: OnceLock::new(),
        }))
    }

    /// MongoDB has answered, or why it has not. Silent since the first time in a row that it is said.
    pub(crate) fn mongodb(&self, answer: Result<(), String>) {
        let mut known = locked(&self.0.mongodb);
        let since = match &*known {
            Err((since, _)) => *since,
            Ok(()) => Instant::now(),
        };
        *known = answer.map_err(|reason| (since, reason));
    }

    /// Notes how many lanes are delivered here, or why none is. A replica without a lane is ready: it publishes what it is given.
    pub(crate) fn lanes(&self, owned: Result<usize, &str>) {
        let says = match owned {
            Ok(lanes) => format!("{lanes} of {LANES}"),
            Err(reason) => format!("none: {reason}"),
        };
        self.say("lanes", Some(Check::new(Status::Ok, "lanes", says)));
    }

    /// How many outbox collections are followed, and why others cannot be. The replica stays ready while any is followed.
    pub(crate) fn collections(&self, followed: usize, problems: &[String]) {
        let sign = if followed > 0 {
            Status::Warning
        } else {
            Status::Failed
        };
        let check = || Check::new(sign, "collections", problems.join("; "));
        self.say("collections", (!problems.is_empty()).then(check));
    }

    /// Fails readiness for as long as an error of a relay task is set.
    pub(crate) fn set_relay_error(&self, error: Option<String>) {
        let check = error.map(|error| Check::new(Status::Failed, "relay", error));
        self.say("relay", check);
    }

    /// In place of what was said under this name before.
    fn say(&self, name: &str, check: Option<Check>) {
        let mut said = locked(&self.0.said);
        said.retain(|known| known.name != name);
        said.extend(check);
    }

    /// It takes nothing more, and finishes what it has.
    pub(crate) fn draining(&self) {
        let check = Check::new(Status::Failed, "draining", "it is about to stop");
        self.say("draining", Some(check));
    }

    /// A loop ended that should not have; it is named to whoever asks whether this process is alive.
    pub(crate) fn died(&self, name: &str) {
        // The first is the cause, most likely.
        let _ = self.0.died.set(name.to_owned());
    }

    fn alive(&self) -> Check {
        match self.0.died.get() {
            None => Check::new(Status::Ok, "loops", "all of them run"),
            Some(name) => Check::new(
                Status::Failed,
                "loops",
                format!("{name} died; restart this process"),
            ),
        }
    }

    fn ready(&self) -> Vec<Check> {
        let mut checks = vec![self.broker(), self.database()];
        checks.extend(self.exchanges());
        checks.extend(locked(&self.0.said).iter().cloned());
        checks
    }

    fn broker(&self) -> Check {
        let Some((broker, _)) = &self.0.broker else {
            return Check::new(Status::Ok, "broker", "none is configured");
        };
        let (sign, says) = match &*broker.borrow() {
            Broker::Up { .. } => (Status::Ok, "connected".into()),
            Broker::Blocked { reason } => (Status::Failed, format!("blocked: {reason}")),
            Broker::Away { since, reason } => (
                Status::Failed,
                format!("away {}: {reason}", lasting(*since)),
            ),
        };
        Check::new(sign, "broker", says)
    }

    /// Those with which something is wrong. That is mended at the broker, and the others work.
    fn exchanges(&self) -> Option<Check> {
        let (_, troubles) = self.0.broker.as_ref()?;
        let troubles = troubles.borrow();
        let says = troubles.iter().map(|(exchange, trouble)| {
            let drops = if trouble.keeps {
                ""
            } else {
                ", its messages are dropped"
            };
            format!(
                "{exchange} {}: {}{drops}",
                lasting(trouble.since),
                trouble.reason
            )
        });
        let says: Vec<String> = says.collect();
        (!says.is_empty()).then(|| Check::new(Status::Warning, "exchanges", says.join("; ")))
    }

    fn database(&self) -> Check {
        match &*locked(&self.0.mongodb) {
            Ok(()) => Check::new(Status::Ok, "mongodb", "answers"),
            Err((since, reason)) => {
                let says = format!("silent {}: {reason}", lasting(*since));
                Check::new(Status::Failed, "mongodb", says)
            }
        }
    }
}

fn lasting(since: Instant) -> String {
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
    sign: Status,
    name: &'static str,
    says: String,
}

impl Check {
    fn new(sign: Status, name: &'static str, says: impl Into<String>) -> Self {
        let says = says.into();
        Self { sign, name, says }
    }
}

/// Asks MongoDB whether it answers, for as long as it is polled. The primary, since it is the one that rows are read from and marked on.
pub(crate) async fn pulse(database: &Database, health: &Health) {
    let mut tick = every(ASK);
    loop {
        tick.tick().await;
        let asked = timeout(PATIENCE, database.run_command(doc! { "ping": 1 })).await;
        health.mongodb(match asked {
            Ok(Ok(_)) => Ok(()),
            // Without what the driver adds, the raw reply above all.
            Ok(Err(error)) => Err(error.kind.to_string()),
            Err(_) => Err(format!("no answer within {} s", PATIENCE.as_secs())),
        });
    }
}

/// Answers until it is stopped, the `pages` of others too, and keeps the metrics in bounds. `stop` comes last, after the drain.
pub(crate) async fn serve(
    listener: TcpListener,
    health: Health,
    metrics: PrometheusHandle,
    pages: Router,
    stop: CancellationToken,
) {
    let router = answers(health, metrics.clone()).merge(pages);
    let served =
        axum::serve(listener, router).with_graceful_shutdown(stop.clone().cancelled_owned());
    let late = async {
        stop.cancelled().await;
        tokio::time::sleep(FAREWELL).await;
    };
    tokio::select! {
        // It does not fail: what happens to a connection is that connection's.
        _ = served.into_future() => {}
        () = late => {}
        () = upkeep(&metrics) => {}
    }
}

async fn upkeep(metrics: &PrometheusHandle) {
    let mut tick = tokio::time::interval(UPKEEP);
    loop {
        tick.tick().await;
        metrics.run_upkeep();
    }
}

fn answers(health: Health, metrics: PrometheusHandle) -> Router {
    Router::new()
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route(
            "/metrics",
            get(async move || typed(METRICS, metrics.render())),
        )
        .fallback(async || (StatusCode::NOT_FOUND, typed(TEXT, CONTENTS)))
        .with_state(health)
}

async fn livez(State(health): State<Health>, headers: HeaderMap) -> Response {
    answer(
        &[health.alive()],
        &headers,
        StatusCode::INTERNAL_SERVER_ERROR,
    )
}

async fn readyz(State(health): State<Health>, headers: HeaderMap) -> Response {
    answer(&health.ready(), &headers, StatusCode::SERVICE_UNAVAILABLE)
}

/// A line for each check, or a field for whoever accepts JSON.
fn answer(checks: &[Check], headers: &HeaderMap, otherwise: StatusCode) -> Response {
    let are_good = checks.iter().all(|check| check.sign != Status::Failed);
    let status = if are_good { StatusCode::OK } else { otherwise };
    let accepts = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok());
    if accepts.is_some_and(|accept| accept.contains(JSON)) {
        let field = |check: &Check| {
            let value = json!({ "ok": check.sign == Status::Ok, "says": check.says });
            (check.name.to_owned(), value)
        };
        let fields: Map<String, Value> = checks.iter().map(field).collect();
        let whole = json!({ "ok": are_good, "checks": fields });
        return (status, typed(JSON, format!("{whole}\n"))).into_response();
    }
    let line = |check: &Check| format!("{}: {}: {}\n", check.name, check.sign.as_str(), check.says);
    let lines: String = checks.iter().map(line).collect();
    (status, typed(TEXT, lines)).into_response()
}

/// What is true now is not to be kept.
fn typed(content_type: &'static str, body: impl IntoResponse) -> Response {
    let headers = [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "no-store")];
    (headers, body).into_response()
}

#[cfg(test)]
mod tests;

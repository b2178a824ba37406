use toa_outbox::{BatchError, Error, Message, Outcome, Settings, Sink, SinkOptions};
use toa_outbox_core::model::sink::HealthIssue;
use toa_outbox_relay::pipeline::worker::Workers;
use tokio::sync::watch;

use super::*;
use crate::app::telemetry::prometheus::recorder;

/// A sink whose readiness and health issue the test sets.
#[derive(Clone, Default)]
struct FakeBroker {
    is_ready: watch::Sender<bool>,
    issue: watch::Sender<Option<&'static str>>,
}

impl FakeBroker {
    fn connect(&self, issue: Option<&'static str>) {
        self.is_ready.send_replace(true);
        self.issue.send_replace(issue);
    }

    fn block(&self, issue: &'static str) {
        self.is_ready.send_replace(false);
        self.issue.send_replace(Some(issue));
    }
}

impl Sink for FakeBroker {
    async fn send(&self, _: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        unreachable!("no outbox is attached")
    }

    fn readiness(&self) -> Option<watch::Receiver<bool>> {
        Some(self.is_ready.subscribe())
    }

    fn health(&self) -> Vec<HealthIssue> {
        Vec::from_iter(self.issue.borrow().map(HealthIssue::new))
    }
}

struct TestServer {
    address: SocketAddr,
    health: Health,
    brokers: [FakeBroker; 2],
    stop: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

impl TestServer {
    async fn start() -> Self {
        let brokers = <[FakeBroker; 2]>::default();
        let mut workers = Workers::default();
        for (name, broker) in ["amqp", "second"].into_iter().zip(brokers.clone()) {
            workers.add(
                name,
                Arc::new(broker),
                SinkOptions::new(),
                &Settings::default(),
            );
        }
        let health = Health::new(workers.workers, "mongodb");

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();

        let recorder = recorder().unwrap();
        metrics::with_local_recorder(&recorder, || {
            toa_outbox_core::telemetry::metrics::set_members("amqp", 3)
        });

        let stop = CancellationToken::new();
        let task = serve(
            listener,
            health.clone(),
            recorder.handle(),
            async { Ok(Router::new()) },
            stop.clone(),
        );

        Self {
            address,
            health,
            brokers,
            stop,
            task: tokio::spawn(task),
        }
    }

    async fn healthy() -> Self {
        let server = Self::start().await;
        server
            .brokers
            .iter()
            .for_each(|broker| broker.connect(None));
        server.health.set_database(Ok(()));
        server.health.set_active();
        server.health.set_lanes(Some(128), LeaseState::Held);
        server
    }

    async fn get(&self, path: &str) -> (u16, String) {
        self.request(&format!("GET {path} HTTP/1.1\r\n")).await
    }

    /// Returns the status code and the raw response.
    async fn request(&self, head: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        let request = format!("{head}Host: here\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();

        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        let status = response.split(' ').nth(1).unwrap().parse().unwrap();
        (status, response)
    }
}

#[tokio::test]
async fn live_but_not_ready_at_startup() {
    let started = std::time::Instant::now();
    let server = TestServer::start().await;
    assert_eq!(server.get("/livez").await.0, 200);

    let (status, response) = server.get("/readyz").await;
    assert_eq!(status, 503);
    assert!(
        response.contains("sink amqp: failed: not connected\n"),
        "{response}"
    );

    let has_age = |seconds: u64| {
        let line = format!("mongodb: failed: unreachable for {seconds}s: not checked yet\n");
        response.contains(&line)
    };
    assert!((0..=started.elapsed().as_secs()).any(has_age), "{response}");
}

#[tokio::test]
async fn not_ready_until_sinks_are_active_and_leased() {
    let server = TestServer::start().await;
    server
        .brokers
        .iter()
        .for_each(|broker| broker.connect(None));
    server.health.set_database(Ok(()));

    let (status, response) = server.get("/readyz").await;
    assert_eq!(status, 503);
    assert!(response.contains("sinks: failed: "), "{response}");

    server.health.set_active();
    server.health.set_lanes(Some(0), LeaseState::Missing);
    let (status, response) = server.get("/readyz").await;
    assert!(
        status == 503 && response.contains("lanes: failed: "),
        "{response}"
    );

    server.health.set_lanes(Some(128), LeaseState::Held);
    assert_eq!(server.get("/readyz").await.0, 200);
}

#[tokio::test]
async fn ready_without_owning_lanes() {
    let server = TestServer::healthy().await;
    server.health.set_lanes(Some(0), LeaseState::Held);

    let (status, response) = server.get("/readyz").await;
    assert_eq!(status, 200);
    assert!(
        response.contains("sink second: ok: ready\nmongodb: ok: reachable\n"),
        "{response}"
    );
    assert!(response.ends_with("lanes: ok: 0 of 128\n"), "{response}");
    assert!(
        response.contains("no-store") && response.contains("text/plain"),
        "{response}"
    );
}

#[tokio::test]
async fn not_ready_during_outage_or_drain() {
    let server = TestServer::healthy().await;

    for (broker, name) in server.brokers.iter().zip(["amqp", "second"]) {
        broker.block("low on memory");
        let (status, response) = server.get("/readyz").await;
        let expected = format!("sink {name}: failed: not connected or not writable: see the log");
        assert!(!response.contains("low on memory"), "{response}");
        assert!(status == 503 && response.contains(&expected), "{response}");
        broker.connect(None);
    }

    server.health.set_database(Err("no primary".into()));
    let (status, response) = server.get("/readyz").await;
    assert!(
        status == 503 && response.contains("no primary"),
        "{response}"
    );

    server.health.set_database(Ok(()));
    assert_eq!(server.get("/readyz").await.0, 200);

    server.health.set_draining();
    let (status, response) = server.get("/readyz").await;
    assert!(status == 503 && response.contains("draining"), "{response}");
    assert_eq!(server.get("/livez").await.0, 200);
}

#[tokio::test]
async fn sink_issue_warns_but_stays_ready() {
    let server = TestServer::healthy().await;
    assert!(!server.get("/readyz").await.1.contains("warning"));

    server.brokers[1].connect(Some("tea.pots: rejected by a queue"));
    let (status, response) = server.get("/readyz").await;
    let expected =
        "sink second: warning: deliveries fail: see the log, or run `toa-outbox status`\n";
    assert!(status == 200 && response.contains(expected), "{response}");
}

#[tokio::test]
async fn ready_while_any_outbox_is_attached() {
    let server = TestServer::healthy().await;
    let problems = ["tea_cups_outbox: permission denied".to_owned()];

    for (attached, status, expected) in [
        (0, 503, "outboxes: failed: tea_cups_outbox"),
        (1, 200, "outboxes: warning: tea_cups_outbox"),
    ] {
        server.health.set_outboxes(attached, &problems);
        let (actual, response) = server.get("/readyz").await;
        assert!(
            actual == status && response.contains(expected),
            "{response}"
        );
    }

    server.health.set_outboxes(2, &[]);
    assert!(!server.get("/readyz").await.1.contains("outboxes"));
}

#[tokio::test]
async fn readiness_names_what_fails_but_quotes_no_error() {
    let server = TestServer::healthy().await;
    let operations = Operations::default();
    server.health.set_operations(operations.clone());

    let recording = operations.add("recording results".into());
    recording.fail(&Error::store("updating", "shop.outbox", "anna"), "; anna");
    let cleaning = operations.add_for_all("cleaning up".into(), IssueScope::Maintenance(None));
    cleaning.fail(&Error::unsupported("shop", "anna"), "");
    let unattached = "cannot attach shop.cups: duplicate key anna".to_owned();
    server.health.set_outboxes(1, &[unattached]);
    server.brokers[0].connect(Some("anna"));

    for accept in [TEXT, JSON] {
        let request = format!("GET /readyz HTTP/1.1\r\nAccept: {accept}\r\n");
        let (_, response) = server.request(&request).await;
        assert!(!response.contains("anna"), "{response}");
        for subject in [
            "updating on shop.outbox",
            "cleaning up",
            "cannot attach shop.cups",
            "deliveries fail",
        ] {
            let expected = format!("{subject}: see the log");
            assert!(response.contains(&expected), "{response}");
        }
    }
}

#[tokio::test]
async fn liveness_fails_and_names_dead_task() {
    let server = TestServer::healthy().await;
    server.health.set_dead_task("pump");
    server.health.set_dead_task("completer");

    let (status, response) = server.get("/livez").await;
    assert!(
        status == 500 && response.contains("pump died"),
        "{response}"
    );
}

#[tokio::test]
async fn checks_are_json_when_accepted() {
    let server = TestServer::healthy().await;
    server.health.set_lanes(Some(64), LeaseState::Held);

    let (_, response) = server
        .request("GET /readyz HTTP/1.1\r\nAccept: application/json\r\n")
        .await;

    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.contains("content-type: application/json"), "{head}");

    let body: serde_json::Value = serde_json::from_str(body).unwrap();
    assert_eq!(body["ok"], true);
    assert_eq!(body["checks"]["lanes"]["message"], "64 of 128");
    assert_eq!(body["checks"]["mongodb"]["ok"], true);
}

#[tokio::test]
async fn serves_metrics_and_rejects_unknown_routes() {
    let server = TestServer::healthy().await;

    let (status, response) = server.get("/metrics").await;
    assert!(
        status == 200 && response.contains("version=0.0.4"),
        "{response}"
    );
    assert!(
        response.contains("toa_outbox_members{sink=\"amqp\"} 3\n"),
        "{response}"
    );

    let (status, response) = server.get("/metrics/more").await;
    assert!(status == 404 && response.contains("/readyz"), "{response}");
    assert_eq!(server.request("POST /livez HTTP/1.1\r\n").await.0, 405);
}

#[tokio::test(start_paused = true)]
async fn request_waits_for_a_console_that_is_about_to_open() {
    let (opened, pages) = watch::channel(None);
    let status = async || {
        let response = serve_console(pages.clone(), Request::default()).await;
        response.status()
    };
    assert_eq!(status().await, StatusCode::SERVICE_UNAVAILABLE);

    let open = async {
        tokio::time::sleep(CONSOLE_WAIT / 2).await;
        opened.send_replace(Some(Router::new().route("/", get(async || "overview"))));
    };
    assert_eq!(join(status(), open).await.0, StatusCode::OK);
}

#[tokio::test]
async fn shutdown_is_not_blocked_by_open_connections() {
    let server = TestServer::healthy().await;
    let mut partial = TcpStream::connect(server.address).await.unwrap();
    partial.write_all(b"GET /livez HTT").await.unwrap();

    assert_eq!(server.get("/livez").await.0, 200);

    server.stop.cancel();
    let result = tokio::time::timeout(Duration::from_secs(10), server.task).await;
    result.unwrap().unwrap();
}

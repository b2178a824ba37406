//! The sidecar exports delivery spans to a real collector.

use bson::{Document, doc};
use serde_json::json;
use test_support::{
    CertAuthority, CollectedSpan, Fixture, OtelCollector, Reply, Request, Sidecar, TIMEOUT, event,
    eventually, features::seeded::keyed, store_test, with,
};

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const WRITER: &str = "b7ad6b7169203331";
const SECRET: &str = "hunter2";

const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
const PROTOCOL: &str = "OTEL_EXPORTER_OTLP_PROTOCOL";
const PROTOCOLS: [&str; 2] = ["http/protobuf", "grpc"];

fn traceparent(flags: &str) -> String {
    format!("00-{TRACE}-{WRITER}-{flags}")
}

fn traced(traceparent: &str) -> Document {
    let row = keyed(event("placed", SECRET), SECRET);
    let headers = doc! { "traceparent": traceparent, "tracestate": "a=b", "x-token": SECRET };
    with(row, doc! { "headers": headers })
}

/// Returns a fixture that exports to `collector` without delay.
async fn exporting(collector: &OtelCollector, sinks: &[(&str, &str)]) -> Fixture {
    let mut fixture = Fixture::empty().await;
    fixture.declare("");
    for (name, options) in sinks {
        fixture.add_sink(name, options);
    }
    fixture.run("init").await;
    let fixture = fixture.with("OTEL_BSP_SCHEDULE_DELAY", 50);
    fixture.with(ENDPOINT, collector.url("http/protobuf"))
}

fn over(fixture: Fixture, collector: &OtelCollector, protocol: &str) -> Fixture {
    let fixture = fixture.with(PROTOCOL, protocol);
    fixture.with(ENDPOINT, collector.url(protocol))
}

fn is_of(span: &CollectedSpan, id: &str) -> bool {
    span.attributes["messaging.message.id"] == id
}

/// Inserts a sampled event, and waits until the sink `hook` has it.
async fn deliver(fixture: &Fixture) -> String {
    let id = fixture.insert(traced(&traceparent("01"))).await;
    fixture.wait_received("hook", &[&id]).await;
    fixture.wait_published().await;
    id
}

#[store_test(mongodb, sqlite, postgres, nightly)]
async fn each_delivery_is_a_span_in_the_writers_trace() {
    let collector = OtelCollector::start(None).await;
    let sinks = [
        ("hook", ""),
        ("batched", "batch_size = 10"),
        ("commit", "order = 'commit'"),
        ("audit", "order = 'audit'"),
    ];
    let fixture = exporting(&collector, &sinks).await;
    // Only the flush at shutdown can export the spans.
    let fixture = fixture.with("OTEL_BSP_SCHEDULE_DELAY", 3_600_000);
    let fixture = fixture.with("LOG_LEVEL", "off");
    let sidecar = fixture.start();
    let parents = [traceparent("01"), traceparent("00"), "00-junk".into()];
    let mut rows = Vec::from(parents.each_ref().map(|it| traced(it)));
    rows.push(event("placed", 1));
    let ids = fixture.insert_all(rows).await;
    for (sink, _) in sinks {
        fixture.wait_distinct(sink, ids.len()).await;
    }
    assert!(sidecar.stop().await.success());

    let spans = collector.wait_for(3 * sinks.len(), |_| true).await;
    assert_eq!(spans.len(), 3 * sinks.len(), "{spans:#?}");
    assert!(!format!("{spans:?}").contains(SECRET), "{spans:#?}");
    for (sink, _) in sinks {
        let find = |id: &str| {
            let mut spans = spans.iter().filter(|it| it.attributes["toa.sink"] == sink);
            spans.find(|span| is_of(span, id))
        };
        let span = find(&ids[0]).expect(sink);
        assert_eq!(span.json["name"], format!("send {sink}"));
        assert_eq!(span.json["traceId"], TRACE);
        assert_eq!(span.json["traceState"], "a=b");
        assert_eq!(span.json["parentSpanId"], WRITER);
        assert_eq!(span.json["links"][0]["spanId"], WRITER);
        assert_eq!(span.json["status"], json!({}));
        assert_eq!(span.attributes["messaging.system"], "http");
        assert_eq!(span.attributes["toa.label"], "placed");
        assert_eq!(span.attributes["toa.outcome"], "delivered");
        assert_eq!(span.resource["service.name"], "toa-outbox");
        assert!(find(&ids[1]).is_none(), "the writer was not sampled");
        for root in ids[2..].iter().map(|id| find(id).expect(sink)) {
            assert!(root.json["traceId"] != TRACE && root.json["links"].is_null());
        }
    }
    let requests = fixture.requests("hook");
    let has_parent = |it: &Request| it.header("traceparent") == parents[0];
    assert!(requests.iter().any(has_parent));
}

#[store_test(mongodb, nightly)]
async fn span_of_a_broker_with_key_order_names_the_destination() {
    let collector = OtelCollector::start(None).await;
    let mut fixture = Fixture::empty().await.with_broker().await;
    fixture.declare("");
    fixture.add_sink("hook", "order = 'key'");
    let fixture = over(fixture, &collector, "grpc");
    fixture.run("init").await;
    let consumer = fixture.consumer("placed").await;
    let _sidecar = fixture.start().ready().await;
    let row = with(
        traced(&traceparent("01")),
        doc! { "key": "k", "seq": 1_i64 },
    );
    fixture.insert(row).await;
    consumer.wait_for(1, TIMEOUT).await;
    let spans = collector
        .wait_for(2, |it| it.json["traceId"] == TRACE)
        .await;
    let find = |sink| spans.iter().find(|it| it.attributes["toa.sink"] == sink);
    let (amqp, hook) = (&find("amqp").unwrap().attributes, find("hook").unwrap());
    assert_eq!(amqp["messaging.system"], "rabbitmq");
    assert_eq!(
        amqp["messaging.destination.name"],
        fixture.exchange("placed")
    );
    assert_eq!(hook.attributes["toa.outcome"], "delivered");
}

#[store_test(sqlite, nightly)]
async fn failed_attempt_has_the_reason_without_the_response() {
    let collector = OtelCollector::start(None).await;
    let fixture = exporting(&collector, &[("hook", "")]).await;
    fixture.hook.respond_with(|it| Reply::body(500, it.text()));
    let _sidecar = fixture.start();
    let id = fixture.insert(traced(&traceparent("01"))).await;
    let failed = collector
        .wait_for(1, |span| is_of(span, &id))
        .await
        .remove(0);
    assert_eq!(failed.json["status"]["code"], 2, "{failed:#?}");
    assert!(failed.json["status"].to_string().contains("HTTP 500"));
    assert_eq!(failed.attributes["toa.attempt"], "1");
    assert_eq!(
        failed.attributes["error.type"],
        failed.attributes["toa.outcome"]
    );
    assert!(!format!("{failed:?}").contains(SECRET), "{failed:#?}");

    fixture.hook.respond_with(|_| Reply::status(204));
    let is_delivered = |it: &CollectedSpan| it.attributes["toa.outcome"] == "delivered";
    collector.wait_for(1, is_delivered).await;
    assert_eq!(collector.spans().len(), fixture.hook.requests().len());
}

#[store_test(sqlite, nightly)]
async fn both_protocols_support_tls_headers_and_compression() {
    let authority = CertAuthority::new();
    let collector = OtelCollector::start(Some(&authority)).await;
    let identity = authority.issue("relay", &[]);
    let mut fixture = exporting(&collector, &[("hook", "")])
        .await
        .with("LOG_LEVEL", "trace,sqlx=info")
        .with("OTEL_SERVICE_NAME", "relay")
        .with("OTEL_RESOURCE_ATTRIBUTES", "service.name=no,team=a%2Cb")
        .with("OTEL_EXPORTER_OTLP_HEADERS", "x-api-key=other")
        .with(
            "OTEL_EXPORTER_OTLP_TRACES_HEADERS",
            "x-api-key=open%20sesame",
        )
        .with("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip")
        .with(
            "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE",
            identity.cert.display(),
        )
        .with("OTEL_EXPORTER_OTLP_CLIENT_KEY", identity.key.display());
    for protocol in PROTOCOLS {
        fixture = over(fixture, &collector, protocol).with("OTEL_EXPORTER_OTLP_CERTIFICATE", "");
        let sidecar = fixture.start();
        deliver(&fixture).await;
        let warning = sidecar.wait_for_log("trace export failed").await;
        assert!(warning.contains("UnknownIssuer"), "{warning}");
        assert!(sidecar.stop().await.success());

        fixture = fixture.with(
            "OTEL_EXPORTER_OTLP_CERTIFICATE",
            authority.ca_path().display(),
        );
        let sidecar = fixture.start();
        let id = deliver(&fixture).await;
        let span = collector.wait_for(1, |it| is_of(it, &id)).await.remove(0);
        assert_eq!(span.resource["service.name"], "relay");
        assert_eq!(span.resource["team"], "a,b");
        assert_eq!(span.resource["api_key"], "open sesame");
        assert_eq!(sidecar.logs("sesame"), [""; 0]);
        assert!(sidecar.stop().await.success());
    }
}

#[store_test(sqlite, nightly)]
async fn collector_outage_affects_neither_delivery_nor_shutdown() {
    let collector = OtelCollector::start(None).await;
    let mut fixture = exporting(&collector, &[("hook", "")]).await;
    for protocol in PROTOCOLS {
        fixture = over(fixture, &collector, protocol)
            .with("OTEL_EXPORTER_OTLP_TIMEOUT", 3_600_000)
            .with("OTEL_BSP_EXPORT_TIMEOUT", 3_600_000)
            .with("OTEL_BSP_MAX_QUEUE_SIZE", 1);
        collector.node().kill().await;
        let sidecar = fixture.start();
        for _ in 0..5 {
            deliver(&fixture).await;
        }
        let warning = sidecar.wait_for_log("trace export failed").await;
        assert!(warning.contains("refused"), "{warning}");

        collector.node().restart().await;
        eventually(TIMEOUT, "the export resumes", async || {
            deliver(&fixture).await;
            !collector.spans().is_empty()
        })
        .await;
        let warnings = sidecar.logs("trace export failed");
        assert_eq!(
            warnings.iter().filter(|it| it.contains("count=2")).count(),
            0
        );

        collector.node().pause();
        for _ in 0..5 {
            deliver(&fixture).await;
        }
        assert!(sidecar.stop().await.success());
    }
}

#[store_test(sqlite, nightly)]
async fn variables_turn_the_export_off_or_are_reported() {
    let collector = OtelCollector::start(None).await;
    let mut fixture = exporting(&collector, &[("hook", "")]).await;
    let traces_url = collector.url("http/protobuf") + "/v1/traces";
    let (mut exported, mut silent) = (Vec::new(), Vec::new());
    // The value, whether the log names the variable, and whether spans are exported.
    for (name, value, is_named, exports) in [
        ("OTEL_SDK_DISABLED", "TRUE", false, false),
        ("OTEL_TRACES_EXPORTER", "none", false, false),
        ("OTEL_TRACES_EXPORTER", "zipkin", true, false),
        ("OTEL_TRACES_SAMPLER", "traceidratio", true, true),
        ("OTEL_TRACES_SAMPLER", "always_off", false, false),
        (
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
            "http://a b/?token=hunter2",
            true,
            false,
        ),
        (
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
            "http://a:hunter2@b",
            true,
            false,
        ),
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", "/missing", true, false),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json", true, true),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "snappy", false, true),
        ("OTEL_EXPORTER_OTLP_HEADERS", "token: hunter2", false, true),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "10s", false, true),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "0", false, true),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "99999999999999", false, true),
        ("OTEL_TRACES_EXPORTER", "console, otlp", true, true),
        (
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
            &traces_url,
            false,
            true,
        ),
    ] {
        let mut settings = fixture.all_settings();
        settings.push((name, value.into()));
        let sidecar = Sidecar::start_with_config(settings, &fixture.config);
        let id = deliver(&fixture).await;
        sidecar.wait_for_log("starting toa-outbox").await;
        assert_eq!(!sidecar.logs(name).is_empty(), is_named, "{name}={value}");
        assert_eq!(sidecar.logs(SECRET), [""; 0]);
        assert!(sidecar.stop().await.success());
        if exports { &mut exported } else { &mut silent }.push(id);
    }
    fixture = fixture.with(ENDPOINT, "");
    let sidecar = fixture.start();
    silent.push(deliver(&fixture).await);
    assert_eq!(sidecar.logs("traces"), [""; 0]);
    let is_expected = |span: &CollectedSpan| exported.iter().any(|id| is_of(span, id));
    collector.wait_for(exported.len(), is_expected).await;
    for span in collector.spans() {
        assert!(!silent.iter().any(|id| is_of(&span, id)), "{span:#?}");
    }
}

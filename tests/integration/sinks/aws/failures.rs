//! Failures that no message causes.

use std::{
    collections::HashSet,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use bson::doc;
use test_support::{
    Reply, TIMEOUT, WebhookServer,
    aws::Emulator,
    eventually,
    features::sinks::{wait_output, wait_status},
    store_test,
};

use super::{
    receive, row,
    scripted::{Call, Verdict, addresses},
    table, with_sinks,
};

/// Any counted attempt makes a dead letter.
const STRICT: &str = "retry = 'backoff'\nmax_attempts = 1";

/// As long as AWS's own text.
const DENIAL: &str = "User: arn:aws:sts::123456789012:assumed-role/orders-task-role/0f3c9a7e41d24b6c \
    is not authorized to perform: sqs:sendmessage on resource: arn:aws:sqs:eu-west-1:123456789012:\
    orders because no identity-based policy allows the sqs:sendmessage action";

/// The status, code and text of an error, and a part of its remedy.
const ERRORS: [(u16, &str, &str, &str); 13] = [
    (400, "RequestThrottled", "", "raise the quota"),
    (429, "Throttled", "", "raise the quota"),
    (403, "AccessDenied", DENIAL, "in the IAM policy"),
    (403, "AuthorizationError", DENIAL, "in the IAM policy"),
    (403, "ExpiredToken", "", "valid credentials"),
    (403, "InvalidClientTokenId", "", "valid credentials"),
    (
        403,
        "SignatureDoesNotMatch",
        "x-amz-security-token:hunter2",
        "the clock",
    ),
    (400, "KMSAccessDenied", "", "kms:GenerateDataKey"),
    (400, "QueueDoesNotExist", "", "create the"),
    (404, "NotFound", "", "create the"),
    (
        400,
        "InvalidParameter",
        "Invalid parameter: TopicArn",
        "create the",
    ),
    (
        400,
        "InvalidParameterValue",
        "Invalid parameter: AccountId",
        "create the",
    ),
    (500, "InternalError", "", "status"),
];

#[store_test(mongodb, sql, nightly)]
async fn errors_name_their_fix_and_cost_no_attempt() {
    for service in 0..2 {
        let server = WebhookServer::start().await;
        server.respond_with(|request| {
            let call = Call::parse(request);
            let (status, code, text, _) = ERRORS[call.name.parse::<usize>().unwrap()];
            call.error(status, code, text)
        });
        let sinks: String = (0..ERRORS.len())
            .map(|n| {
                table(
                    &format!("sink-{n}"),
                    &addresses(&n.to_string())[service],
                    STRICT,
                )
            })
            .collect();
        let fixture = with_sinks(&server.url(""), &sinks).await;
        let fixture = fixture
            .with("AWS_SESSION_TOKEN", "hunter2")
            .with("LOG_LEVEL", "trace");
        let sidecar = fixture.start();
        fixture.insert(row("k", doc! { "n": 0 }, doc! {})).await;

        let lines = ERRORS.map(|(_, code, _, remedy)| [code, remedy]);
        let status = wait_output(&fixture, "status", &lines.each_ref().map(|line| &line[..])).await;
        assert!(!status.contains("hunter2"), "{status}");

        server.respond_with(|request| Call::parse(request).reply(|_| Verdict::Successful));
        fixture.wait_listed("--state delivered", 1).await;
        assert!(fixture.dead().await.is_empty());
        assert_eq!(sidecar.logs("hunter2"), [""; 0]);

        // The SDK numbers its attempts, and signs for the region in the address.
        for request in server.requests() {
            assert!(request.header("amz-sdk-request").contains("max=1"));
            assert!(request.header("authorization").contains("/eu-west-1/"));
        }
    }
}

#[store_test(mongodb, sqlite, nightly)]
async fn one_transient_failure_is_not_an_outage() {
    for address in addresses("orders") {
        let server = WebhookServer::start().await;
        let requests = AtomicUsize::new(0);
        server.respond_with(move |request| {
            let call = Call::parse(request);
            match requests.fetch_add(1, Relaxed) {
                0 => call.error(500, "InternalError", ""),
                2 => Reply::Close,
                4 => call.reply(|_| Verdict::Failed("InternalError")),
                _ => call.reply(|_| Verdict::Successful),
            }
        });
        let sink = table("bus", &address, &format!("{STRICT}\nafter_outage = 'hold'"));
        let fixture = with_sinks(&server.url(""), &sink).await;
        let _sidecar = fixture.start();

        for n in 0..3 {
            fixture.insert(row("k", doc! { "n": n }, doc! {})).await;
            fixture.wait_published().await;
        }
        assert!(fixture.dead().await.is_empty());
        assert!(fixture.pause_state("bus").await.is_none());
    }
}

#[store_test(mongodb, sql, nightly)]
async fn outage_leaves_the_backlog_unchanged() {
    let server = WebhookServer::start().await;
    server.respond_with(|_| Reply::body(503, "<html>Unavailable</html>"));
    let sink = table("bus", &addresses("orders")[0], STRICT);
    let fixture = with_sinks(&server.url(""), &sink).await;
    let rows = (0..100).map(|n| row("k", doc! { "n": n }, doc! {}));
    fixture.insert_all(rows.collect()).await;
    let due_times = async || {
        let rows = fixture.rows().await.into_iter();
        rows.map(|row| row.get("pending").unwrap().to_string())
            .collect::<HashSet<_>>()
    };
    let before = due_times().await;
    let _sidecar = fixture.start();

    wait_status(&fixture, &["status 503"]).await;
    let requests = server.requests().len();
    let has_probed = async || server.requests().len() >= requests + 2;
    eventually(TIMEOUT, "the relay probes the queue", has_probed).await;
    assert_eq!(due_times().await, before);
}

#[store_test(mongodb, sql, nightly)]
async fn missing_queue_delays_only_its_own_messages() {
    let emulator = Emulator::elasticmq().await;
    let german = emulator.create_queue("orders-de").await;
    let sink = table("bus", &german.replace("-de", "-{payload}"), STRICT);
    let fixture = with_sinks(&emulator.endpoint(), &sink).await;
    let _sidecar = fixture.start();

    let rows = ["fr", "de"].repeat(20).into_iter();
    fixture
        .insert_all(rows.map(|country| row("k", country, doc! {})).collect())
        .await;
    receive(&emulator, &german, 20).await;
    wait_status(&fixture, &["orders-fr", "create the queue"]).await;

    let french = emulator.create_queue("orders-fr").await;
    receive(&emulator, &french, 20).await;
}

#[store_test(mongodb, sql, nightly)]
async fn each_message_goes_to_the_region_of_its_address() {
    let server = WebhookServer::start().await;
    server.respond_with(|request| Call::parse(request).reply(|_| Verdict::Successful));
    let address = addresses("orders")[0].replace("eu-west-1", "{key}");
    let fixture = with_sinks(&server.url(""), &table("bus", &address, "")).await;
    let regions = ["eu-west-1", "ap-south-1"];
    let rows = regions
        .iter()
        .zip(0..)
        .map(|(region, n)| row(region, doc! { "n": n }, doc! {}));
    fixture.insert_all(rows.collect()).await;
    let _sidecar = fixture.start();

    fixture.wait_published().await;
    for request in server.requests() {
        let region = regions[Call::parse(&request).entries[0].n];
        assert!(request.header("authorization").contains(region));
    }
}

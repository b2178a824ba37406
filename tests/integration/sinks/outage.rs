//! Poison messages versus outages, and recovery after an outage.

use std::time::Duration;

use test_support::{Reply, eventually};
use toa_outbox::{AfterOutage, RateLimit, RetryPolicy, SinkOptions};

use crate::sinks::{TIMEOUT, fixture::Fixture, harness::DeadLetter, retry_forever};

/// The id of the entity that the destination refuses.
const POISON: usize = 37;

fn refuse_poison(fixture: &Fixture, status: u16) {
    fixture.hook.respond_with(move |request| {
        let is_poisoned = request.entities().contains(&POISON);
        Reply::status(if is_poisoned { status } else { 204 })
    });
}

fn healthy_ids() -> Vec<usize> {
    (0..100).filter(|&id| id != POISON).collect()
}

/// Dead-letters a message as soon as it uses an attempt.
fn one_attempt() -> SinkOptions {
    SinkOptions::new().retry(RetryPolicy::backoff().max_attempts(1))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_rejected_message_is_dead_lettered() {
    for batch_size in [1, 100] {
        let fixture = Fixture::new().await;
        refuse_poison(&fixture, 400);
        fixture.base.seed([0; 100]).await;
        let sink = fixture.sink().batch_size(batch_size);
        let outbox = fixture.open(sink, SinkOptions::new()).await;
        fixture.wait_backlog(0).await;
        assert_eq!(fixture.delivered(), healthy_ids());
        let expected = DeadLetter::new(&fixture.name, POISON, 1);
        assert_eq!(fixture.base.dead_letters().await, [expected]);
        outbox.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn poison_exhausts_attempts_but_outage_does_not() {
    let fixture = Fixture::new().await;
    refuse_poison(&fixture, 500);
    let policy = RetryPolicy::schedule([Duration::from_millis(500); 3]);
    let options = SinkOptions::new().retry(policy);
    let outbox = fixture.open(fixture.sink(), options).await;
    fixture.base.create_entities(&outbox, 0..=POISON).await;
    fixture.wait_log("HTTP 500").await;
    // Stopping the server earlier could cut off a response and cause a duplicate.
    let is_settled = |backlog| backlog <= 1;
    fixture
        .base
        .wait_outstanding("the others are delivered", is_settled)
        .await;
    fixture.hook.stop().await;
    fixture.base.create_entities(&outbox, POISON + 1..100).await;
    fixture.wait_log("cannot connect to").await;
    fixture.hook.restart().await;
    fixture.wait_backlog(0).await;
    let expected = DeadLetter::new(&fixture.name, POISON, 4);
    assert_eq!(fixture.base.dead_letters().await, [expected]);
    assert_eq!(fixture.delivered(), healthy_ids());
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_messages_do_not_block_a_backlog() {
    let fixture = Fixture::new().await;
    let is_poison = |id: usize| id % 100 == POISON;
    fixture.hook.respond_with(move |request| {
        Reply::status(if is_poison(request.entities()[0]) {
            500
        } else {
            204
        })
    });
    fixture.base.seed([0; 2000]).await;
    let outbox = fixture.open(fixture.sink(), SinkOptions::new()).await;
    fixture.wait_backlog(20).await;
    let healthy = (0..2000).filter(|&id| !is_poison(id));
    assert_eq!(fixture.delivered(), Vec::from_iter(healthy));
    let lines = fixture.log.crate_lines(&fixture.name);
    assert!(
        !lines.iter().any(|line| line.contains("backing off")),
        "{lines:?}"
    );
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deploy_statuses_cost_no_attempts() {
    let fixture = Fixture::new().await;
    let outbox = fixture.open(fixture.sink(), one_attempt()).await;
    for (round, status) in [401, 307, 405, 421, 429, 503].into_iter().enumerate() {
        fixture.hook.respond_with(move |_| Reply::status(status));
        let ids = round * 6..(round + 1) * 6;
        fixture.base.create_entities(&outbox, ids).await;
        eventually(TIMEOUT, "a message is retried", async || {
            fixture.hook.requests_with_status(status).len() > 6
        })
        .await;
        fixture.hook.respond_with(|_| Reply::status(204));
        fixture.wait_backlog(0).await;
        assert_eq!(fixture.base.dead_letters().await, [], "{status}");
    }
    assert_eq!(fixture.delivered(), Vec::from_iter(0..36));
    outbox.shutdown().await;
}

/// Simulates a firewall that blocks one payload, or a receiver that does not know one entity.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forbidden_or_missing_message_blocks_no_others() {
    for (status, batch_size) in [(403, 1), (403, 100), (404, 100)] {
        let fixture = Fixture::new().await;
        refuse_poison(&fixture, status);
        fixture.base.seed([0; 100]).await;
        let sink = fixture.sink().batch_size(batch_size);
        let outbox = fixture.open(sink, SinkOptions::new()).await;
        fixture.wait_backlog(1).await;
        assert_eq!(fixture.delivered(), healthy_ids());
        fixture.hook.respond_with(|_| Reply::status(204));
        fixture.wait_backlog(0).await;
        assert_eq!(fixture.base.dead_letters().await, []);
        outbox.shutdown().await;
    }
}

/// Simulates a server that closes every idle connection just as the next request is sent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_connection_costs_no_attempt() {
    for reply in [Reply::Close, Reply::Reset] {
        let fixture = Fixture::new().await;
        fixture
            .hook
            .respond_with(move |request| match request.index {
                0 => Reply::status(204),
                _ => reply.clone(),
            });
        // Concurrent requests leave several stale connections in the pool.
        fixture.base.seed([0; 100]).await;
        let outbox = fixture.open(fixture.sink(), one_attempt()).await;
        fixture.wait_backlog(0).await;
        assert_eq!(fixture.base.dead_letters().await, []);
        assert_eq!(fixture.delivered(), Vec::from_iter(0..100));
        assert!(
            fixture
                .hook
                .requests()
                .iter()
                .any(|request| request.index > 0)
        );
        outbox.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_follows_the_outage_policy() {
    for (after_outage, before_approval) in [
        (AfterOutage::Resume, None),
        (AfterOutage::Canary, Some(1)),
        (AfterOutage::Hold, Some(0)),
    ] {
        let fixture = Fixture::new().await;
        fixture.hook.stop().await;
        fixture.base.seed([0; 20]).await;
        let options = one_attempt().after_outage(after_outage);
        let outbox = fixture.open(fixture.sink().batch_size(100), options).await;
        fixture.wait_log("cannot connect to").await;
        fixture.hook.restart().await;
        if let Some(expected) = before_approval {
            let pause = fixture.base.wait_paused(&fixture.name).await;
            assert!(pause.reason.contains("operator"), "{pause:?}");
            assert_eq!(fixture.delivered().len(), expected);
            fixture.base.resume(&fixture.name).await;
        }
        fixture.wait_backlog(0).await;
        outbox.shutdown().await;
        assert_eq!(fixture.delivered(), Vec::from_iter(0..20));
        let requests = fixture.hook.requests();
        let sizes = Vec::from_iter(requests.iter().map(|request| request.entities().len()));
        assert!(
            after_outage == AfterOutage::Hold || sizes[0] == 1,
            "{sizes:?}"
        );
        assert!(sizes.len() < 20, "expected batching: {sizes:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rate_limit_caps_concurrent_requests() {
    let fixture = Fixture::new().await;
    fixture.base.seed([0; 20]).await;
    let limit = RateLimit::per(Duration::from_secs(3600)).requests(5);
    let options = SinkOptions::new().rate_limit(limit);
    let outbox = fixture.open(fixture.sink(), options).await;
    fixture.wait_backlog(15).await;
    outbox.shutdown().await;
    assert_eq!(fixture.hook.requests().len(), 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_sink_sends_nothing_until_resumed() {
    let paused = r#"{"disposition":"paused","circuit":"db-1"}"#;
    for (reply, circuit) in [
        (Reply::status(410), None),
        (Reply::body(200, paused), Some("db-1")),
    ] {
        let fixture = Fixture::new().await;
        fixture.hook.respond_with(move |_| reply.clone());
        let outbox = fixture.open(fixture.sink(), retry_forever()).await;
        fixture.base.create_entities(&outbox, 0..1).await;
        let actual = fixture.base.wait_paused(&fixture.name).await.circuit;
        assert!(circuit.is_none_or(|circuit| circuit == actual), "{actual}");
        fixture.hook.respond_with(|_| Reply::status(204));
        fixture.base.create_entities(&outbox, 1..10).await;
        for _ in 0..3 {
            outbox.run_once().await.unwrap();
        }
        assert_eq!(
            fixture.hook.requests().len(),
            1,
            "a paused sink must not send"
        );
        fixture.base.resume(&fixture.name).await;
        fixture.wait_backlog(0).await;
        outbox.shutdown().await;
        assert_eq!(fixture.delivered(), Vec::from_iter(0..10));
    }
}

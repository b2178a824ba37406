//! Poison messages versus outages, and recovery after an outage.

use test_support::{Fixture, PauseState, Reply, TIMEOUT, eventually, store_test};
use toa_outbox::SinkOptions;

use super::{dead_letters, delivered, hook, numbers, one_attempt, open};
use crate::{
    common::{Library, LogCapture},
    sinks::{count_logs, emit, retry_forever, seed},
};

/// The number of the message that the destination refuses.
const POISON: usize = 37;

fn refuse_poison(fixture: &Library, status: u16) {
    fixture.hook.respond_with(move |request| {
        let is_poisoned = numbers(request).contains(&POISON);
        Reply::status(if is_poisoned { status } else { 204 })
    });
}

fn healthy_ids() -> Vec<usize> {
    (0..100).filter(|&id| id != POISON).collect()
}

async fn wait_paused(fixture: &Library) -> PauseState {
    let pause = async || fixture.pause_state(&fixture.name).await;
    eventually(TIMEOUT, "the sink is paused", pause).await
}

#[store_test(mongodb, sql, workers = 2)]
async fn only_rejected_message_is_dead_lettered() {
    for batch_size in [1, 100] {
        let fixture = Library::new().await;
        refuse_poison(&fixture, 400);
        seed(&fixture, [0; 100]).await;
        let sink = hook(&fixture).batch_size(batch_size);
        let outbox = open(&fixture, sink, SinkOptions::new()).await;
        fixture.wait_published().await;
        assert_eq!(delivered(&fixture), healthy_ids());
        assert_eq!(dead_letters(&fixture).await, [(POISON, 1)]);
        outbox.shutdown().await;
    }
}

#[store_test(mongodb, sql, workers = 2)]
async fn failing_messages_do_not_block_a_backlog() {
    let log = LogCapture::start();
    let fixture = Library::new().await;
    let is_poison = |id: usize| id % 100 == POISON;
    fixture.hook.respond_with(move |request| {
        let fails = is_poison(numbers(request)[0]);
        Reply::status(if fails { 500 } else { 204 })
    });
    seed(&fixture, [0; 2000]).await;
    let outbox = open(&fixture, hook(&fixture), SinkOptions::new()).await;
    fixture.wait_unpublished(20).await;
    let healthy = (0..2000).filter(|&id| !is_poison(id));
    assert_eq!(delivered(&fixture), Vec::from_iter(healthy));
    assert_eq!(count_logs(&log, &fixture.name, "backing off"), 0);
    outbox.shutdown().await;
}

/// Simulates a firewall that blocks one payload, or a receiver that does not know one entity.
#[store_test(mongodb, sql, workers = 2)]
async fn forbidden_or_missing_message_blocks_no_others() {
    for (status, batch_size) in [(403, 1), (403, 100), (404, 100)] {
        let fixture = Library::new().await;
        refuse_poison(&fixture, status);
        seed(&fixture, [0; 100]).await;
        let sink = hook(&fixture).batch_size(batch_size);
        let outbox = open(&fixture, sink, SinkOptions::new()).await;
        fixture.wait_unpublished(1).await;
        assert_eq!(delivered(&fixture), healthy_ids());
        fixture.hook.respond_with(|_| Reply::status(204));
        fixture.wait_published().await;
        assert_eq!(dead_letters(&fixture).await, []);
        outbox.shutdown().await;
    }
}

/// Simulates a server that closes every idle connection just as the next request is sent.
#[store_test(mongodb, sql, workers = 2)]
async fn stale_connection_costs_no_attempt() {
    for reply in [Reply::Close, Reply::Reset] {
        let fixture = Library::new().await;
        fixture
            .hook
            .respond_with(move |request| match request.index {
                0 => Reply::status(204),
                _ => reply.clone(),
            });
        // Concurrent requests leave several stale connections in the pool.
        seed(&fixture, [0; 100]).await;
        let outbox = open(&fixture, hook(&fixture), one_attempt()).await;
        fixture.wait_published().await;
        assert_eq!(dead_letters(&fixture).await, []);
        assert_eq!(delivered(&fixture), Vec::from_iter(0..100));
        assert!(fixture.hook.requests().iter().any(|it| it.index > 0));
        outbox.shutdown().await;
    }
}

#[store_test(mongodb, sql, workers = 2)]
async fn paused_sink_sends_nothing_until_resumed() {
    let paused = r#"{"disposition":"paused","circuit":"db-1"}"#;
    for (reply, circuit) in [
        (Reply::status(410), None),
        (Reply::body(200, paused), Some("db-1")),
    ] {
        let fixture = Library::new().await;
        fixture.hook.respond_with(move |_| reply.clone());
        let outbox = open(&fixture, hook(&fixture), retry_forever()).await;
        emit(&outbox, 0..1).await;
        let actual = wait_paused(&fixture).await.circuit;
        assert!(circuit.is_none_or(|circuit| circuit == actual), "{actual}");
        fixture.hook.respond_with(|_| Reply::status(204));
        emit(&outbox, 1..10).await;
        for _ in 0..3 {
            outbox.run_once().await.unwrap();
        }
        assert_eq!(
            fixture.hook.requests().len(),
            1,
            "a paused sink must not send"
        );
        fixture.resume(&fixture.name).await;
        fixture.wait_published().await;
        outbox.shutdown().await;
        assert_eq!(delivered(&fixture), Vec::from_iter(0..10));
    }
}

/// Operators can end a delay that the receiver has requested.
#[store_test(mongodb, sql)]
async fn replay_ends_retry_after() {
    for (options, selects_row) in [("", true), ("", false), ("order = 'commit'", true)] {
        let fixture = Fixture::new().await.with_sink("all", options);
        let hook = &fixture.hook;
        hook.respond_with(|_| Reply::with_header(503, "retry-after", "3600"));
        let ids = fixture.write(1).await;
        let sidecar = fixture.start();
        sidecar.wait_for_log("requested a long delay").await;
        hook.respond_with(|_| Reply::status(204));
        if selects_row {
            fixture.run(&["replay", &ids[0]]).await;
        } else {
            fixture.run("replay --sink all --state retrying").await;
        }
        fixture.wait_received("all", &ids).await;
    }
}

use std::{sync::Arc, time::Duration};

use super::*;
use crate::{
    model::row::{Row, RowId},
    sink::driver::tests::message,
};

const MINUTE: Duration = Duration::from_secs(60);

/// Unix time in milliseconds, more than a minute after the fixture rows were created.
const START: i64 = 1_800_000_000_000;

fn limit(batch_bytes: u64, requests: u64, canary: u64) -> RateLimit {
    RateLimit::new(batch_bytes, requests, 1000, canary).unwrap()
}

fn sized(is_live: bool, bytes: usize) -> Message {
    Message {
        is_live,
        body: vec![0; bytes],
        ..message(0)
    }
}

fn backlog(count: usize) -> Vec<Message> {
    vec![sized(false, 1); count]
}

#[test]
fn live_messages_are_unlimited_and_batched_separately() {
    let (mut throttle, now) = (Throttle::new(Some(limit(10, 1, 1)), START), Instant::now());
    let live = vec![sized(true, 100); 50];
    for _ in 0..5 {
        assert_eq!(throttle.batch_len(&live), 50);
        assert_eq!(throttle.admit(now, &live), Ok(()));
    }
    let mixed = [&live[..3], &backlog(2)].concat();
    assert_eq!(throttle.batch_len(&mixed), 3);
    assert_eq!(throttle.batch_len(&mixed[3..]), 2);
    assert_eq!(Throttle::new(None, START).batch_len(&mixed), 5);
    assert_eq!(Throttle::new(None, START).admit(now, &mixed), Ok(()));
}

#[test]
fn batch_bytes_limit_is_enforced() {
    let (mut throttle, now) = (Throttle::new(Some(limit(10, 9, 1)), START), Instant::now());
    let messages = [4, 6, 1, 11].map(|bytes| sized(false, bytes));
    assert_eq!(throttle.batch_len(&messages), 2);
    assert_eq!(throttle.batch_len(&messages[2..]), 1);
    assert_eq!(throttle.batch_len(&messages[3..]), 1);
    let Err(BatchError::Rejected(reason)) = throttle.admit(now, &messages[3..]) else {
        panic!("expected a rejection")
    };
    assert!(
        reason.contains("11 bytes") && reason.contains("batch_bytes"),
        "{reason}"
    );
    assert_eq!(throttle.admit(now, &messages[..2]), Ok(()));
}

/// Covers rows that the pump finds because no permit was free at commit time.
#[test]
fn recent_messages_are_fresh_until_failure() {
    let created_at = |at: i64| {
        let message = sized(false, 1);
        let row = Row {
            id: RowId::Text("x".into()),
            pending: at,
            ..(*message.row).clone()
        };
        Message {
            row: Arc::new(row),
            ..message
        }
    };
    let (mut throttle, now) = (Throttle::new(Some(limit(10, 1, 1)), START), Instant::now());
    let (stale, fresh) = (created_at(START - 60_001), created_at(START - 60_000));
    let retry = Message {
        attempt: 2,
        ..fresh.clone()
    };
    let freshness =
        |throttle: &Throttle| [&stale, &fresh, &retry].map(|message| throttle.is_fresh(message));
    assert_eq!(freshness(&throttle), [false, true, false]);
    for _ in 0..5 {
        assert_eq!(throttle.admit(now, &vec![fresh.clone(); 50]), Ok(()));
    }
    throttle.on_outage();
    assert_eq!(freshness(&throttle), [false; 3]);
    assert_eq!(throttle.on_success(&stale, START + 1), None);
    assert_eq!(
        freshness(&throttle),
        [false; 3],
        "messages from before the recovery are backlog"
    );
    assert!(throttle.is_fresh(&created_at(START + 1)));
    // Simulate a one-hour pause.
    throttle.reset_fresh_window(START + 3_600_000);
    assert!(!throttle.is_fresh(&created_at(START + 1)));
    assert!(throttle.is_fresh(&created_at(START + 3_540_000)));
}

#[test]
fn backlog_waits_for_capacity() {
    let (mut throttle, now) = (Throttle::new(Some(limit(10, 1, 1)), START), Instant::now());
    assert_eq!(throttle.admit(now, &backlog(1)), Ok(()));
    assert_eq!(throttle.throttled_until(), None);
    let limited = Err(BatchError::RateLimited(now + MINUTE));
    assert_eq!(throttle.admit(now, &backlog(1)), limited);
    assert_eq!(throttle.throttled_until(), Some(now + MINUTE));
    throttle.wake(now + MINUTE / 2);
    assert_eq!(throttle.admit(now + MINUTE / 2, &backlog(1)), limited);
    throttle.wake(now + MINUTE);
    assert_eq!(throttle.throttled_until(), None);
    assert_eq!(throttle.admit(now + MINUTE, &backlog(1)), Ok(()));
}

#[test]
fn unavailable_send_releases_capacity() {
    let (mut throttle, now) = (Throttle::new(Some(limit(10, 1, 1)), START), Instant::now());
    for _ in 0..5 {
        assert_eq!(throttle.admit(now, &backlog(1)), Ok(()));
        throttle.on_unavailable(&backlog(1));
    }
    assert_eq!(throttle.admit(now, &backlog(1)), Ok(()));
    throttle.on_unavailable(&[sized(true, 1)]);
    let limited = Err(BatchError::RateLimited(now + MINUTE));
    assert_eq!(throttle.admit(now, &backlog(1)), limited);
}

#[test]
fn canary_success_releases_backlog() {
    let mut throttle = Throttle::new(Some(RateLimit::default()), START);
    throttle.on_unavailable(&[sized(true, 1)]);
    assert_eq!(throttle.batch_len(&backlog(5)), 1);
    assert_eq!(throttle.on_success(&sized(true, 1), START), None);
    assert_eq!(
        throttle.batch_len(&backlog(5)),
        1,
        "a live message is not a canary"
    );
    assert_eq!(throttle.on_success(&backlog(1)[0], START), None);
    assert_eq!(throttle.batch_len(&backlog(5)), 5);
}

#[test]
fn batch_built_before_outage_is_rebuilt() {
    let (mut throttle, now) = (
        Throttle::new(Some(RateLimit::default()), START),
        Instant::now(),
    );
    throttle.on_outage();
    assert_eq!(
        throttle.admit(now, &backlog(2)),
        Err(BatchError::RateLimited(now))
    );
    assert_eq!(throttle.throttled_until(), None);
    assert_eq!(throttle.admit(now, &backlog(1)), Ok(()));
}

#[test]
fn two_first_attempt_failures_are_an_outage() {
    let mut throttle = Throttle::new(Some(RateLimit::default()), START);
    let retry = Message {
        attempt: 2,
        ..backlog(1).remove(0)
    };
    throttle.on_failure(&backlog(1)[0]);
    throttle.on_failure(&retry);
    throttle.on_success(&sized(true, 1), START);
    throttle.on_failure(&backlog(1)[0]);
    assert_eq!(throttle.batch_len(&backlog(5)), 5);
    throttle.on_failure(&backlog(1)[0]);
    assert_eq!(throttle.batch_len(&backlog(5)), 1);
}

#[test]
fn approval_pauses_sink_until_resumed() {
    let now = Instant::now();
    let mut with_canary = Throttle::new(Some(RateLimit::default().require_approval()), START);
    assert_eq!(
        with_canary.on_success(&backlog(1)[0], START),
        None,
        "there was no outage"
    );
    with_canary.on_unavailable(&[sized(true, 1)]);
    assert_eq!(with_canary.admit(now, &backlog(1)), Ok(()));
    assert!(with_canary.on_success(&backlog(1)[0], START).is_some());
    let mut no_canary = Throttle::new(Some(limit(10, 9, 0)), START);
    no_canary.on_unavailable(&[sized(true, 1)]);
    assert_eq!(no_canary.admit(now, &[sized(true, 1)]), Ok(()));
    assert_eq!(no_canary.admit(now, &backlog(1)), Err(BatchError::Paused));
    for mut throttle in [with_canary, no_canary] {
        throttle.on_unavailable(&[sized(true, 1)]);
        throttle.on_resume(START);
        assert_eq!(throttle.batch_len(&backlog(5)), 5);
        assert_eq!(throttle.admit(now, &backlog(5)), Ok(()));
    }
}

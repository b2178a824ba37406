use std::{sync::Arc, time::Duration};

use super::*;
use crate::{
    model::row::{Row, RowId},
    sink::driver::tests::message,
};

const MINUTE: Duration = Duration::from_secs(60);

/// More than a minute after the rows of all other messages here were made, in milliseconds since the epoch.
const START: i64 = 1_800_000_000_000;

fn safety(batch_bytes: u64, requests: u64, canary: u64) -> Safety {
    Safety::new(batch_bytes, requests, 1000, canary).unwrap()
}

/// New, or of a backlog, of so many bytes.
fn sized(is_live: bool, bytes: usize) -> Message {
    Message {
        is_live,
        body: vec![0; bytes],
        ..message(0)
    }
}

fn old(count: usize) -> Vec<Message> {
    vec![sized(false, 1); count]
}

#[test]
fn what_is_new_is_not_limited_and_goes_by_itself() {
    let (mut pacing, now) = (Pacing::new(Some(safety(10, 1, 1)), START), Instant::now());
    let new = vec![sized(true, 100); 50];
    for _ in 0..5 {
        assert_eq!(pacing.together(&new), 50);
        assert_eq!(pacing.leave(now, &new), Ok(()));
    }
    let mixed = [&new[..3], &old(2)].concat();
    assert_eq!(pacing.together(&mixed), 3);
    assert_eq!(pacing.together(&mixed[3..]), 2);
    assert_eq!(Pacing::new(None, START).together(&mixed), 5);
    assert_eq!(Pacing::new(None, START).leave(now, &mixed), Ok(()));
}

#[test]
fn a_batch_has_no_more_bytes_than_it_may_and_one_that_is_too_large_never_leaves() {
    let (mut pacing, now) = (Pacing::new(Some(safety(10, 9, 1)), START), Instant::now());
    let messages = [4, 6, 1, 11].map(|bytes| sized(false, bytes));
    assert_eq!(pacing.together(&messages), 2);
    assert_eq!(pacing.together(&messages[2..]), 1);
    assert_eq!(pacing.together(&messages[3..]), 1);
    let Err(Fault::Rejected(reason)) = pacing.leave(now, &messages[3..]) else {
        panic!("it leaves")
    };
    assert!(
        reason.contains("11 bytes") && reason.contains("batch_bytes"),
        "{reason}"
    );
    assert_eq!(pacing.leave(now, &messages[..2]), Ok(()));
}

/// A sweep brings what there was no place for when it was written.
#[test]
fn what_was_committed_while_the_destination_took_messages_is_not_limited_until_it_fails() {
    let made = |at: i64| {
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
    let (mut pacing, now) = (Pacing::new(Some(safety(10, 1, 1)), START), Instant::now());
    let (before, since) = (made(START - 60_001), made(START - 60_000));
    let again = Message {
        attempt: 2,
        ..since.clone()
    };
    let are_fresh =
        |pacing: &Pacing| [&before, &since, &again].map(|message| pacing.is_fresh(message));
    assert_eq!(are_fresh(&pacing), [false, true, false]);
    for _ in 0..5 {
        assert_eq!(pacing.leave(now, &vec![since.clone(); 50]), Ok(()));
    }
    pacing.is_down();
    assert_eq!(are_fresh(&pacing), [false; 3]);
    assert_eq!(pacing.taken(&before, START + 1), None);
    assert_eq!(
        are_fresh(&pacing),
        [false; 3],
        "it waited for the outage to end"
    );
    assert!(pacing.is_fresh(&made(START + 1)));
    // Somebody paused it for an hour.
    pacing.begins_anew(START + 3_600_000);
    assert!(!pacing.is_fresh(&made(START + 1)));
    assert!(pacing.is_fresh(&made(START + 3_540_000)));
}

#[test]
fn a_backlog_waits_for_room() {
    let (mut pacing, now) = (Pacing::new(Some(safety(10, 1, 1)), START), Instant::now());
    assert_eq!(pacing.leave(now, &old(1)), Ok(()));
    assert_eq!(pacing.until(), None);
    let later = Err(Fault::Later(now + MINUTE));
    assert_eq!(pacing.leave(now, &old(1)), later);
    assert_eq!(pacing.until(), Some(now + MINUTE));
    pacing.wake(now + MINUTE / 2);
    assert_eq!(pacing.leave(now + MINUTE / 2, &old(1)), later);
    pacing.wake(now + MINUTE);
    assert_eq!(pacing.until(), None);
    assert_eq!(pacing.leave(now + MINUTE, &old(1)), Ok(()));
}

#[test]
fn what_was_sent_to_nobody_takes_no_room() {
    let (mut pacing, now) = (Pacing::new(Some(safety(10, 1, 1)), START), Instant::now());
    for _ in 0..5 {
        assert_eq!(pacing.leave(now, &old(1)), Ok(()));
        pacing.is_away(&old(1));
    }
    assert_eq!(pacing.leave(now, &old(1)), Ok(()));
    pacing.is_away(&[sized(true, 1)]);
    let later = Err(Fault::Later(now + MINUTE));
    assert_eq!(pacing.leave(now, &old(1)), later);
}

#[test]
fn after_an_outage_one_goes_alone_and_opens_the_backlog() {
    let mut pacing = Pacing::new(Some(Safety::default()), START);
    pacing.is_away(&[sized(true, 1)]);
    assert_eq!(pacing.together(&old(5)), 1);
    assert_eq!(pacing.taken(&sized(true, 1), START), None);
    assert_eq!(pacing.together(&old(5)), 1, "what is new opens nothing");
    assert_eq!(pacing.taken(&old(1)[0], START), None);
    assert_eq!(pacing.together(&old(5)), 5);
}

#[test]
fn what_was_put_together_before_an_outage_is_put_together_again() {
    let (mut pacing, now) = (Pacing::new(Some(Safety::default()), START), Instant::now());
    pacing.is_down();
    assert_eq!(pacing.leave(now, &old(2)), Err(Fault::Later(now)));
    assert_eq!(pacing.until(), None);
    assert_eq!(pacing.leave(now, &old(1)), Ok(()));
}

#[test]
fn two_messages_that_fail_in_a_row_are_an_outage_and_one_that_fails_again_is_none() {
    let mut pacing = Pacing::new(Some(Safety::default()), START);
    let again = Message {
        attempt: 2,
        ..old(1).remove(0)
    };
    pacing.failed(&old(1)[0]);
    pacing.failed(&again);
    pacing.taken(&sized(true, 1), START);
    pacing.failed(&old(1)[0]);
    assert_eq!(pacing.together(&old(5)), 5);
    pacing.failed(&old(1)[0]);
    assert_eq!(pacing.together(&old(5)), 1);
}

#[test]
fn where_an_operator_decides_the_sink_is_paused_before_or_after_the_canary_until_it_is_resumed() {
    let now = Instant::now();
    let mut after = Pacing::new(Some(Safety::default().confirmed()), START);
    assert_eq!(after.taken(&old(1)[0], START), None, "there was no outage");
    after.is_away(&[sized(true, 1)]);
    assert_eq!(after.leave(now, &old(1)), Ok(()));
    assert!(after.taken(&old(1)[0], START).is_some());
    let mut before = Pacing::new(Some(safety(10, 9, 0)), START);
    before.is_away(&[sized(true, 1)]);
    assert_eq!(before.leave(now, &[sized(true, 1)]), Ok(()));
    assert_eq!(before.leave(now, &old(1)), Err(Fault::Paused));
    for mut pacing in [after, before] {
        pacing.is_away(&[sized(true, 1)]);
        pacing.is_resumed(START);
        assert_eq!(pacing.together(&old(5)), 5);
        assert_eq!(pacing.leave(now, &old(5)), Ok(()));
    }
}

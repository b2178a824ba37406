//! What each rule is for: without it, two owners.

use super::super::Request;
use super::checks::Run;
use super::store::Variant;
use super::world::Trouble::{AnswerStale, HoldBack};
use super::world::Trouble::{Double, DrainLate, Drop, Leave, Pause, Restore};

/// Finds the two owners, and finds none where nothing is broken.
fn caught(variant: Variant, run: Run) {
    let run = Run { sample: 0, ..run };
    let sound = Run {
        states: 60_000,
        ..run
    }
    .explore();
    assert_eq!(sound.broken, None, "the sound protocol is broken here too");
    let found = Run { variant, ..run }.explore();
    let steps = found.broken.as_ref().map(Vec::len);
    println!(
        "{variant:?}: caught after {} states in {:.1?}, {steps:?} steps: {:?} (sound: {} states, all {})",
        found.states, found.took, found.broken, sound.states, sound.complete
    );
    assert!(found.broken.is_some(), "{variant:?} was not caught");
}

#[test]
fn no_wait_for_seen() {
    caught(Variant::NoWaitForSeen, Run::of(2, 0, 0, 6, &[]));
}

#[test]
fn an_eviction_without_the_beat() {
    caught(Variant::EvictAnyBeat, Run::of(2, 2, 1, 6, &[Pause]));
}

#[test]
fn an_ack_of_the_current_epoch() {
    caught(Variant::AckCurrent, Run::of(3, 2, 2, 2, &[Double, Leave]));
}

#[test]
fn a_beat_that_upserts() {
    caught(Variant::BeatUpserts, Run::of(2, 1, 2, 2, &[HoldBack, Drop]));
}

#[test]
fn ownership_from_an_unacknowledged_read() {
    caught(
        Variant::Unacknowledged,
        Run::of(2, 2, 2, 5, &[AnswerStale, HoldBack]),
    );
}

#[test]
fn an_absolute_beat() {
    caught(Variant::AbsoluteBeat, Run::of(2, 2, 2, 4, &[Double, Pause]));
}

#[test]
fn a_creator_that_sets_seen() {
    caught(Variant::CreatorSees, Run::of(2, 2, 1, 4, &[Drop]));
}

#[test]
fn a_creator_that_does_not_wait() {
    caught(Variant::CreatorHurries, Run::of(2, 2, 1, 4, &[Drop]));
}

#[test]
fn stand_down_by_flag() {
    caught(Variant::FlagNotDeadline, Run::of(2, 2, 1, 6, &[Pause]));
}

/// Two documents that count alike: A and B own by one, it is dropped, a copy of A's creation makes the other, C joins
/// it as B had joined the first, and a copy of A's old ack says there that A has stood down for C.
#[test]
fn an_epoch_without_a_nonce() {
    let copies = |sent: &Request| matches!(sent, Request::Create(_) | Request::Ack { .. });
    caught(
        Variant::NoNonce,
        Run {
            copies,
            ..Run::of(3, 2, 1, 2, &[Drop])
        },
    );
}

/// The protocol as it was at first: A pauses, a dump is taken, B evicts A and owns everything, the dump is restored, A wakes and
/// finds the very epoch it owned.
#[test]
fn a_lapse_that_is_forgotten() {
    caught(
        Variant::LapseForgotten,
        Run::of(2, 2, 2, 3, &[Pause, Restore]),
    );
}

#[test]
fn a_beat_that_went_back() {
    caught(
        Variant::BeatMayGoBack,
        Run::of(2, 2, 2, 3, &[Pause, Restore]),
    );
}

#[test]
fn a_host_that_is_not_drained() {
    caught(
        Variant::DrainedTooEarly,
        Run::of(3, 2, 1, 4, &[Leave, DrainLate]),
    );
}

#[test]
fn a_lease_no_longer_than_the_stop() {
    caught(Variant::LeaseIsStop, Run::of(2, 2, 1, 6, &[Pause]));
}

/// Not promised, and here to say so: a dump in which everybody had fallen silent, restored after all of them were
/// replaced, has no member left that knows better.
#[test]
fn a_group_replaced_since_the_dump_is_not_covered() {
    let found = Run {
        any_dump: true,
        sample: 0,
        ..Run::of(2, 1, 2, 3, &[Pause, Restore])
    }
    .explore();
    println!(
        "not covered: after {} states, {:?}",
        found.states, found.broken
    );
    assert!(
        found.broken.is_some(),
        "then it is covered after all: say so in the essay"
    );
}

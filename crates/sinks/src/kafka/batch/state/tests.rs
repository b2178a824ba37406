use super::*;
use toa_outbox_core::sink::fixtures::keyed_message;

const OK: Report = Ok(());
const REFUSED: Report = Err(Code::InvalidRecord);
const PURGED: Report = Err(Code::PurgeInflight);
const TIMED_OUT: Report = Err(Code::MessageTimedOut);

const HEALTHY: ProducerStatus = ProducerStatus {
    is_connected: true,
    has_gapless_failed: false,
    is_usable: true,
};

/// Returns a message of the same size for each character, which is its key.
fn messages(keys: &str, change: fn(&mut Message)) -> Vec<Message> {
    let message = |key: char| {
        let mut message = keyed_message(&key.to_string(), 1);
        message.address.destination = "tea".into();
        message.address.routing_key = Some(key.into());
        change(&mut message);
        message
    };
    keys.chars().map(message).collect()
}

fn unordered(keys: &str) -> Vec<Message> {
    messages(keys, |_| {})
}

fn in_commit_order(keys: &str) -> Vec<Message> {
    messages(keys, |message| message.is_ordered = true)
}

fn in_runs(keys: &str) -> Vec<Message> {
    messages(keys, |message| message.is_in_run = true)
}

/// Drives a [`BatchState`] as the sink does, with scripted reports instead of a producer.
struct Script<'a> {
    state: BatchState<'a>,
    ordered_limits: Option<RoundLimits>,
    has_partition_count: bool,
    status: ProducerStatus,
    /// The failure that the last round has returned.
    failure: Option<Code>,
}

impl<'a> Script<'a> {
    fn new(batch: &'a [Message]) -> Self {
        let state = BatchState::new(batch, &KafkaConfig::default());
        Self {
            ordered_limits: state.is_ordered.then(RoundLimits::default),
            state,
            has_partition_count: true,
            status: HEALTHY,
            failure: None,
        }
    }

    fn with_gapless(batch: &'a [Message]) -> Self {
        let mut script = Self::new(batch);
        assert!(script.state.needs_gapless());
        script.state.on_gapless(1000);
        script
    }

    /// Asserts that the next round has the messages at `indexes`, and answers it with `reports`.
    #[track_caller]
    fn round(&mut self, indexes: &[usize], reports: &[Report]) -> Round {
        let round = self
            .state
            .next_round(self.has_partition_count, self.ordered_limits.as_ref());
        let records = self.state.records(round);
        let sent: Vec<_> = records.iter().map(|record| record.index).collect();
        assert_eq!(sent, indexes);

        if let Some(limits) = &mut self.ordered_limits {
            limits.update(records, reports);
        }
        let failure = self.state.on_reports(round, reports, self.status);
        self.failure = failure.map(|(_, code)| code);
        round
    }

    /// Asserts that the batch is done, and names its outcomes.
    #[track_caller]
    fn outcomes(self) -> Vec<String> {
        assert!(self.state.is_done());
        let name = |outcome| match outcome {
            Outcome::Delivered => "delivered".into(),
            Outcome::Reject(_) => "rejected".into(),
            Outcome::Throttled { reason, .. } => reason.to_string(),
            other => panic!("{other:?}"),
        };
        self.state.into_outcomes().into_iter().map(name).collect()
    }
}

/// Places the messages with the key `b` on a stalled partition.
fn stall_b(cause: Cause) -> impl Fn(&Message) -> Placement {
    move |message| match message.routing_key() {
        Some("b") => Placement::Stalled(cause, "stalled".into()),
        _ => Placement::Default,
    }
}

#[test]
fn unordered_batch_is_delivered_in_one_round() {
    let batch = unordered("abc");
    let mut script = Script::new(&batch);

    let round = script.round(&[0, 1, 2], &[OK; 3]);

    assert!(!round.is_gapless && !round.is_exclusive);
    assert_eq!(script.outcomes(), ["delivered"; 3]);
}

#[test]
fn refusal_is_narrowed_to_one_record() {
    let batch = unordered("abcd");
    let mut script = Script::new(&batch);

    script.round(&[0, 1, 2, 3], &[REFUSED, REFUSED, REFUSED, OK]);
    assert!(script.round(&[0], &[OK]).is_exclusive);
    script.round(&[1, 2], &[REFUSED, REFUSED]);
    assert!(script.round(&[1], &[REFUSED]).is_exclusive);
    script.round(&[2], &[OK]);

    assert_eq!(
        script.outcomes(),
        ["delivered", "rejected", "delivered", "delivered"]
    );
}

#[test]
fn record_is_rejected_only_if_it_had_the_topic_to_itself() {
    let batch = unordered("a");
    let mut script = Script::new(&batch);

    assert!(!script.round(&[0], &[REFUSED]).is_exclusive);
    assert!(script.round(&[0], &[OK]).is_exclusive);

    assert_eq!(script.outcomes(), ["delivered"]);
}

#[test]
fn ordered_batch_stops_at_a_rejection() {
    let batch = in_commit_order("abcd");
    let mut script = Script::new(&batch);

    script.round(&[0], &[OK]);
    script.round(&[1, 2], &[REFUSED, REFUSED]);
    script.round(&[1], &[REFUSED]);

    assert_eq!(
        script.outcomes(),
        ["delivered", "rejected", WITHHELD, WITHHELD]
    );
}

#[test]
fn ordered_batch_stops_at_an_illegal_topic() {
    let mut batch = in_commit_order("abc");
    batch[1].address.destination = "no spaces".into();
    let mut script = Script::new(&batch);

    script.round(&[0], &[OK]);

    assert_eq!(script.outcomes(), ["delivered", "rejected", WITHHELD]);
}

#[test]
fn runs_send_one_record_per_round_without_the_gapless_producer() {
    let batch = in_runs("aaabb");
    let mut script = Script::new(&batch);

    script.round(&[0, 3], &[OK; 2]);
    script.round(&[1, 4], &[OK; 2]);
    script.round(&[2], &[OK]);

    assert_eq!(script.outcomes(), ["delivered"; 5]);
}

#[test]
fn rejection_withholds_only_the_rest_of_its_run() {
    let batch = in_runs("aabb");
    let mut script = Script::new(&batch);
    assert!(!script.state.needs_gapless());

    script.round(&[0, 2], &[REFUSED, OK]);
    script.round(&[0], &[REFUSED]);
    script.round(&[3], &[OK]);

    assert_eq!(
        script.outcomes(),
        ["rejected", WITHHELD, "delivered", "delivered"]
    );
}

#[test]
fn runs_are_pipelined_once_the_gapless_producer_has_sent_their_heads() {
    let batch = in_runs("aaaabbb");
    let mut script = Script::with_gapless(&batch);

    script.has_partition_count = false;
    assert!(!script.round(&[0, 4], &[OK; 2]).is_gapless);
    script.has_partition_count = true;
    assert!(script.round(&[1, 5], &[OK; 2]).is_gapless);
    assert!(script.round(&[2, 3, 6], &[OK; 3]).is_gapless);

    assert_eq!(script.outcomes(), ["delivered"; 7]);
}

#[test]
fn large_record_avoids_the_gapless_producer() {
    let mut batch = in_runs("aaaa");
    batch[2].body = vec![b' '; 2000].into();
    let mut script = Script::with_gapless(&batch);

    assert!(script.round(&[0], &[OK]).is_gapless);
    assert!(script.round(&[1], &[OK]).is_gapless);
    assert!(!script.round(&[2], &[OK]).is_gapless);
    assert!(script.round(&[3], &[OK]).is_gapless);

    assert_eq!(script.outcomes(), ["delivered"; 4]);
}

#[test]
fn aborted_gapless_round_is_resent_in_order() {
    for (report, has_gapless_failed) in [(PURGED, false), (Err(Code::Fatal), true)] {
        let batch = in_runs("aaaa");
        let mut script = Script::with_gapless(&batch);
        script.round(&[0], &[OK]);

        script.status.has_gapless_failed = has_gapless_failed;
        script.round(&[1, 2, 3], &[OK, report, OK]);
        assert_eq!(script.failure, None);
        assert!(!script.state.uses_gapless());

        // The success behind the gap does not count.
        script.status = HEALTHY;
        assert!(!script.round(&[2], &[OK]).is_gapless);
        script.round(&[3], &[OK]);
        assert_eq!(script.outcomes(), ["delivered"; 4]);
    }
}

#[test]
fn purged_records_are_resent_once() {
    let batch = unordered("abc");
    let mut script = Script::new(&batch);

    script.round(&[0, 1, 2], &[OK, PURGED, PURGED]);
    assert_eq!(script.failure, None);
    script.round(&[1, 2], &[OK, PURGED]);
    assert_eq!(script.failure, Some(Code::PurgeInflight));
    script.state.postpone("reset".into(), false).unwrap();

    assert_eq!(script.outcomes(), ["delivered", "delivered", "reset"]);
}

#[test]
fn purged_records_are_not_resent_if_the_producer_cannot_send() {
    for (is_connected, is_usable) in [(false, true), (true, false)] {
        let batch = unordered("a");
        let mut script = Script::new(&batch);
        script.status.is_connected = is_connected;
        script.status.is_usable = is_usable;

        script.round(&[0], &[PURGED]);

        assert_eq!(script.failure, Some(Code::PurgeInflight));
        assert!(script.state.is_done());
    }
}

#[test]
fn outage_fails_a_batch_without_outcomes() {
    let batch = unordered("ab");
    let mut script = Script::new(&batch);

    script.round(&[0, 1], &[TIMED_OUT; 2]);

    assert_eq!(script.failure, Some(Code::MessageTimedOut));
    let result = script.state.postpone("down".into(), true);
    assert_eq!(result, Err(BatchError::unavailable("down")));
}

#[test]
fn outage_keeps_the_outcomes_so_far() {
    let batch = unordered("ab");
    let mut script = Script::new(&batch);

    script.round(&[0, 1], &[TIMED_OUT, OK]);
    script.state.postpone("down".into(), true).unwrap();

    assert_eq!(script.outcomes(), ["down", "delivered"]);
}

#[test]
fn ended_lease_withholds_the_remaining_records() {
    let batch = in_runs("aa");
    let mut script = Script::new(&batch);

    script.round(&[0], &[OK]);
    script.state.on_lease_ended();

    assert_eq!(script.outcomes(), ["delivered", LEASE_ENDED]);
}

#[test]
fn quota_limits_the_bytes_of_a_round() {
    let mut batch = unordered("abcd");
    for message in &mut batch {
        message.body = vec![b' '; QUOTA_ROUND_BYTES / 3].into();
    }
    batch[3].body = vec![b' '; QUOTA_ROUND_BYTES * 2].into();
    let mut script = Script::new(&batch);
    script.state.on_quota();

    script.round(&[0, 1], &[OK; 2]);
    script.round(&[2], &[OK]);
    script.round(&[3], &[OK]);

    assert_eq!(script.outcomes(), ["delivered"; 4]);
}

#[test]
fn stall_withholds_later_records_only_in_commit_order() {
    let batch = unordered("abc");
    let mut script = Script::new(&batch);
    script
        .state
        .withhold_stalled(stall_b(Cause::NoLeader))
        .unwrap();
    script.round(&[0, 2], &[OK; 2]);
    assert_eq!(script.outcomes(), ["delivered", "stalled", "delivered"]);

    let batch = in_commit_order("abc");
    let mut script = Script::new(&batch);
    script
        .state
        .withhold_stalled(stall_b(Cause::NoLeader))
        .unwrap();
    script.round(&[0], &[OK]);
    assert_eq!(script.outcomes(), ["delivered", "stalled", "stalled"]);
}

#[test]
fn single_message_probes_a_silent_partition_but_not_one_without_a_leader() {
    let batch = in_commit_order("b");
    let mut state = Script::new(&batch).state;

    state
        .withhold_stalled(stall_b(Cause::NoAcknowledgement))
        .unwrap();
    assert!(!state.is_done());

    let result = state.withhold_stalled(stall_b(Cause::NoLeader));
    assert_eq!(result, Err(BatchError::unavailable("stalled")));
}

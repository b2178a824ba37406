//! Sends a batch, and classifies the delivery reports.
//!
//! A broker that refuses a record also refuses the others in its request, but accepts those for
//! other Kafka partitions. The relay's bisection would repeat the accepted ones. So a batch is sent
//! in *rounds*, each with as many of the remaining records as [`RoundLimits`] allow.
//!
//! A round has only the first remaining record of each run, unless it goes through the
//! [gapless producer](super::producer).

use std::{
    collections::HashSet,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::timeout;

use super::{
    Kafka, is_plain,
    monitor::THROTTLED,
    producer::Producer,
    round::RoundLimits,
    stalls::{Cause, Placement},
};
use crate::{
    routing::message::Message,
    sink::{BatchError, Outcome, common::broker},
    util::lock::lock,
};

/// How much longer than its timeout librdkafka may take to report a message.
const REPORT_GRACE: Duration = Duration::from_secs(5);

/// The most bytes in flight under a quota. The broker would leave more unread until they time out.
const QUOTA_ROUND_BYTES: usize = 128 << 10;

pub(super) const CLOUD_EVENTS_PREFIX: &str = "ce_";
pub(super) const EXPECTED_TOPIC: &str = "expected 1 to 249 letters, digits or . _ -";
pub(super) const CREATE_TOPIC: &str = "create it, or change the sink's `topic`";
pub(super) const GRANT_WRITE: &str = "grant the Write permission on it";

const WITHHELD: &str = "not sent: an earlier message was rejected";
const LEASE_ENDED: &str = "not sent: the lease ended";

pub(super) struct Record<'a> {
    /// The position in the batch.
    index: usize,
    pub(super) message: &'a Message,
    /// The Kafka partition, unless librdkafka chooses it.
    pub(super) partition: Option<i32>,
    /// `None` for a tombstone.
    pub(super) value: Option<&'a [u8]>,
    pub(super) headers: Vec<broker::Header<'a>>,
    /// In bytes, without framing.
    pub(super) size: usize,
}

impl<'a> Record<'a> {
    fn new(index: usize, message: &'a Message, kafka: &Kafka) -> Result<Self, String> {
        let topic = message.destination();
        if !is_topic(topic) {
            return Err(format!("illegal topic name {topic:?}: {EXPECTED_TOPIC}"));
        }
        let prefix = kafka.config.cloud_events.then_some(CLOUD_EVENTS_PREFIX);
        let headers = broker::headers(message, prefix);
        let headers = headers.map_err(|error| format!("cannot encode the headers: {error}"))?;
        let sizes = headers.iter().map(|(name, value)| name.len() + value.len());
        let key = message.routing_key_bytes().unwrap_or_default();
        Ok(Self {
            value: (!kafka.config.tombstones || !is_null(message)).then(|| message.body()),
            size: message.body().len() + key.len() + sizes.sum::<usize>(),
            partition: None,
            index,
            message,
            headers,
        })
    }

    /// Returns the names of the headers that are sent without a value, as Debezium sends them.
    pub(super) fn null_headers(&self) -> impl Iterator<Item = &str> {
        let source = self.message.row.event.source();
        let headers = self.message.headers();
        let names = source.into_iter().flat_map(|it| &it.null_headers);
        let is_null = |name: &&String| headers.get(name) == Some(&bson::Bson::Null);
        names.filter(is_null).map(String::as_str)
    }
}

/// Returns `true` if the body is the null of JSON or MessagePack.
/// No encoding gives another value the same bytes.
fn is_null(message: &Message) -> bool {
    !message.is_binary() && matches!(message.body(), b"null" | b"\xc0")
}

pub(super) async fn send(kafka: &Kafka, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
    let is_ordered = batch.iter().any(|message| message.is_ordered);
    let mut outcomes = vec![None; batch.len()];
    let mut pending = Vec::with_capacity(batch.len());
    let mut rejected_runs = RunKeys::default();
    for (index, message) in batch.iter().enumerate() {
        match Record::new(index, message, kafka) {
            _ if rejected_runs.contains(message) => {}
            Ok(record) => pending.push(record),
            Err(reason) => {
                outcomes[index] = Some(Outcome::unsendable(reason));
                rejected_runs.insert(message);
            }
        }
        if is_ordered && outcomes[index].is_some() {
            break;
        }
    }
    // A single message is too little to matter, and may be a probe that waits for the timeout.
    let mut turn = None;
    if batch.len() > 1 && kafka.monitor.has_quota() {
        turn = Some(kafka.turn.lock().await);
    }
    let producer = usable_producer(kafka).await?;
    producer.is_ordered.store(is_ordered, Ordering::Relaxed);
    let runs = batch.chunk_by(|a, b| a.run_key().is_some() && a.run_key() == b.run_key());
    let longest_run = runs.map(<[_]>::len).max().unwrap_or(0);
    // Two records take two rounds with either producer.
    let mut gapless = match longest_run {
        ..=2 => None,
        _ => producer.gapless().await,
    };
    // A broker accepts any sequence number from a producer that has not written to the partition.
    // So the first record of each run must be acknowledged before several are in flight.
    let mut is_known = false;
    // Without an order to keep, everything goes in one round until a record is refused.
    let mut since_refusal: Option<RoundLimits> = None;
    let mut was_refused = false;
    let mut was_purged = false;
    // The outcome of the records that have none when the rounds end.
    let mut rest = Outcome::throttled(WITHHELD, Some(Duration::ZERO));
    loop {
        if let Some(reason) = withhold_stalled(kafka, &mut pending, batch.len() == 1) {
            // The stall of one Kafka partition is no outage of its topic.
            let is_outage = is_ordered || batch[0].partition() != batch[0].destination();
            if is_outage && pending.is_empty() && outcomes.iter().all(Option::is_none) {
                return Err(BatchError::Unavailable(reason.into()));
            }
            rest = Outcome::throttled(reason, None);
        }
        if pending.is_empty() {
            break;
        }
        // Until the count is known, the two producers could put a key on different partitions.
        let has_count = producer.partition_count(batch[0].destination()).is_some();
        pin_partitions(kafka, &producer, &mut pending);
        // A large record is the likeliest to be refused, which is fatal for the gapless producer.
        let max_size = gapless.as_ref().map(|it| it.batch_bytes());
        let is_small = |record: &Record<'_>| Some(record.size) <= max_size;
        let eligible = match pending.iter().take_while(|it| is_small(it)).count() {
            _ if longest_run == 1 => pending.len(),
            small @ 1.. if is_known => small,
            _ => sort_heads_first(&mut pending),
        };
        let are_small = pending[..eligible].iter().all(is_small);
        let gapless_now = gapless.as_deref().filter(|_| are_small && has_count);
        let mut len = match &since_refusal {
            _ if is_ordered => lock(&producer.limits).round_len(&pending),
            Some(limits) => limits.round_len(&pending[..eligible]),
            None => eligible,
        };
        if turn.is_some() {
            let mut bytes = 0;
            let fit = pending[..len].iter().take_while(|record| {
                bytes += record.size;
                bytes <= QUOTA_ROUND_BYTES
            });
            len = fit.count().max(1);
        }
        is_known |= gapless_now.is_some() && len == eligible;
        let round = &pending[..len];
        let is_exclusive = len == 1 && was_refused;
        let _locks = producer.topic_locks.acquire(round, is_exclusive).await;
        if !round.iter().all(|it| it.message.deadline.is_valid()) {
            rest = Outcome::throttled(LEASE_ENDED, None);
            break;
        }
        let max_wait = kafka.config.timeout();
        let reports = match gapless_now {
            Some(gapless) => gapless.produce(round, max_wait).await,
            None => producer.produce(round, max_wait + REPORT_GRACE).await,
        };
        // The cause may be in another batch. If it is in this one, the next rounds find it.
        let is_interrupted = reports.iter().any(|it| it.is_err_and(is_purged));
        let is_connected = !kafka.monitor.is_disconnected();
        let was_aborted =
            gapless_now.is_some_and(|it| it.has_failed() || is_interrupted && is_connected);
        was_refused = reports.iter().any(|it| it.is_err_and(is_refusal));
        // Unlike the other purges, that for a stalled partition leaves a producer that can send.
        let may_resend = !was_purged && producer.is_usable() && is_connected;
        if was_aborted || was_refused {
            gapless = None;
        }
        if is_ordered {
            lock(&producer.limits).update(round, &reports);
        } else if since_refusal.is_some() || was_refused {
            let limits = since_refusal.get_or_insert_default();
            limits.update(round, &reports);
        }
        let mut failure = None;
        let mut is_blocked = false;
        let mut failed_runs = RunKeys::default();
        for (record, report) in round.iter().zip(reports) {
            if failed_runs.contains(record.message) {
                continue;
            } else if report.is_err() {
                failed_runs.insert(record.message);
            }
            match report {
                Ok(()) => outcomes[record.index] = Some(Outcome::Delivered),
                Err(code) if is_refusal(code) && is_exclusive => {
                    outcomes[record.index] = Some(Outcome::Reject(rejection(record, code).into()));
                    is_blocked = is_ordered;
                    rejected_runs.insert(record.message);
                }
                Err(code) if is_refusal(code) || was_aborted => {}
                Err(code) if is_purged(code) && may_resend => was_purged = true,
                Err(code) => failure = failure.or(Some((record.message, code))),
            }
        }
        if let Some((message, code)) = failure {
            if is_missing_topic(code) || code == Code::TopicAuthorizationFailed {
                lock(&producer.missing_topics).insert(message.destination().to_owned());
            }
            let (reason, is_outage) = explain(kafka, message, code);
            if is_outage && outcomes.iter().all(Option::is_none) {
                return Err(BatchError::Unavailable(reason.into()));
            }
            rest = Outcome::throttled(reason, None);
        }
        if failure.is_some() || is_blocked {
            break;
        }
        pending.retain(|it| outcomes[it.index].is_none() && !rejected_runs.contains(it.message));
    }
    let or_rest = |outcome: Option<Outcome>| outcome.unwrap_or_else(|| rest.clone());
    Ok(outcomes.into_iter().map(or_rest).collect())
}

/// Removes the records for stalled Kafka partitions, and in commit order also those behind them.
/// Returns why, if there were any. A message that `is_alone` in its batch may go as a probe.
fn withhold_stalled(
    kafka: &Kafka,
    records: &mut Vec<Record<'_>>,
    is_alone: bool,
) -> Option<String> {
    let (stalls, now) = (lock(&kafka.monitor.stalls), Instant::now());
    let mut first_reason = None;
    let mut stalled_runs = RunKeys::default();
    records.retain_mut(|record| {
        let message = record.message;
        if message.is_ordered && first_reason.is_some() || stalled_runs.contains(message) {
            return false;
        }
        // Otherwise it would occupy one of the batches of its topic.
        let may_wait = message.is_ordered || message.partition() != message.destination();
        record.partition = match stalls.place(message, now) {
            Placement::Partition(id) => Some(id),
            Placement::Stalled(Cause::NoAcknowledgement, _) if is_alone && may_wait => None,
            Placement::Stalled(_, reason) => {
                first_reason.get_or_insert(reason);
                stalled_runs.insert(message);
                return false;
            }
            Placement::Default => None,
        };
        true
    });
    first_reason
}

/// Gives each keyed record the same Kafka partition, whichever producer sends it.
fn pin_partitions(kafka: &Kafka, producer: &Producer, records: &mut [Record<'_>]) {
    for same_topic in
        records.chunk_by_mut(|a, b| a.message.destination() == b.message.destination())
    {
        let topic = same_topic[0].message.destination();
        let Some(count) = producer.shared_partition_count(topic) else {
            continue;
        };

        let stalls = lock(&kafka.monitor.stalls);
        for record in same_topic {
            record.partition = stalls
                .partition_of(record.message, count)
                .or(record.partition);
        }
    }
}

/// The keys of some of the runs in a batch.
#[derive(Default)]
struct RunKeys<'a>(HashSet<&'a str>);

impl<'a> RunKeys<'a> {
    /// Adds the run of `message`, if it is in one. Returns `false` if that was present.
    fn insert(&mut self, message: &'a Message) -> bool {
        message.run_key().is_none_or(|key| self.0.insert(key))
    }

    fn contains(&self, message: &Message) -> bool {
        !self.0.is_empty() && message.run_key().is_some_and(|key| self.0.contains(key))
    }
}

/// Moves the records that follow no other one to the front, and returns their number.
fn sort_heads_first(records: &mut Vec<Record<'_>>) -> usize {
    let mut seen = RunKeys::default();
    let followers = Vec::from_iter(records.extract_if(.., |it| !seen.insert(it.message)));
    let heads = records.len();
    records.extend(followers);
    heads
}

/// Returns the current producer, or waits for its replacement.
async fn usable_producer(kafka: &Kafka) -> Result<Arc<Producer>, BatchError> {
    let mut current = kafka.producer.clone();
    let max_wait = kafka.config.timeout();
    let usable = timeout(max_wait, current.wait_for(|it| it.is_usable())).await;
    let producer = usable.ok().and_then(Result::ok).map(|it| Arc::clone(&it));
    producer.ok_or_else(|| BatchError::unavailable("the Kafka producer is restarting"))
}

pub(super) fn is_topic(name: &str) -> bool {
    (1..=249).contains(&name.len()) && is_plain(name) && !matches!(name, "." | "..")
}

/// Returns `true` if the record, or another in its request, is at fault.
pub(super) fn is_refusal(code: Code) -> bool {
    use Code::*;
    matches!(
        code,
        InvalidRecord
            | InvalidDifferentRecord
            | InvalidMessage
            | MessageSizeTooLarge
            | MessageBatchTooLarge
            | InvalidTopic
    )
}

fn is_purged(code: Code) -> bool {
    matches!(code, Code::PurgeQueue | Code::PurgeInflight)
}

fn is_missing_topic(code: Code) -> bool {
    use Code::*;
    matches!(
        code,
        UnknownTopic | UnknownTopicOrPartition | UnknownPartition
    )
}

/// Explains why `record` was refused when it was sent alone.
fn rejection(record: &Record<'_>, code: Code) -> String {
    let topic = record.message.destination();
    let size = record.size;
    match code {
        Code::MessageSizeTooLarge | Code::MessageBatchTooLarge => format!(
            "a message of {size} bytes is too large for topic {topic}; raise `max.message.bytes` \
             of the topic and `message.max.bytes` in the sink's `properties`"
        ),
        Code::InvalidTopic => format!("topic {topic} is internal or its name is illegal"),
        _ if record.message.routing_key().is_none() => format!(
            "topic {topic} refused a message without a key, as compacted topics do; set \
             `message_key`"
        ),
        _ => format!("topic {topic} refused the message: {code}"),
    }
}

/// Explains a failure that is not due to a record. Also returns `true` if it is an outage.
fn explain(kafka: &Kafka, message: &Message, code: Code) -> (String, bool) {
    let topic = message.destination();
    let placement = lock(&kafka.monitor.stalls).place(message, Instant::now());
    let reason = match (code, kafka.monitor.outage(), placement) {
        _ if is_missing_topic(code) => {
            format!("topic {topic} does not exist; {CREATE_TOPIC}")
        }
        (Code::TopicAuthorizationFailed, ..) => {
            format!("not authorized to write to topic {topic}; {GRANT_WRITE}")
        }
        (_, Some(outage), _) => outage,
        (Code::MessageTimedOut, _, Placement::Stalled(_, reason)) => reason,
        (Code::MessageTimedOut, ..) if kafka.monitor.has_quota() => {
            return (THROTTLED.into(), false);
        }
        (Code::MessageTimedOut, ..) => format!(
            "no acknowledgement from topic {topic} within {:?}; check that its partitions have \
             reachable leaders and enough in-sync replicas",
            kafka.config.timeout()
        ),
        _ if is_purged(code) => format!("the producer was reset before topic {topic} responded"),
        _ => format!("cannot write to topic {topic}: {code}"),
    };
    // A purge without an outage is the result of abandoning another batch.
    let is_brief = is_purged(code) && !kafka.monitor.is_disconnected();
    (reason, !is_brief && code != Code::PolicyViolation)
}

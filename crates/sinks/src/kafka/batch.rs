//! Sends a batch. [`BatchState`] decides what to send, and this module does the I/O for it.
//!
//! See [`state`] for rounds and purged records, [`producer`](super::producer) for the gapless
//! producer, and [`stalls`](super::stalls) for stalled partitions.

mod state;

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use rdkafka::error::RDKafkaErrorCode as Code;
use toa_outbox_core::{
    routing::message::Message,
    sink::{BatchError, Outcome},
    util::lock::lock,
};
use tokio::time::timeout;

use self::state::{BatchState, ProducerStatus, Round};
use super::{
    Kafka,
    monitor::THROTTLED,
    producer::Producer,
    record::Record,
    report::{CREATE_TOPIC, GRANT_WRITE, is_missing_topic, is_purged},
    stalls::Placement,
};

/// How much longer than its timeout librdkafka may take to report a message.
const REPORT_GRACE: Duration = Duration::from_secs(5);

/// Sends `batch` in rounds, until each message has an outcome or has to wait.
pub(super) async fn send(kafka: &Kafka, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
    let mut state = BatchState::new(batch, &kafka.config);

    // `has_quota` means that a broker has recently throttled this client. Batches then take turns,
    // by holding the `turn` lock. A single message is exempt: it adds little load, and may be a
    // probe of a stalled partition, which would hold the lock until it times out.
    let mut _turn = None;
    if batch.len() > 1 && kafka.monitor.has_quota() {
        _turn = Some(kafka.turn.lock().await);
        // Also keeps the rounds small.
        state.on_quota();
    }

    let producer = usable_producer(kafka).await?;
    // The producer's thread purges its records when a partition stalls. Tell it whether the sink
    // has commit order, in which it must not, because nothing may pass the stalled partition.
    producer
        .is_ordered
        .store(state.is_ordered, Ordering::Relaxed);

    // The gapless producer can pipeline the records of one key without reordering them. If it is
    // not needed or cannot start, each round has at most one record of such a sequence.
    let mut gapless = None;
    if state.needs_gapless() {
        gapless = producer.gapless().await;
    }
    if let Some(gapless) = &gapless {
        // A record above this size is likely to be refused, so it uses the ordinary producer.
        state.on_gapless(gapless.batch_bytes());
    }

    while let Some(round) = plan_round(kafka, &producer, &mut state)? {
        send_round(kafka, &producer, gapless.as_deref(), &mut state, round).await?;
        // The batch falls back to the ordinary producer if the gapless one fails, so release it.
        if !state.uses_gapless() {
            gapless = None;
        }
    }
    Ok(state.into_outcomes())
}

/// Tells `state` the current facts, and returns its next round, or `None` if it has ended.
fn plan_round(
    kafka: &Kafka,
    producer: &Producer,
    state: &mut BatchState<'_>,
) -> Result<Option<Round>, BatchError> {
    let stalls = lock(&kafka.monitor.stalls);
    let now = Instant::now();
    state.withhold_stalled(|message| stalls.place(message, now))?;
    drop(stalls);
    if state.is_done() {
        return Ok(None);
    }

    let has_partition_count = producer
        .partition_count(state.batch[0].destination())
        .is_some();
    pin_partitions(kafka, producer, state.pending_mut());

    let ordered_limits = state.is_ordered.then(|| lock(&producer.limits));
    Ok(Some(state.next_round(
        has_partition_count,
        ordered_limits.as_deref(),
    )))
}

/// Produces the records of `round` while holding the locks of their topics, and applies the
/// delivery reports to `state`. Fails if an outage leaves the whole batch without an outcome.
async fn send_round(
    kafka: &Kafka,
    producer: &Producer,
    gapless: Option<&Producer>,
    state: &mut BatchState<'_>,
    round: Round,
) -> Result<(), BatchError> {
    let records = state.records(round);
    // A broker refuses all records of a request if one is bad. An *exclusive* round finds the bad
    // one: it has a single record and locks other batches out of the topic.
    let _locks = producer
        .topic_locks
        .acquire(records, round.is_exclusive)
        .await;
    // The lease may have expired during the wait, and another instance may now send these rows.
    if !records
        .iter()
        .all(|record| record.message.deadline.is_valid())
    {
        state.on_lease_ended();
        return Ok(());
    }

    let gapless = gapless.filter(|_| round.is_gapless);
    let max_wait = kafka.config.timeout();
    // `produce` closes its producer if a report is overdue. librdkafka may report a timeout late,
    // so the ordinary producer, which all batches need, gets extra time.
    let reports = match gapless {
        Some(gapless) => gapless.produce(records, max_wait).await,
        None => producer.produce(records, max_wait + REPORT_GRACE).await,
    };

    let status = ProducerStatus {
        is_connected: !kafka.monitor.is_disconnected(),
        has_gapless_failed: gapless.is_some_and(Producer::has_failed),
        is_usable: producer.is_usable(),
    };
    // In commit order, rounds grow while the broker accepts them, and shrink after a refusal.
    if state.is_ordered {
        lock(&producer.limits).update(records, &reports);
    }
    // Record the outcomes. This returns the first failure that sending again would not cure, which
    // ends the batch.
    let Some((message, code)) = state.on_reports(round, &reports, status) else {
        return Ok(());
    };

    // librdkafka keeps asking for such topics, so the producer is replaced once there are too many.
    if is_missing_topic(code) || code == Code::TopicAuthorizationFailed {
        lock(&producer.missing_topics).insert(message.destination().to_owned());
    }
    let (reason, is_outage) = explain(kafka, message, code);
    // The messages without an outcome are retried later, without using an attempt.
    state.postpone(reason, is_outage)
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

/// Returns the current producer, or waits for its replacement.
async fn usable_producer(kafka: &Kafka) -> Result<Arc<Producer>, BatchError> {
    let mut current = kafka.producer.clone();
    let usable = current.wait_for(|producer| producer.is_usable());
    match timeout(kafka.config.timeout(), usable).await {
        Ok(Ok(producer)) => Ok(Arc::clone(&producer)),
        _ => Err(BatchError::unavailable("the Kafka producer is restarting")),
    }
}

/// Returns the reason for a failure that is not the record's fault, and whether it is an outage,
/// for which the whole destination should back off.
fn explain(kafka: &Kafka, message: &Message, code: Code) -> (String, bool) {
    let topic = message.destination();
    // `Placement::Stalled` if the message's Kafka partition is stalled, with a description.
    let placement = lock(&kafka.monitor.stalls).place(message, Instant::now());
    // A description of the problem, if there is one with the cluster as a whole.
    let outage = kafka.monitor.outage();
    let is_timeout = code == Code::MessageTimedOut;

    let reason = if is_missing_topic(code) {
        format!("topic {topic} does not exist; {CREATE_TOPIC}")
    } else if code == Code::TopicAuthorizationFailed {
        format!("not authorized to write to topic {topic}; {GRANT_WRITE}")
    } else if let Some(outage) = outage {
        outage
    } else if is_timeout && let Placement::Stalled(_, reason) = placement {
        reason
    } else if is_timeout && kafka.monitor.has_quota() {
        // The broker is only enforcing its quota on this client, which is not an outage.
        return (THROTTLED.into(), false);
    } else if is_timeout {
        format!(
            "no acknowledgement from topic {topic} within {:?}; check that its partitions have \
             reachable leaders and enough in-sync replicas",
            kafka.config.timeout()
        )
    } else if is_purged(code) {
        format!("the producer was reset before topic {topic} responded")
    } else {
        format!("cannot write to topic {topic}: {code}")
    };

    // A purge while the brokers are connected is a side effect of another batch or a stalled
    // partition, so a retry can follow at once. A policy violation comes from a broker that works,
    // and need not apply to other records. Neither is an outage.
    let is_brief = is_purged(code) && !kafka.monitor.is_disconnected();
    (reason, !is_brief && code != Code::PolicyViolation)
}

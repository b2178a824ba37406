//! Keeps a Kafka partition that accepts nothing from delaying the rest of its topic. Performs no
//! I/O.
//!
//! A Kafka partition is *stalled* if it has long lacked a leader or acknowledgements. A batch waits
//! for all its records, so it must have none for such a partition. Once a Kafka partition has
//! stalled, it therefore becomes a partition of the sink, with batches and a circuit breaker of its
//! own. It stays one, because only a delivery closes that breaker.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use crc::{CRC_32_ISO_HDLC, Crc};
use rand::seq::IteratorRandom;
use toa_outbox_core::{
    model::sink::{HealthIssue, IssueScope},
    routing::message::Message,
};

use super::statistics::{Partition, Statistics};

/// How long records wait without an acknowledgement before their partition counts as stalled, in
/// addition to the usual round trip. Below the time after which the relay postpones the rows that
/// wait for a busy topic.
const MAX_WAIT: Duration = Duration::from_millis(1500);

/// How long a stall, or a slow round trip, is remembered without new evidence.
const EVIDENCE_TTL: Duration = Duration::from_secs(60);

/// The most stalled partitions that are reported by name.
const MAX_ISSUES: usize = 100;

/// The stalls that any producer of a sink has seen.
pub(super) struct Stalls {
    /// The value of the property `partitioner`.
    partitioner: String,
    /// Only those that have had a stall.
    topics: BTreeMap<String, Topic>,
}

#[derive(Default)]
struct Topic {
    partition_count: u32,
    stalls: BTreeMap<i32, Stall>,
}

struct Stall {
    /// The leader at the time. Negative if there was none.
    leader: i32,
    seen_at: Instant,
    has_ended: bool,
    /// Whether records are waiting for it in a producer.
    has_records: bool,
}

/// Where a record goes.
pub(super) enum Placement {
    /// To the partition that librdkafka chooses.
    Default,
    /// To this partition, because the record has no key and another one is stalled.
    Partition(i32),
    /// To a stalled partition, with an explanation.
    Stalled(Cause, String),
}

/// What the samples and the delivery reports of one producer have shown.
#[derive(Default)]
pub(super) struct Progress {
    topics: BTreeMap<String, BTreeMap<i32, Queue>>,
    partition_counts: BTreeMap<String, u32>,
    slowest_round_trip: Option<(Duration, Instant)>,
    /// Set when its records wait for a partition that has just stalled.
    pub(super) new_stall: Option<Cause>,
}

/// The records of one producer for one partition.
#[derive(Default)]
struct Queue {
    enqueued: u64,
    reported: u64,
    /// The last acknowledgement, and since when another one, or a leader, is awaited.
    waiting: Option<(u64, Instant)>,
}

/// One partition in one sample.
struct Observation {
    id: i32,
    /// Negative if there is none.
    leader: i32,
    has_records: bool,
    /// For how long it has lacked progress or a leader.
    wait: Duration,
}

/// Why a partition has stalled.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// Only a record can show that this has ended.
    NoAcknowledgement,
    NoLeader,
}

impl Queue {
    fn has_records(&self) -> bool {
        self.enqueued > self.reported
    }

    /// Applies a sample, and returns for how long the partition has lacked progress or a leader.
    fn update(&mut self, sample: &Partition, is_responsive: bool, now: Instant) -> Duration {
        if sample.msgs < self.enqueued {
            // The topic was created again.
            self.reported = sample.msgs;
        }
        self.enqueued = sample.msgs;

        let is_waiting = is_responsive && (self.has_records() || sample.leader < 0);
        if !is_waiting {
            self.waiting = None;
            return Duration::ZERO;
        }

        let since = match self.waiting {
            Some((acked, since)) if acked == sample.acked_msgid => since,
            _ => now,
        };
        self.waiting = Some((sample.acked_msgid, since));
        now - since
    }
}

impl Progress {
    pub(super) fn on_report(&mut self, topic: &str, id: i32) {
        let queues = match self.topics.get_mut(topic) {
            Some(queues) => queues,
            None => self.topics.entry(topic.to_owned()).or_default(),
        };
        queues.entry(id).or_default().reported += 1;
    }

    /// Returns `None` unless the producer knows the topic.
    pub(super) fn partition_count(&self, topic: &str) -> Option<u32> {
        let count = self.partition_counts.get(topic);
        count.copied().filter(|count| *count > 0)
    }

    /// Returns how long records may wait, given the round trip of the latest sample.
    fn max_wait(&mut self, round_trip: Duration, now: Instant) -> Duration {
        let slowest = &mut self.slowest_round_trip;
        slowest.take_if(|(duration, seen_at)| {
            *duration <= round_trip || now - *seen_at > EVIDENCE_TTL
        });

        let (duration, _) = *slowest.get_or_insert((round_trip, now));
        MAX_WAIT + duration * 2
    }
}

impl Stall {
    fn is_active(&self, now: Instant) -> bool {
        !self.has_ended && now - self.seen_at < EVIDENCE_TTL
    }

    fn cause(&self) -> Cause {
        match self.leader {
            ..0 => Cause::NoLeader,
            _ => Cause::NoAcknowledgement,
        }
    }

    fn reason(&self, topic: &str, id: i32) -> String {
        let leader = self.leader;
        match self.cause() {
            Cause::NoLeader => format!(
                "partition {id} of topic {topic} has no leader; start a broker that has an \
                 in-sync replica of it"
            ),
            Cause::NoAcknowledgement => format!(
                "partition {id} of topic {topic} acknowledges nothing; check that its leader, \
                 broker {leader}, is reachable, and that it has enough in-sync replicas"
            ),
        }
    }
}

impl Stalls {
    pub(super) fn new(partitioner: &str) -> Self {
        Self {
            partitioner: partitioner.to_owned(),
            topics: BTreeMap::new(),
        }
    }

    /// Updates the stalls from a producer's statistics `sample`, and notes a new one in `progress`.
    ///
    /// A partition is stalled if it has had no leader for too long, or no acknowledgement while
    /// another partition works. Waiting counts only if the cluster `is_responsive`.
    ///
    /// `self` has the stalls of the whole sink, and `progress` what this one producer has observed.
    pub(super) fn update(
        &mut self,
        sample: &Statistics,
        progress: &mut Progress,
        is_responsive: bool,
        now: Instant,
    ) {
        // The limit for an acknowledgement is `MAX_WAIT` plus an allowance for slow round trips.
        let max_wait = progress.max_wait(sample.round_trip(), now);

        for (name, topic) in &sample.topics {
            // Update each partition's queue from the sample. `wait` is for how long it has lacked
            // an acknowledgement or a leader, and `leader` is negative if there is none.
            let queues = progress.topics.entry(name.clone()).or_default();
            let observe = |(id, partition): (i32, &Partition)| {
                let queue = queues.entry(id).or_default();
                Observation {
                    id,
                    leader: partition.leader,
                    wait: queue.update(partition, is_responsive, now),
                    has_records: queue.has_records(),
                }
            };
            let partitions: Vec<_> = topic.partitions().map(observe).collect();

            // If no partition works, isolating one helps nothing, and the topic fails as a whole.
            let has_working_partition = partitions
                .iter()
                .any(|partition| partition.leader >= 0 && partition.wait.is_zero());
            for partition in &partitions {
                // Wait first, as librdkafka briefly forgets leaders after losing all connections.
                let lacks_leader = partition.leader < 0 && partition.wait >= MAX_WAIT;
                let lags_behind = has_working_partition && partition.wait >= max_wait;

                if lacks_leader || lags_behind {
                    // `record_stall` returns a cause only if the producer should give up its queued
                    // records, so that their batches can end. `max` keeps the more severe cause: no
                    // leader outranks no acknowledgement.
                    let new_stall = self.record_stall(name, partition, now);
                    progress.new_stall = progress.new_stall.max(new_stall);
                } else if let Some(stall) = self.stall_mut(name, partition.id) {
                    // The partition has stalled before. A new leader ends that stall. A short wait
                    // does not, as it may only mean that nothing is being sent: that takes an
                    // actual acknowledgement, which `on_acknowledgement` records.
                    stall.has_ended = stall.has_ended || stall.leader != partition.leader;
                    stall.has_records = partition.has_records;
                }
            }

            // Finding the partition of a key needs the number of partitions.
            let count = partitions.len() as u32;
            progress.partition_counts.insert(name.clone(), count);
            if let Some(known) = self.topics.get_mut(name) {
                known.partition_count = count;
            }
        }
    }

    /// Records that `partition` is stalled. Returns the cause if its records should be purged.
    fn record_stall(
        &mut self,
        topic: &str,
        partition: &Observation,
        now: Instant,
    ) -> Option<Cause> {
        let stall = Stall {
            leader: partition.leader,
            seen_at: now,
            has_ended: false,
            has_records: partition.has_records,
        };
        let cause = stall.cause();
        let stalls = &mut self.topics.entry(topic.to_owned()).or_default().stalls;
        let previous = stalls.insert(partition.id, stall);

        // Purging again and again would keep a slow partition from making progress.
        let is_repeat = previous.is_some_and(|stall| now - stall.seen_at < EVIDENCE_TTL);
        let should_purge = partition.has_records && (cause == Cause::NoLeader || !is_repeat);
        should_purge.then_some(cause)
    }

    /// Ends any stall of a partition that has acknowledged a record.
    pub(super) fn on_acknowledgement(&mut self, topic: &str, id: i32) {
        if let Some(stall) = self.stall_mut(topic, id) {
            stall.has_ended = true;
        }
    }

    fn stall_mut(&mut self, topic: &str, id: i32) -> Option<&mut Stall> {
        self.topics.get_mut(topic)?.stalls.get_mut(&id)
    }

    /// Returns the sink's partition for `message`, unless that is its topic.
    pub(super) fn sink_partition(&self, message: &Message) -> Option<String> {
        let topic = self.topics.get(message.destination())?;
        let id = self.partition_of(message, topic.partition_count)?;
        let has_stalled = topic.stalls.contains_key(&id);
        has_stalled.then(|| partition_name(message.destination(), id))
    }

    /// Returns where `message` goes. One without a key avoids the stalled partitions if it can.
    pub(super) fn place(&self, message: &Message, now: Instant) -> Placement {
        let Some(topic) = self.topics.get(message.destination()) else {
            return Placement::Default;
        };

        let stall = |id: i32| topic.stalls.get(&id).filter(|stall| stall.is_active(now));
        let stalled = |id: i32| {
            stall(id).map(|stall| {
                Placement::Stalled(stall.cause(), stall.reason(message.destination(), id))
            })
        };

        let placement = match self.partition_of(message, topic.partition_count) {
            Some(id) => stalled(id),
            None if topic.stalls.values().any(|stall| stall.is_active(now)) => {
                let working = (0..topic.partition_count as i32).filter(|&id| stall(id).is_none());
                let chosen = working.choose(&mut rand::rng());
                chosen.map(Placement::Partition).or_else(|| stalled(0))
            }
            None => None,
        };
        placement.unwrap_or(Placement::Default)
    }

    /// Returns `None` if the partitioner chooses at random.
    pub(super) fn partition_of(&self, message: &Message, partition_count: u32) -> Option<i32> {
        let key = message.routing_key_bytes();
        Some(hash(&self.partitioner, key)?.checked_rem(partition_count)? as i32)
    }

    /// Returns the stalls that batches are still waiting for. The relay reports the others.
    pub(super) fn issues(&self, now: Instant) -> Vec<HealthIssue> {
        let issues = self.topics.iter().flat_map(|(topic, state)| {
            let stalls = state
                .stalls
                .iter()
                .filter(|(_, stall)| stall.has_records && stall.is_active(now));
            stalls.map(move |(&id, stall)| {
                let name = partition_name(topic, id);
                HealthIssue {
                    reason: format!("{name}: {}", stall.reason(topic, id)).into(),
                    scope: IssueScope::Partition(name),
                }
            })
        });
        issues.take(MAX_ISSUES).collect()
    }
}

/// Follows librdkafka's notation. No topic can have this name.
fn partition_name(topic: &str, id: i32) -> String {
    format!("{topic}[{id}]")
}

/// Returns what librdkafka's `partitioner` divides by the number of partitions, or `None` if it
/// chooses one at random.
fn hash(partitioner: &str, key: Option<&[u8]>) -> Option<u32> {
    const CRC32: Crc<u32> = Crc::<u32>::new(&CRC_32_ISO_HDLC);
    const FNV_OFFSET_BASIS: u32 = 0x811c_9dc5;
    const FNV_PRIME: u32 = 0x0100_0193;

    let (function, key) = match partitioner.strip_suffix("_random") {
        Some("consistent") => ("consistent", key.filter(|key| !key.is_empty())?),
        Some(function) => (function, key?),
        None => (partitioner, key.unwrap_or_default()),
    };

    Some(match function {
        "consistent" => CRC32.checksum(key),
        "fnv1a" => {
            let step = |hash: u32, &byte| (hash ^ u32::from(byte)).wrapping_mul(FNV_PRIME);
            key.iter()
                .fold(FNV_OFFSET_BASIS, step)
                .cast_signed()
                .unsigned_abs()
        }
        _ => murmur2::murmur2(key, murmur2::KAFKA_SEED) & 0x7fff_ffff,
    })
}

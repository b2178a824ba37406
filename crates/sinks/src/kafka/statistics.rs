//! The fields that we need of librdkafka's `STATISTICS.md`.

use std::{collections::HashMap, time::Duration};

use serde::Deserialize;

/// `statistics.interval.ms`, in microseconds.
const SAMPLE_MICROS: i64 = 500_000;

#[derive(Deserialize)]
pub(super) struct Statistics {
    brokers: HashMap<String, Broker>,
    pub(super) topics: HashMap<String, Topic>,
    eos: Idempotence,
}

#[derive(Deserialize)]
struct Broker {
    source: String,
    state: String,
    /// Requests that are not fully written, and those that await a response.
    outbuf_cnt: u32,
    waitresp_cnt: u32,
    /// Microseconds since the last response.
    rxidle: i64,
    /// In microseconds.
    rtt: Window,
    /// In milliseconds.
    throttle: Window,
}

/// The values since the previous sample.
#[derive(Deserialize)]
struct Window {
    max: i64,
}

#[derive(Deserialize)]
pub(super) struct Topic {
    partitions: HashMap<i32, Partition>,
}

#[derive(Deserialize)]
pub(super) struct Partition {
    /// The id of a broker. Negative if there is no leader.
    pub(super) leader: i32,
    unknown: bool,
    /// The records that were ever enqueued. The lengths of the queues omit those being retried.
    pub(super) msgs: u64,
    /// Changes with each acknowledgement.
    pub(super) acked_msgid: u64,
}

#[derive(Deserialize)]
struct Idempotence {
    /// Negative until the cluster has assigned one.
    producer_id: i64,
}

impl Statistics {
    fn connections(&self) -> impl Iterator<Item = &Broker> {
        self.brokers
            .values()
            .filter(|broker| broker.state == "UP" && broker.source != "internal")
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connections().next().is_some()
    }

    pub(super) fn has_producer_id(&self) -> bool {
        self.eos.producer_id >= 0
    }

    /// Returns `true` if a broker has just responded, or has nothing to respond to.
    pub(super) fn has_response(&self) -> bool {
        self.connections().any(|broker| {
            broker.outbuf_cnt + broker.waitresp_cnt == 0 || broker.rxidle < SAMPLE_MICROS
        })
    }

    /// Returns the longest round trip since the previous sample.
    pub(super) fn round_trip(&self) -> Duration {
        Duration::from_micros(self.longest(|broker| &broker.rtt))
    }

    /// Returns for how long a broker has said that it will ignore this client, because of a quota.
    pub(super) fn throttle(&self) -> Duration {
        Duration::from_millis(self.longest(|broker| &broker.throttle))
    }

    fn longest(&self, window: fn(&Broker) -> &Window) -> u64 {
        let longest = self.brokers.values().map(|broker| window(broker).max).max();
        longest.unwrap_or(0).try_into().unwrap_or(0)
    }
}

impl Topic {
    /// Returns the partitions that the cluster has, without librdkafka's placeholders.
    pub(super) fn partitions(&self) -> impl Iterator<Item = (i32, &Partition)> {
        self.partitions
            .iter()
            .map(|(&id, partition)| (id, partition))
            .filter(|(id, partition)| *id >= 0 && !partition.unknown)
    }
}

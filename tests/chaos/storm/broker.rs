//! The broker of a storm: its sinks, its faults, and what it has received.

use std::time::Duration;

use bson::DateTime;
use test_support::{LogBroker, Rabbit, SINK_TIMEOUT};

use crate::storm::{
    history::LABELS,
    receivers::{Arrival, BROKER, ORDERED, Queue},
};

/// The sinks of a [`LogBroker`], each with its log.
const LOGS: [(&str, &str); 2] = [(BROKER, DEFAULT_LOG), (ORDERED, ORDERED)];
const DEFAULT_LOG: &str = "tea.pots";

pub enum Broker {
    Rabbit(Vec<Rabbit>, Box<Queue>),
    Log(Box<LogBroker>),
}

impl Broker {
    pub async fn rabbit(nodes: Vec<Rabbit>) -> Self {
        let exchanges = LABELS.map(|label| format!("tea.pots.{label}"));
        let queue = Queue::bind(&uris(&nodes), &exchanges).await;
        Self::Rabbit(nodes, Box::new(queue))
    }

    #[cfg_attr(not(any(feature = "kafka", feature = "nats")), expect(dead_code))]
    pub async fn log(broker: LogBroker) -> Self {
        broker.create(DEFAULT_LOG, 3).await;
        broker.create(ORDERED, 1).await;
        Self::Log(Box::new(broker))
    }

    /// Returns the TOML that goes between an instance's settings and its other tables.
    pub fn config(&self) -> String {
        match self {
            Self::Rabbit(nodes, _) => format!("amqp = {:?}\n", uris(nodes)),
            Self::Log(broker) => {
                broker.sink(BROKER, "none", None) + &broker.sink(ORDERED, "commit", Some(ORDERED))
            }
        }
    }

    /// Returns the sinks that deliver in commit order.
    pub fn ordered_sinks(&self) -> &'static [&'static str] {
        match self {
            Self::Rabbit(..) => &[],
            Self::Log(_) => &[ORDERED],
        }
    }

    /// Returns how many kills and freezes it takes to hit the destination of every sink.
    pub fn rounds(&self) -> (usize, usize) {
        match self {
            Self::Rabbit(..) => (1, 0),
            Self::Log(_) => (LOGS.len(), LOGS.len()),
        }
    }

    /// Returns how many times a sink's timeout can expire during an outage of the broker.
    pub fn timeouts(&self, outage: Duration) -> usize {
        match self {
            Self::Rabbit(..) => 0,
            Self::Log(_) => outage.div_duration_f64(SINK_TIMEOUT) as usize,
        }
    }

    /// Kills and restarts a node, and returns its index.
    pub async fn kill(&self, round: usize) -> usize {
        match self {
            Self::Rabbit(nodes, _) => {
                let index = round % nodes.len();
                nodes[index].kill().await;
                nodes[index].restart().await;
                index
            }
            Self::Log(broker) => broker.kill_leader(LOGS[round % LOGS.len()].1).await,
        }
    }

    /// Suspends a node for a while, and returns its index.
    pub async fn freeze(&self, round: usize) -> usize {
        let Self::Log(broker) = self else {
            panic!("RabbitMQ has no rounds of freezes");
        };
        broker.freeze_leader(LOGS[round % LOGS.len()].1).await
    }

    /// Returns all messages received so far.
    pub async fn arrivals(&self) -> Vec<Arrival> {
        let broker = match self {
            Self::Rabbit(nodes, queue) => return queue.read(&nodes[0].uri()).await,
            Self::Log(broker) => broker,
        };
        let mut arrivals = Vec::new();
        for (sink, log) in LOGS {
            arrivals.extend(broker.read(log).await.into_iter().map(|entry| Arrival {
                message: (sink, entry.row, entry.label),
                earliest: DateTime::from_system_time(entry.stored_at),
                latest: DateTime::from_system_time(entry.stored_at),
                // All instances append to one log.
                file: (sink == ORDERED).then_some(0),
            }));
        }
        arrivals
    }
}

fn uris(nodes: &[Rabbit]) -> Vec<String> {
    nodes.iter().map(Rabbit::uri).collect()
}

//! Kafka and NATS behind one interface, for the chaos tests.

use std::time::{Duration, SystemTime};

use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::{BrokerNode, kafka::Kafka, nats::Nats};

/// The sinks' `timeout`. The default would make every outage that exceeds it slow to test.
pub const SINK_TIMEOUT: Duration = Duration::from_secs(6);

/// Long enough for a sink to abandon its requests, and for a cluster to replace a leader.
const OUTAGE: Duration = Duration::from_secs(10);

/// A broker that appends messages to logs. A log is a Kafka topic, or a stream of the NATS subject
/// with that name and all below it. The log `NAMESPACE.NAME` is therefore a component's default.
pub enum LogBroker {
    Kafka(Kafka),
    Nats(Nats),
}

/// A message in a log.
pub struct LogEntry {
    pub row: String,
    pub label: String,
    pub stored_at: SystemTime,
}

impl LogEntry {
    fn new(headers: &[(String, String)], stored_at: SystemTime) -> Self {
        let header = |name: &str| {
            let (_, value) = headers.iter().find(|(key, _)| key == name).expect(name);
            percent_decode_str(value).decode_utf8_lossy().into_owned()
        };
        Self {
            row: header("toa-row"),
            label: header("toa-label"),
            stored_at,
        }
    }
}

impl LogBroker {
    /// Returns the `[[sink]]` table of a sink that sends to `log`, or to its default destination.
    pub fn sink(&self, name: &str, order: &str, log: Option<&str>) -> String {
        let (kind, address, field) = match self {
            Self::Kafka(kafka) => ("kafka", format!("brokers = {:?}", kafka.brokers()), "topic"),
            Self::Nats(nats) => ("nats", format!("url = {:?}", nats.urls()), "subject"),
        };
        let destination = log.map_or_else(String::new, |log| format!("{field} = '{log}'\n"));

        format!(
            "[[sink]]\nname = '{name}'\nkind = '{kind}'\n{address}\norder = '{order}'\n\
             timeout = '{SINK_TIMEOUT:?}'\n{destination}"
        )
    }

    /// Creates a log that every node replicates. NATS has no partitions.
    pub async fn create(&self, log: &str, partitions: u32) {
        match self {
            Self::Kafka(kafka) => {
                let config = [("message.timestamp.type", "LogAppendTime")];
                kafka.create_topic_with(log, partitions, &config).await;
            }
            Self::Nats(nats) => {
                let config = json!({ "subjects": [log, format!("{log}.>")] });
                nats.create_stream_with(&stream(log), config).await;
            }
        }
    }

    /// Changes the given fields of the NATS stream of `log`. Panics on Kafka.
    pub async fn update_stream(&self, log: &str, changes: Value) {
        let Self::Nats(nats) = self else {
            panic!("only NATS has streams");
        };
        nats.update_stream(&stream(log), changes).await;
    }

    pub async fn count(&self, log: &str) -> usize {
        match self {
            Self::Kafka(kafka) => kafka.count(log).await,
            Self::Nats(nats) => nats.count(&stream(log)).await,
        }
    }

    /// Returns the messages of `log` in order, one partition after the other.
    pub async fn read(&self, log: &str) -> Vec<LogEntry> {
        match self {
            Self::Kafka(kafka) => kafka
                .read(log)
                .await
                .iter()
                .map(|record| LogEntry::new(&record.headers, record.timestamp))
                .collect(),
            Self::Nats(nats) => nats
                .read(&stream(log))
                .await
                .iter()
                .map(|message| LogEntry::new(&message.headers, message.timestamp))
                .collect(),
        }
    }

    /// Kills the leader of `log`, or of its first partition, and restarts it after an outage. In a
    /// cluster, that lasts until another node has taken over. Returns the node's index.
    pub async fn kill_leader(&self, log: &str) -> usize {
        let index = self.leader(log).await;

        self.nodes()[index].kill().await;
        sleep(OUTAGE).await;

        if self.nodes().len() > 1 {
            assert_ne!(self.leader(log).await, index);
        }

        self.nodes()[index].restart().await;
        self.wait_in_sync(log).await;
        index
    }

    /// Like [`kill_leader`](Self::kill_leader), but suspends the node. When it resumes, it reads
    /// requests that their senders have already abandoned.
    pub async fn freeze_leader(&self, log: &str) -> usize {
        let index = self.leader(log).await;

        self.nodes()[index].pause();
        sleep(OUTAGE).await;
        self.nodes()[index].resume();

        self.wait_in_sync(log).await;
        index
    }

    fn nodes(&self) -> &[BrokerNode] {
        match self {
            Self::Kafka(kafka) => kafka.nodes(),
            Self::Nats(nats) => nats.nodes(),
        }
    }

    async fn leader(&self, log: &str) -> usize {
        let leader = match self {
            Self::Kafka(kafka) => kafka.leader(log, 0).await,
            Self::Nats(nats) => nats.leader(&stream(log)).await,
        };

        self.nodes()
            .iter()
            .position(|node| node.port() == leader.port())
            .expect("one of the nodes")
    }

    async fn wait_in_sync(&self, log: &str) {
        match self {
            Self::Kafka(kafka) => kafka.wait_in_sync(log).await,
            Self::Nats(nats) => nats.wait_in_sync(&stream(log)).await,
        }
    }
}

/// Returns the NATS stream of `log`. The name of a stream cannot contain dots.
fn stream(log: &str) -> String {
    log.replace('.', "_")
}

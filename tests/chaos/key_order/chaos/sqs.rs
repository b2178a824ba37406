//! The randomized run with an SQS FIFO queue as the broker, which is read with boto3. It runs one
//! seed, unless `SEEDS` is set.

use std::time::Duration;

use serde_json::Value;
use test_support::{
    ReplicaSet,
    aws::Emulator,
    seeds,
    sql::{Engine, SqlServer},
    store_test,
};
use tokio::{sync::Mutex, time::sleep};

use super::{Broker, Faults, SINK, sql};

const SINK_TIMEOUT: Duration = Duration::from_secs(2);

/// Longer than [`SINK_TIMEOUT`], so that the queue then reads requests that the sink has abandoned.
const FREEZE: Duration = Duration::from_secs(3);

#[store_test(mongodb, sql, nightly, workers = 2)]
async fn fifo_queue_keeps_order() {
    for seed in seeds(1) {
        let emulator = Emulator::elasticmq().await;
        let broker = Broker::Sqs(&emulator);
        match Engine::current() {
            None => super::run(&ReplicaSet::start(1).await, broker, seed, Faults::Broker).await,
            Some(engine) => sql::run(SqlServer::start_with(engine, &[]).await, broker, seed).await,
        }
    }
}

/// A FIFO queue and its only consumer.
pub struct FifoQueue<'a> {
    emulator: &'a Emulator,
    url: String,
    /// The row ids of the messages that have been received, and therefore deleted.
    rows: Mutex<Vec<String>>,
}

impl<'a> FifoQueue<'a> {
    pub async fn create(emulator: &'a Emulator, name: &str) -> Self {
        Self {
            emulator,
            url: emulator.create_queue(&format!("{name}.fifo")).await,
            rows: Mutex::default(),
        }
    }

    /// Returns the TOML table of a sink that sends to this queue.
    pub fn sink(&self) -> String {
        format!(
            "[[sink]]\nname = '{SINK}'\nkind = 'sqs'\nqueue_url = '{}'\norder = 'key'\n\
             timeout = '{SINK_TIMEOUT:?}'",
            self.url
        )
    }

    /// Empties the queue, and returns all row ids received so far, in order of receipt.
    pub async fn rows(&self) -> Vec<String> {
        let mut rows = self.rows.lock().await;
        let messages = self.emulator.receive(&self.url).await;
        rows.extend(messages.iter().map(row_id));
        rows.clone()
    }

    pub async fn freeze(&self) {
        self.emulator.node().pause();
        sleep(FREEZE).await;
        self.emulator.node().resume();
    }
}

/// Returns the row id of `message`, after asserting that its group is its key.
fn row_id(message: &Value) -> String {
    let meta = &message["MessageAttributes"]["toa-meta"]["StringValue"];
    let meta: Value = serde_json::from_str(meta.as_str().expect("toa-meta")).unwrap();
    assert_eq!(message["Attributes"]["MessageGroupId"], meta["key"]);

    meta["row"].as_str().expect("a row id").to_owned()
}

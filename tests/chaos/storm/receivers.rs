//! The receivers: a broker queue, a flaky webhook, and a reader of the ordered files. Each records
//! which messages arrive and when.

use std::{
    collections::HashMap,
    fs::File,
    io::{Read, Seek, SeekFrom},
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use bson::DateTime;
use lapin::{BasicProperties, Connection, ConnectionProperties, options::BasicPublishOptions};
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::Value;
use test_support::{Reply, Request, TestConsumer, WebhookServer};
use tokio::task::JoinHandle;

/// Sink names.
pub const BROKER: &str = "broker";
/// The commit-ordered sink to Kafka or NATS.
pub const ORDERED: &str = "ordered";
pub const HOOK: &str = "hook";
pub const LOG: &str = "log";
pub const AUDIT: &str = "audit";

/// Identifies a message by sink, row id and label.
pub type MessageKey = (&'static str, String, String);

/// One accepted delivery of a message.
#[derive(Clone, Debug)]
pub struct Arrival {
    pub message: MessageKey,
    /// The message arrived between `earliest` and `latest`.
    pub earliest: DateTime,
    pub latest: DateTime,
    /// For an ordered sink, the index of the instance that wrote the file, or 0 in a broker's log.
    pub file: Option<usize>,
}

/// A durable queue that is read only at the end, so that killing the broker causes no redeliveries.
pub struct Queue {
    queue: TestConsumer,
    ticker: JoinHandle<()>,
}

/// Carries timestamp messages. Their positions in the queue bound the other messages' arrival
/// times.
const CLOCK_EXCHANGE: &str = "clock";

impl Queue {
    pub async fn bind(brokers: &[String], exchanges: &[String]) -> Self {
        let mut names: Vec<&str> = exchanges.iter().map(String::as_str).collect();
        names.push(CLOCK_EXCHANGE);
        let kind = if brokers.len() > 1 {
            "quorum"
        } else {
            "classic"
        };
        let queue = TestConsumer::queue_with_type(&brokers[0], &names, kind).await;
        let brokers = brokers.to_vec();
        let ticker = tokio::spawn(async move {
            for broker in brokers.iter().cycle() {
                // Publishes until this broker is killed, then moves on to the next.
                let _ = tick(broker).await;
                tokio::time::sleep(TICK).await;
            }
        });
        Self { queue, ticker }
    }

    /// Returns all messages received so far.
    pub async fn read(&self, broker: &str) -> Vec<Arrival> {
        self.queue.drain(broker).await;
        let mut earliest = DateTime::MIN;
        let mut arrivals: Vec<Arrival> = Vec::new();
        let mut bounded = 0;
        for delivery in self.queue.received() {
            if delivery.exchange == CLOCK_EXCHANGE {
                earliest = DateTime::from_millis(delivery.message_id.parse().unwrap());
                arrivals[bounded..]
                    .iter_mut()
                    .for_each(|arrival| arrival.latest = earliest);
                bounded = arrivals.len();
                continue;
            }
            arrivals.push(Arrival {
                message: (BROKER, delivery.message_id, delivery.kind),
                earliest,
                latest: DateTime::MAX,
                file: None,
            });
        }
        arrivals
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.ticker.abort();
    }
}

/// The resolution of arrival times for the queue and the files, on an idle machine.
const TICK: Duration = Duration::from_millis(50);

async fn tick(broker: &str) -> lapin::Result<()> {
    let connection = Connection::connect(broker, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    loop {
        let now = DateTime::now().timestamp_millis().to_string();
        let properties = BasicProperties::default()
            .with_delivery_mode(2)
            .with_message_id(now.into());
        let options = BasicPublishOptions::default();
        let publish =
            channel.basic_publish(CLOCK_EXCHANGE.into(), "".into(), options, b"", properties);
        publish.await?;
        tokio::time::sleep(TICK).await;
    }
}

/// A webhook that randomly fails, hangs or responds slowly until [`recover`](Self::recover) is
/// called. It always rejects poison messages.
pub struct Webhook {
    state: Arc<Mutex<WebhookState>>,
}

struct WebhookState {
    rng: StdRng,
    is_healthy: bool,
    accepted: Vec<Arrival>,
    /// How often each message has failed in a request of its own.
    failures: HashMap<MessageKey, u32>,
}

/// The webhook rejects any request whose body contains this marker.
pub const POISON: &str = "poison";

/// Caps the failures per message, because each one doubles the retry delay.
const MAX_FAILURES: u32 = 3;

impl Webhook {
    pub fn install(server: &WebhookServer, seed: u64) -> Self {
        let state = Arc::new(Mutex::new(WebhookState {
            rng: StdRng::seed_from_u64(seed),
            is_healthy: false,
            accepted: Vec::new(),
            failures: HashMap::new(),
        }));
        let shared = state.clone();
        server.respond_with(move |request| shared.lock().unwrap().handle(request));
        Self { state }
    }

    pub fn recover(&self) {
        self.state.lock().unwrap().is_healthy = true;
    }

    pub fn accepted(&self) -> Vec<Arrival> {
        self.state.lock().unwrap().accepted.clone()
    }
}

impl WebhookState {
    fn handle(&mut self, request: &Request) -> Reply {
        if request.text().contains(POISON) {
            return Reply::status(400);
        }
        let objects = request.messages();
        let messages: Vec<MessageKey> = objects
            .iter()
            .map(|object| message_key(HOOK, object))
            .collect();
        let reply = self.choose_reply(&messages);
        let now = DateTime::now();
        match (&reply, &messages[..]) {
            (Reply::Response(204, ..) | Reply::Delayed(..), _) => {
                self.accepted
                    .extend(messages.into_iter().map(|message| Arrival {
                        message,
                        earliest: now,
                        latest: now,
                        file: None,
                    }));
            }
            (_, [single]) => *self.failures.entry(single.clone()).or_default() += 1,
            _ => {}
        }
        reply
    }

    fn choose_reply(&mut self, messages: &[MessageKey]) -> Reply {
        let failures =
            |message: &MessageKey| self.failures.get(message).copied().unwrap_or_default();
        if self.is_healthy
            || messages
                .iter()
                .any(|message| failures(message) == MAX_FAILURES)
        {
            return Reply::status(204);
        }
        let should_fail = |message: &MessageKey| is_flaky(message) && failures(message) < 2;
        if messages.iter().any(should_fail) {
            return Reply::status(500);
        }
        match self.rng.random_range(0..100) {
            0..3 => Reply::status(500),
            3..5 => Reply::with_header(503, "retry-after", "1"),
            5..7 => Reply::status(404),
            7..9 => Reply::Hang,
            9..10 => Reply::Reset,
            10..12 => Reply::Truncated(200),
            12..20 => Reply::Delayed(Duration::from_millis(300), Box::new(Reply::status(204))),
            _ => Reply::status(204),
        }
    }
}

/// Selects the `created` message of about 1% of rows, so that one label fails while the other
/// succeeds.
fn is_flaky((_, row, label): &MessageKey) -> bool {
    label == "created" && u8::from_str_radix(&row[row.len() - 2..], 16).unwrap() < 3
}

/// Tails an ordered sink's files, one per instance.
pub struct Files {
    lines: Arc<Mutex<Vec<Arrival>>>,
    reader: JoinHandle<()>,
}

impl Files {
    pub fn tail(sink: &'static str, paths: Vec<PathBuf>) -> Self {
        let lines = Arc::new(Mutex::new(Vec::new()));
        let shared = lines.clone();
        let reader = tokio::spawn(async move {
            let mut offsets = vec![0; paths.len()];
            let mut earliest = vec![DateTime::now(); paths.len()];
            loop {
                for (file, path) in paths.iter().enumerate() {
                    let now = DateTime::now();
                    let text = read_new_lines(path, &mut offsets[file]);
                    let latest = DateTime::now();
                    for line in text.lines() {
                        shared.lock().unwrap().push(Arrival {
                            message: message_key(sink, &serde_json::from_str(line).unwrap()),
                            earliest: earliest[file],
                            latest,
                            file: Some(file),
                        });
                    }
                    earliest[file] = now;
                }
                tokio::time::sleep(TICK).await;
            }
        });
        Self { lines, reader }
    }

    pub fn lines(&self) -> Vec<Arrival> {
        self.lines.lock().unwrap().clone()
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

/// Reads the complete lines after `offset` and advances it.
fn read_new_lines(path: &PathBuf, offset: &mut u64) -> String {
    let mut file = File::open(path).unwrap();
    file.seek(SeekFrom::Start(*offset)).unwrap();
    let mut buf = Vec::new();
    file.read_to_end(&mut buf).unwrap();
    let last_newline = buf.iter().rposition(|&byte| byte == b'\n');
    buf.truncate(last_newline.map_or(0, |newline| newline + 1));
    *offset += buf.len() as u64;
    String::from_utf8(buf).unwrap()
}

fn message_key(sink: &'static str, object: &Value) -> MessageKey {
    let text = |key: &str| object[key].as_str().unwrap().to_owned();
    (sink, text("row"), text("label"))
}

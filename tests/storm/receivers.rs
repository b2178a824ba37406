//! What receives the messages: a queue of the broker, a moody webhook, and whoever reads the ordered files. Each writes down what it
//! was given, and when.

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
use tokio::task::JoinHandle;

use crate::support::{Reply, Request, TestConsumer, WebhookServer};

/// The sinks by their names.
pub const BROKER: &str = "amqp";
pub const HOOK: &str = "hook";
pub const LOG: &str = "log";

/// What makes two arrivals the same message: sink, row and label.
pub type MessageKey = (&'static str, String, String);

/// A message that was taken.
#[derive(Clone, Debug)]
pub struct Arrival {
    pub message: MessageKey,
    /// It came between these times.
    pub earliest: DateTime,
    pub latest: DateTime,
    /// Whose file it is in, if it is in one.
    pub file: Option<usize>,
}

/// A durable queue that nobody reads before the end, so that the broker has nothing of its own to repeat when it is killed.
pub struct Queue {
    queue: TestConsumer,
    ticker: JoinHandle<()>,
}

/// The exchange of messages that say nothing but what time it is: the queue then tells when the others came.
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
                // Until that broker is killed.
                let _ = tick(broker).await;
                tokio::time::sleep(TICK).await;
            }
        });
        Self { queue, ticker }
    }

    /// Everything that has come so far.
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

/// How exactly the queue and the files tell when something came, while the machine is not busy.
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

/// A webhook that fails, hangs and dawdles, until it is told to be good. What is poison it never takes.
pub struct Webhook {
    pub server: WebhookServer,
    state: Arc<Mutex<WebhookState>>,
}

struct WebhookState {
    rng: StdRng,
    is_healthy: bool,
    accepted: Vec<Arrival>,
    /// How often messages have failed alone.
    failures: HashMap<MessageKey, u32>,
}

/// What the state of an entity says whose row the webhook rejects.
pub const POISON: &str = "poison";

/// How often it fails a message at most that is alone: each time the next attempt waits twice as long.
const MAX_FAILURES: u32 = 3;

impl Webhook {
    pub async fn start(seed: u64) -> Self {
        let server = WebhookServer::start().await;
        let state = Arc::new(Mutex::new(WebhookState {
            rng: StdRng::seed_from_u64(seed),
            is_healthy: false,
            accepted: Vec::new(),
            failures: HashMap::new(),
        }));
        let shared = state.clone();
        server.respond_with(move |request| shared.lock().unwrap().handle(request));
        Self { server, state }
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
        let objects: Vec<Value> = serde_json::from_str(request.text()).unwrap();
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

/// Of one row in a hundred one label fails at first, while it takes the other.
fn is_flaky((_, row, label): &MessageKey) -> bool {
    label == "created" && u8::from_str_radix(&row[row.len() - 2..], 16).unwrap() < 3
}

/// Reads the files of the ordered sink as they grow, one of each replica.
pub struct Files {
    lines: Arc<Mutex<Vec<Arrival>>>,
    reader: JoinHandle<()>,
}

impl Files {
    pub fn tail(paths: Vec<PathBuf>) -> Self {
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
                            message: message_key(LOG, &serde_json::from_str(line).unwrap()),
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

/// The whole lines that a file has beyond its last known end.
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

//! NATS servers with JetStream, administered and read over the plain text protocol.
//!
//! A start is cheap, so every test has its own server.

mod connection;
mod operator;

use std::{fs, path::Path, process::Command, time::Duration};

use bson::DateTime;
use data_encoding::BASE64;
use rustix::process::Signal;
use serde_json::{Value, json};

pub use self::{connection::Connection, operator::Operator};
use crate::{BrokerNode, CertAuthority, Identity, eventually, ports, servers::child_process};

/// Covers an election on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The JetStream error for a sequence at or after which a stream has no message.
const NO_MESSAGE: u64 = 10_037;
/// The JetStream errors of a cluster that is still forming: no suitable peers, and no leader.
const NOT_READY: [u64; 2] = [10_005, 10_008];

/// An empty TLS `ClientHello`, which a server answers with an alert.
const EMPTY_TLS_HELLO: &[u8] = b"\x16\x03\x01\x00\x04\x01\x00\x00\x00";

/// How to start a server. The default is one node that anyone may use.
#[derive(Clone, Default)]
pub struct Options {
    /// Extra lines of `nats.conf`, such as `authorization { token: "secret" }`.
    pub config: String,
    /// The `CONNECT` fields with which the test itself logs in, if `config` requires that:
    /// `{"auth_token": …}` or `{"user": …, "pass": …}`.
    pub login: Value,
    pub tls: Tls,
    /// Starts three nodes instead of one.
    pub clustered: bool,
}

/// What a server requires of its clients.
#[derive(Clone, Copy, Default, PartialEq)]
pub enum Tls {
    #[default]
    Off,
    On,
    /// TLS with a client certificate.
    Mutual,
    /// TLS before the server's `INFO`.
    HandshakeFirst,
}

/// A message in a stream.
#[derive(Clone, Debug)]
pub struct Message {
    pub subject: String,
    pub sequence: u64,
    /// When the server stored it.
    pub timestamp: std::time::SystemTime,
    /// In their original order, including repeated names.
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl Message {
    /// Returns the first header with exactly this name.
    pub fn header(&self, name: &str) -> Option<&str> {
        let (_, value) = self.headers.iter().find(|(key, _)| key == name)?;
        Some(value)
    }

    fn parse(json: &Value) -> Self {
        let text = |name: &str| json[name].as_str().unwrap_or_default();
        let bytes = |name: &str| BASE64.decode(text(name).as_bytes()).expect("Base64");

        // The first line is the version.
        let header_block = String::from_utf8(bytes("hdrs")).expect("UTF-8 headers");
        let headers = header_block.lines().skip(1).filter_map(|line| {
            let (name, value) = line.split_once(':')?;
            Some((name.to_owned(), value.trim_start_matches(' ').to_owned()))
        });

        let timestamp = DateTime::parse_rfc3339_str(text("time")).expect("a timestamp");
        Self {
            subject: text("subject").to_owned(),
            sequence: json["seq"].as_u64().expect("a sequence"),
            timestamp: timestamp.to_system_time(),
            headers: headers.collect(),
            body: bytes("data"),
        }
    }
}

/// A server or a cluster.
pub struct Nats {
    nodes: Vec<BrokerNode>,
    options: Options,
    authority: CertAuthority,
    identity: Identity,
}

impl Nats {
    /// Starts one node without TLS or authentication.
    pub async fn start() -> Self {
        Self::start_with(Options::default()).await
    }

    /// Starts three nodes without TLS or authentication.
    pub async fn cluster() -> Self {
        let options = Options {
            clustered: true,
            ..Options::default()
        };
        Self::start_with(options).await
    }

    /// Starts the nodes and waits until JetStream answers.
    pub async fn start_with(options: Options) -> Self {
        let authority = CertAuthority::new();
        let mut nats = Self {
            nodes: Vec::new(),
            identity: authority.issue("server", &["127.0.0.1", "localhost"]),
            options,
            authority,
        };

        let count = if nats.options.clustered { 3 } else { 1 };
        // Each node has one port for clients, and the next for routes to the other nodes.
        let ports: Vec<u16> = (0..count).map(|_| ports::allocate(2)).collect();
        for &port in &ports {
            let node = nats.start_node(port, &ports).await;
            nats.nodes.push(node);
        }

        nats.api("STREAM.NAMES", json!({})).await;
        nats
    }

    /// Starts the node with the client port `port`. `ports` holds that of every node.
    async fn start_node(&self, port: u16, ports: &[u16]) -> BrokerNode {
        let dir = child_process::create_dir();
        // A reload disables JetStream if only the command line has enabled it.
        let jetstream = format!("jetstream {{ store_dir: {dir:?} }}\n");
        let config = self.config(port, ports) + &jetstream;
        fs::write(dir.join("nats.conf"), config).expect("nats.conf");
        write_extra_config(&dir, &self.options.config);

        let mut command = Command::new(child_process::script_path("nats.sh"));
        command.arg(&dir).arg(port.to_string());

        // The server speaks first, unless it waits for a TLS handshake.
        let probe = match self.options.tls {
            Tls::HandshakeFirst => EMPTY_TLS_HELLO,
            _ => b"",
        };
        let node = BrokerNode::spawn(dir, command, port, probe).await;
        node.wait_ready().await;
        node
    }

    /// Replaces [`Options::config`] and makes the nodes reload it, which they do shortly after.
    pub fn reload(&self, config: &str) {
        for node in &self.nodes {
            write_extra_config(node.process.dir(), config);
            node.process.signal(Signal::HUP);
        }
    }

    /// Returns the `nats://` URL of the first node.
    pub fn url(&self) -> String {
        self.urls().swap_remove(0)
    }

    /// Returns the `nats://` URL of every node.
    pub fn urls(&self) -> Vec<String> {
        let url = |node: &BrokerNode| format!("nats://127.0.0.1:{}", node.port());
        self.nodes.iter().map(url).collect()
    }

    /// Returns the CA that signed the servers' certificate, and that they trust for clients.
    pub fn authority(&self) -> &CertAuthority {
        &self.authority
    }

    pub fn nodes(&self) -> &[BrokerNode] {
        &self.nodes
    }

    /// Returns the first node, usually the only one.
    pub fn node(&self) -> &BrokerNode {
        &self.nodes[0]
    }

    /// Returns the running node that leads `stream`, after waiting for any election.
    pub async fn leader(&self, stream: &str) -> &BrokerNode {
        eventually(TIMEOUT, "the stream has a leader", async || {
            let info = self.stream_info(stream).await;
            let leads = |node: &&BrokerNode| info["cluster"]["leader"] == name(node.port());
            self.nodes.iter().find(leads)
        })
        .await
    }

    /// Waits until `stream` has a leader, and its other replicas have caught up.
    pub async fn wait_in_sync(&self, stream: &str) {
        eventually(TIMEOUT, "all replicas are in sync", async || {
            let cluster = self.stream_info(stream).await["cluster"].take();
            let has_leader = !self.options.clustered || cluster["leader"].is_string();
            let is_caught_up = cluster["replicas"]
                .as_array()
                .into_iter()
                .flatten()
                .all(|replica| replica["current"] == true);

            if has_leader && is_caught_up {
                Ok(())
            } else {
                Err(cluster.to_string())
            }
        })
        .await;
    }

    /// Creates a stream on disk, with a replica on every node.
    pub async fn create_stream(&self, stream: &str, subjects: &[&str]) {
        self.create_stream_with(stream, json!({ "subjects": subjects }))
            .await;
    }

    /// Like [`create_stream`](Self::create_stream), with any fields of a JetStream stream
    /// configuration, such as `subjects`, `max_msgs` and `num_replicas`.
    pub async fn create_stream_with(&self, stream: &str, mut config: Value) {
        config["name"] = json!(stream);
        if config["num_replicas"].is_null() {
            config["num_replicas"] = json!(self.nodes.len());
        }
        self.api(&format!("STREAM.CREATE.{stream}"), config).await;
    }

    /// Changes the given fields of a stream's configuration.
    pub async fn update_stream(&self, stream: &str, changes: Value) {
        let mut config = self.stream_info(stream).await["config"].take();
        for (name, value) in changes.as_object().expect("an object") {
            config[name] = value.clone();
        }
        self.api(&format!("STREAM.UPDATE.{stream}"), config).await;
    }

    /// Returns the `config`, `state` and `cluster` of a stream.
    pub async fn stream_info(&self, stream: &str) -> Value {
        self.api(&format!("STREAM.INFO.{stream}"), json!({})).await
    }

    /// Returns the number of messages in `stream`. Cheaper than reading them.
    pub async fn count(&self, stream: &str) -> usize {
        let info = self.stream_info(stream).await;
        info["state"]["messages"].as_u64().expect("a count") as usize
    }

    /// Returns all messages of `stream` in order. Creates no consumer, so it removes nothing.
    pub async fn read(&self, stream: &str) -> Vec<Message> {
        let subject = format!("$JS.API.STREAM.MSG.GET.{stream}");
        let mut messages: Vec<Message> = Vec::new();

        eventually(TIMEOUT, &format!("{stream} is read"), async || {
            let mut connection = self.try_connect().await?;
            loop {
                let next = messages.last().map_or(1, |last| last.sequence + 1);
                let request = json!({ "seq": next, "next_by_subj": ">" });
                let response = connection.request(&subject, &request).await?;
                match response["error"]["err_code"].as_u64() {
                    None => messages.push(Message::parse(&response["message"])),
                    Some(NO_MESSAGE) => return Ok(()),
                    Some(_) => return Err(response.to_string()),
                }
            }
        })
        .await;
        messages
    }

    /// Waits until `stream` has at least `count` messages, and returns all of them.
    pub async fn wait_for(&self, stream: &str, count: usize) -> Vec<Message> {
        let description = format!("{stream} has {count} messages");
        eventually(TIMEOUT, &description, async || {
            let found = self.count(stream).await;
            if found >= count {
                Ok(())
            } else {
                Err(format!("has {found}"))
            }
        })
        .await;
        self.read(stream).await
    }

    /// Calls `$JS.API.{endpoint}`, such as `STREAM.PURGE.orders`. Retries while JetStream is
    /// unavailable, and panics on other errors. A null `request` sends no body.
    pub async fn api(&self, endpoint: &str, request: Value) -> Value {
        let subject = format!("$JS.API.{endpoint}");
        eventually(TIMEOUT, &format!("{subject} answers"), async || {
            let mut connection = self.try_connect().await?;
            let response = connection.request(&subject, &request).await?;
            match response["error"]["err_code"].as_u64() {
                None => Ok(response),
                Some(code) if NOT_READY.contains(&code) => Err(response.to_string()),
                Some(_) => panic!("{subject} failed: {response}"),
            }
        })
        .await
    }

    /// Connects to any node that answers.
    pub async fn connect(&self) -> Connection {
        eventually(TIMEOUT, "a node accepts the login", async || {
            self.try_connect().await
        })
        .await
    }

    async fn try_connect(&self) -> Result<Connection, String> {
        let ca = self.authority.ca_path();
        let tls = (self.options.tls != Tls::Off).then_some((ca.as_path(), &self.identity));

        let mut errors = Vec::new();
        for node in &self.nodes {
            match Connection::open(node.port(), tls, &self.options).await {
                Ok(connection) => return Ok(connection),
                Err(error) => errors.push(error),
            }
        }
        Err(errors.join("; "))
    }

    /// Returns the `nats.conf` of the node at `port`, without its JetStream block.
    fn config(&self, port: u16, ports: &[u16]) -> String {
        let mut config = format!("server_name: {}\ninclude extra.conf\n", name(port));

        if self.options.clustered {
            let route = |port: &u16| format!("nats://127.0.0.1:{}", port + 1);
            let routes: Vec<String> = ports.iter().map(route).collect();
            config += &format!(
                "cluster {{ name: test, listen: \"127.0.0.1:{}\", routes: {routes:?} }}\n",
                port + 1
            );
        }

        if self.options.tls != Tls::Off {
            // The default timeout of the handshake is too short for a busy machine.
            config += &format!(
                "tls {{ cert_file: {:?}, key_file: {:?}, ca_file: {:?}, verify: {}, timeout: 30, \
                 handshake_first: {} }}\n",
                self.identity.cert,
                self.identity.key,
                self.authority.ca_path(),
                self.options.tls == Tls::Mutual,
                self.options.tls == Tls::HandshakeFirst,
            );
        }

        config
    }
}

/// Returns the `server_name` of the node at `port`.
fn name(port: u16) -> String {
    format!("node{port}")
}

fn write_extra_config(dir: &Path, config: &str) {
    fs::write(dir.join("extra.conf"), format!("{config}\n")).expect("extra.conf");
}

//! Calls `Client.java`, which stays running because a JVM is slow to start.

use std::{
    io,
    process::Command,
    time::{Duration, SystemTime},
};

use data_encoding::BASE64;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::{
    ports,
    servers::child_process::{self, ChildProcess},
};

/// A record as the Java consumer sees it.
#[derive(Clone, Debug)]
pub struct Record {
    pub partition: u32,
    pub offset: u64,
    /// When the producer created it, unless the topic uses `LogAppendTime`.
    pub timestamp: SystemTime,
    /// With replacement characters, if it is not UTF-8.
    pub key: Option<String>,
    pub key_bytes: Option<Vec<u8>>,
    /// In their original order, including repeated names. A null value is empty.
    pub headers: Vec<(String, String)>,
    /// The names of the headers whose value is null.
    pub null_headers: Vec<String>,
    pub body: Vec<u8>,
    /// Whether the body is null rather than empty.
    pub is_tombstone: bool,
}

impl Record {
    /// Returns the last header with this name, as Java's `lastHeader` does.
    pub fn header(&self, name: &str) -> Option<&str> {
        let (_, value) = self.headers.iter().rfind(|(key, _)| key == name)?;
        Some(value)
    }

    pub(super) fn parse(json: &Value) -> Self {
        let number = |name: &str| json[name].as_u64().expect("a number");
        let headers = json["headers"].as_array().expect("a list of headers");
        let null_headers = headers
            .iter()
            .filter(|pair| pair[1].is_null())
            .map(|pair| parse_header(pair).0)
            .collect();
        let key_bytes = decode(&json["key"]);

        Self {
            partition: number("partition") as u32,
            offset: number("offset"),
            timestamp: SystemTime::UNIX_EPOCH + Duration::from_millis(number("timestamp")),
            key: key_bytes
                .as_deref()
                .map(|key| String::from_utf8_lossy(key).into()),
            key_bytes,
            headers: headers.iter().map(parse_header).collect(),
            null_headers,
            body: decode(&json["body"]).unwrap_or_default(),
            is_tombstone: json["body"].is_null(),
        }
    }
}

/// Parses `[name, value]`. A null value becomes empty.
fn parse_header(pair: &Value) -> (String, String) {
    let name = pair[0].as_str().expect("a header name");
    let value = decode(&pair[1]).unwrap_or_default();
    (name.to_owned(), String::from_utf8(value).expect("UTF-8"))
}

/// Decodes a Base64 string. Returns `None` for null.
fn decode(value: &Value) -> Option<Vec<u8>> {
    let text = value.as_str()?;
    Some(BASE64.decode(text.as_bytes()).expect("Base64"))
}

/// Opens a connection for each call, so that tests on different runtimes can share it.
#[derive(Serialize, Deserialize)]
pub(super) struct Client {
    process: ChildProcess,
    port: u16,
}

impl Client {
    /// Starts the JVM. Calls fail until it listens.
    pub async fn spawn(brokers: &[String]) -> Self {
        let port = ports::allocate(1);
        let mut command = Command::new(child_process::script_path("kafka.sh"));
        command.args(["Client", &port.to_string(), &brokers.join(",")]);

        Self {
            process: ChildProcess::spawn(child_process::create_dir(), command).await,
            port,
        }
    }

    pub async fn call(&self, request: Value) -> Result<Value, String> {
        assert!(
            self.process.is_running(),
            "the Java client exited: {}",
            self.process.output()
        );

        let mut response = self
            .exchange(request)
            .await
            .map_err(|error| error.to_string())?;
        match response["error"].take() {
            Value::String(error) => Err(error),
            _ => Ok(response["ok"].take()),
        }
    }

    async fn exchange(&self, request: Value) -> io::Result<Value> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).await?;
        stream.write_all(request.to_string().as_bytes()).await?;
        stream.shutdown().await?;

        let mut response = Vec::new();
        stream.read_to_end(&mut response).await?;
        Ok(serde_json::from_slice(&response)?)
    }
}

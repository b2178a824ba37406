//! Emulators of Amazon SQS and SNS, administered and read with boto3.
//!
//! Every test has its own emulator.

use std::{io, process::Command, time::Duration};

use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
};

use crate::{BrokerNode, ports, servers::child_process};

const HTTP_PROBE: &[u8] = b"GET /health HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n";

/// An empty request, which `client.py` answers with an error.
const CLIENT_PROBE: &[u8] = b"\n";

/// The most messages that SQS returns or deletes in one request.
const MAX_BATCH: usize = 10;

/// Outlasts any test, so that a slow reader never receives a message twice.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(3600);

/// An emulator in the region `us-east-1` that accepts any credentials. Its state is in memory.
pub struct Emulator {
    node: BrokerNode,
    /// `client.py`, which stays running because boto3 is slow to import.
    client: BrokerNode,
}

impl Emulator {
    /// Starts ElasticMQ, which emulates SQS and validates messages. It limits them to 256 KiB.
    pub async fn elasticmq() -> Self {
        Self::elasticmq_with(&[]).await
    }

    /// Like [`elasticmq`](Self::elasticmq), with JVM options that override those of `aws.sh`.
    pub async fn elasticmq_with(options: &[&str]) -> Self {
        Self::start("elasticmq", options).await
    }

    /// Starts moto, which emulates SQS, SNS, STS and IAM, but accepts some invalid messages.
    pub async fn moto() -> Self {
        Self::start("moto", &[]).await
    }

    async fn start(program: &str, args: &[&str]) -> Self {
        let node = spawn(program, args, HTTP_PROBE).await;
        let client = spawn("client", &[&endpoint(&node)], CLIENT_PROBE).await;

        node.wait_ready().await;
        client.wait_ready().await;
        Self { node, client }
    }

    /// Returns the emulator's process. A restart loses all queues and topics.
    pub fn node(&self) -> &BrokerNode {
        &self.node
    }

    pub fn port(&self) -> u16 {
        self.node.port()
    }

    /// Returns the `http://` URL of all services.
    pub fn endpoint(&self) -> String {
        endpoint(&self.node)
    }

    /// Returns the environment variables that point an AWS SDK at this emulator.
    pub fn env(&self) -> Vec<(&'static str, String)> {
        vec![
            ("AWS_ACCESS_KEY_ID", "test".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "test".to_owned()),
            ("AWS_REGION", "us-east-1".to_owned()),
            ("AWS_ENDPOINT_URL", self.endpoint()),
            ("AWS_EC2_METADATA_DISABLED", "true".to_owned()),
        ]
    }

    /// Calls a method of a boto3 client, such as `create_topic` of `sns`, with keyword `arguments`.
    /// Bytes in the response are Base64. Panics on errors.
    pub async fn call(&self, service: &str, operation: &str, arguments: Value) -> Value {
        let request = json!({ "service": service, "operation": operation, "arguments": arguments });
        let mut response = self
            .exchange(&request)
            .await
            .unwrap_or_else(|error| panic!("boto3 did not answer: {error}: {}", self.client.log()));

        if let Some(error) = response["error"].as_str() {
            panic!("{request} failed: {error}");
        }
        response["ok"].take()
    }

    /// Creates a queue and returns its URL. If `name` ends in `.fifo`, it is a FIFO queue without
    /// content-based deduplication.
    pub async fn create_queue(&self, name: &str) -> String {
        let mut arguments = json!({ "QueueName": name });
        if name.ends_with(".fifo") {
            arguments["Attributes"] = json!({ "FifoQueue": "true" });
        }

        let response = self.call("sqs", "create_queue", arguments).await;
        response["QueueUrl"].as_str().expect("a URL").to_owned()
    }

    /// Receives and deletes messages until the queue returns none. Returns them as boto3 does, with
    /// all message and system attributes, in order of receipt.
    pub async fn receive(&self, queue_url: &str) -> Vec<Value> {
        let arguments = json!({
            "QueueUrl": queue_url,
            "MaxNumberOfMessages": MAX_BATCH,
            "VisibilityTimeout": VISIBILITY_TIMEOUT.as_secs(),
            "MessageAttributeNames": ["All"],
            "MessageSystemAttributeNames": ["All"],
            // The older name of the previous parameter.
            "AttributeNames": ["All"],
        });

        let mut messages = Vec::new();
        loop {
            let mut response = self.call("sqs", "receive_message", arguments.clone()).await;
            match response["Messages"].take() {
                Value::Array(batch) if !batch.is_empty() => {
                    self.delete(queue_url, &batch).await;
                    messages.extend(batch);
                }
                _ => return messages,
            }
        }
    }

    async fn delete(&self, queue_url: &str, messages: &[Value]) {
        let entries: Vec<_> = messages
            .iter()
            .enumerate()
            .map(|(id, message)| {
                json!({ "Id": id.to_string(), "ReceiptHandle": message["ReceiptHandle"] })
            })
            .collect();

        let arguments = json!({ "QueueUrl": queue_url, "Entries": entries });
        let response = self.call("sqs", "delete_message_batch", arguments).await;
        assert!(response["Failed"][0].is_null(), "delete failed: {response}");
    }

    /// Opens a connection for each call, so that calls can be concurrent or cancelled.
    async fn exchange(&self, request: &Value) -> io::Result<Value> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.client.port())).await?;
        stream.write_all(format!("{request}\n").as_bytes()).await?;

        let mut response = String::new();
        BufReader::new(stream).read_line(&mut response).await?;
        Ok(serde_json::from_str(&response)?)
    }
}

/// Starts a program of `aws.sh` on a new port, without waiting for it.
async fn spawn(program: &str, args: &[&str], probe: &[u8]) -> BrokerNode {
    let port = ports::allocate(1);
    let mut command = Command::new(child_process::script_path("aws.sh"));
    command.arg(program).arg(port.to_string()).args(args);

    BrokerNode::spawn(child_process::create_dir(), command, port, probe).await
}

fn endpoint(node: &BrokerNode) -> String {
    format!("http://127.0.0.1:{}", node.port())
}

//! An OpenTelemetry Collector that receives OTLP, and writes the spans to a file.

use std::{fs, path::Path, process::Command};

use serde_json::{Value, json};

use crate::{BrokerNode, CertAuthority, TIMEOUT, eventually, ports, servers::child_process};

/// A span that the collector has received.
#[derive(Clone, Debug)]
pub struct CollectedSpan {
    /// In OTLP's JSON encoding.
    pub json: Value,
    /// The attributes, as an object.
    pub attributes: Value,
    /// The attributes of the resource, and the request header `x-api-key` as `api_key`.
    pub resource: Value,
}

pub struct OtelCollector {
    node: BrokerNode,
    scheme: &'static str,
}

impl OtelCollector {
    /// With `tls`, serves a certificate of that authority, and requires one from clients.
    pub async fn start(tls: Option<&CertAuthority>) -> Self {
        let dir = child_process::create_dir();
        let port = ports::allocate(2);

        let config = config(&dir, port, tls);
        let path = dir.join("config.yaml");
        fs::write(&path, config.to_string()).expect("config.yaml");

        let binary = child_process::script_path("../../../.servers/collector/otelcol");
        assert!(binary.exists(), "run `install.sh collector`");
        let mut command = Command::new(binary);
        command.arg("--config").arg(path);

        // The HTTP receiver starts last, and answers this even if it expects TLS.
        let node = BrokerNode::spawn(dir, command, port, b"GET / HTTP/1.0\r\n\r\n").await;
        node.wait_ready().await;

        let scheme = if tls.is_some() { "https" } else { "http" };
        Self { node, scheme }
    }

    pub fn node(&self) -> &BrokerNode {
        &self.node
    }

    /// Returns the endpoint for `grpc` or `http/protobuf`.
    pub fn url(&self, protocol: &str) -> String {
        let port = match protocol {
            "grpc" => self.node.port() + 1,
            _ => self.node.port(),
        };
        format!("{}://127.0.0.1:{port}", self.scheme)
    }

    /// Returns the spans that have arrived since the last start.
    pub fn spans(&self) -> Vec<CollectedSpan> {
        let text = fs::read_to_string(self.node.process.dir().join("spans")).unwrap_or_default();
        // The last line may be incomplete.
        let requests: Vec<_> = text
            .lines()
            .flat_map(serde_json::from_str::<Value>)
            .collect();

        let mut spans = Vec::new();
        for group in requests
            .iter()
            .flat_map(|request| items(&request["resourceSpans"]))
        {
            for span in items(&group["scopeSpans"]).flat_map(|scope| items(&scope["spans"])) {
                spans.push(CollectedSpan {
                    json: span.clone(),
                    attributes: attributes(span),
                    resource: attributes(&group["resource"]),
                });
            }
        }
        spans
    }

    /// Waits until at least `count` spans match `filter`, and returns all that do.
    pub async fn wait_for(
        &self,
        count: usize,
        filter: impl Fn(&CollectedSpan) -> bool,
    ) -> Vec<CollectedSpan> {
        eventually(TIMEOUT, &format!("{count} spans arrive"), async || {
            let spans: Vec<_> = self.spans().into_iter().filter(&filter).collect();
            if spans.len() >= count {
                Ok(spans)
            } else {
                Err(spans.len().to_string())
            }
        })
        .await
    }
}

/// Returns a configuration that receives HTTP on `port` and gRPC on the next, and writes the spans
/// to a file in `dir`.
fn config(dir: &Path, port: u16, tls: Option<&CertAuthority>) -> Value {
    let protocols = json!({ "http": receiver(port, tls), "grpc": receiver(port + 1, tls) });
    let api_key =
        json!({ "key": "api_key", "from_context": "metadata.x-api-key", "action": "insert" });
    let pipeline =
        json!({ "receivers": ["otlp"], "processors": ["resource"], "exporters": ["file"] });

    json!({
        "receivers": { "otlp": { "protocols": protocols } },
        "processors": { "resource": { "attributes": [api_key] } },
        "exporters": { "file": { "path": dir.join("spans"), "flush_interval": "50ms" } },
        "service": {
            "pipelines": { "traces": pipeline },
            "telemetry": { "metrics": { "level": "none" } },
        },
    })
}

fn receiver(port: u16, tls: Option<&CertAuthority>) -> Value {
    let endpoint = format!("127.0.0.1:{port}");
    let mut receiver = json!({ "endpoint": endpoint, "include_metadata": true });

    if let Some(authority) = tls {
        let identity = authority.issue(&format!("collector{port}"), &["127.0.0.1"]);
        receiver["tls"] = json!({
            "cert_file": identity.cert, "key_file": identity.key,
            "client_ca_file": authority.ca_path(),
        });
    }
    receiver
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Returns the attributes of a span or resource as an object. Integers are strings, as in OTLP's
/// JSON.
fn attributes(owner: &Value) -> Value {
    let pair = |attribute: &Value| {
        let value = attribute["value"].as_object()?.values().next()?;
        Some((attribute["key"].as_str()?.to_owned(), value.clone()))
    };
    Value::Object(items(&owner["attributes"]).filter_map(pair).collect())
}

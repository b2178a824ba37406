//! A minimal client of the [NATS protocol](https://docs.nats.io/reference/reference-protocols/nats-protocol).

use std::{io, path::Path, sync::Arc, time::Duration};

use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{
    TlsConnector,
    rustls::{
        ClientConfig, RootCertStore,
        crypto::aws_lc_rs,
        pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    },
};

use super::{Options, Tls};
use crate::{Identity, unique};

/// A paused node never answers, and neither does a cluster during an election.
const TIMEOUT: Duration = Duration::from_secs(5);

trait Transport: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Transport for T {}

/// A logged-in connection to one node.
pub struct Connection {
    stream: BufReader<Box<dyn Transport>>,
    inbox: String,
}

impl Connection {
    /// Connects and logs in. Uses TLS if given the CA and a client certificate.
    pub(super) async fn open(
        port: u16,
        tls: Option<(&Path, &Identity)>,
        options: &Options,
    ) -> Result<Self, String> {
        bounded(async {
            let mut tcp = BufReader::new(TcpStream::connect(("127.0.0.1", port)).await?);
            tcp.get_ref().set_nodelay(true)?;
            if options.tls != Tls::HandshakeFirst {
                // `INFO` precedes the TLS handshake.
                tcp.read_line(&mut String::new()).await?;
            }

            let transport: Box<dyn Transport> = match tls {
                Some((ca, identity)) => {
                    let host = "localhost".try_into().expect("a host name");
                    Box::new(connector(ca, identity).connect(host, tcp).await?)
                }
                None => Box::new(tcp),
            };

            let mut connection = Self {
                stream: BufReader::new(transport),
                inbox: unique("_INBOX.test"),
            };

            let mut fields = options.login.clone();
            fields["verbose"] = json!(false);
            let hello = format!("CONNECT {fields}\r\nSUB {} inbox\r\n", connection.inbox);
            connection.confirm(&hello).await?;
            Ok(connection)
        })
        .await
    }

    /// Subscribes to `subject` until the connection is dropped, and never replies.
    pub async fn subscribe(&mut self, subject: &str) {
        let command = format!("SUB {subject} {subject}\r\n");
        let result = bounded(self.confirm(&command)).await;
        result.expect("a subscription");
    }

    /// Publishes JSON, or nothing for null, and returns the JSON of the reply. On the subject of a
    /// stream, that is the acknowledgement.
    pub async fn request(&mut self, subject: &str, body: &Value) -> Result<Value, String> {
        let body = match body {
            Value::Null => String::new(),
            body => body.to_string(),
        };
        let command = format!("PUB {subject} {} {}\r\n{body}\r\n", self.inbox, body.len());

        bounded(async {
            self.write(&command).await?;
            let line = self.wait_for("MSG ").await?;
            // The line ends with the size of the payload.
            let size: usize = line
                .split_whitespace()
                .last()
                .unwrap_or_default()
                .parse()
                .map_err(io::Error::other)?;

            let mut reply = vec![0; size + "\r\n".len()];
            self.stream.read_exact(&mut reply).await?;
            Ok(serde_json::from_slice(&reply)?)
        })
        .await
    }

    /// Sends `commands` and waits until the server has processed them.
    async fn confirm(&mut self, commands: &str) -> io::Result<()> {
        self.write(&format!("{commands}PING\r\n")).await?;
        self.wait_for("PONG").await.map(drop)
    }

    async fn write(&mut self, text: &str) -> io::Result<()> {
        self.stream.write_all(text.as_bytes()).await?;
        self.stream.flush().await
    }

    /// Returns the next line that starts with `prefix`.
    async fn wait_for(&mut self, prefix: &str) -> io::Result<String> {
        loop {
            let mut line = String::new();
            if self.stream.read_line(&mut line).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }

            if line.starts_with(prefix) {
                return Ok(line);
            }
            if line.starts_with("-ERR") {
                return Err(io::Error::other(line));
            }
            if line.starts_with("PING") {
                self.write("PONG\r\n").await?;
            }
        }
    }
}

/// Runs `operation` with [`TIMEOUT`], and converts its error to text.
async fn bounded<T>(operation: impl Future<Output = io::Result<T>>) -> Result<T, String> {
    let result = timeout(TIMEOUT, operation)
        .await
        .map_err(|_| format!("no answer within {TIMEOUT:?}"))?;
    result.map_err(|error| error.to_string())
}

fn connector(ca: &Path, identity: &Identity) -> TlsConnector {
    let certificate = |path: &Path| CertificateDer::from_pem_file(path).expect("a certificate");
    let key = PrivateKeyDer::from_pem_file(&identity.key).expect("a key");

    let mut roots = RootCertStore::empty();
    roots.add(certificate(ca)).expect("a CA certificate");

    let config = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
        .with_safe_default_protocol_versions()
        .expect("a TLS version")
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![certificate(&identity.cert)], key)
        .expect("a matching key");
    Arc::new(config).into()
}

//! An HTTP server that records requests and sends scripted replies.
//!
//! It uses raw TCP, because HTTP libraries cannot produce these protocol violations.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use crate::{eventually, ports};

const BIND_TIMEOUT: Duration = Duration::from_secs(10);

/// Listens on a free port until dropped. Responds with 204 by default.
pub struct WebhookServer {
    address: SocketAddr,
    shared: Arc<Shared>,
    /// `None` while stopped.
    tasks: Mutex<Option<JoinSet<()>>>,
}

struct Shared {
    handler: Mutex<Handler>,
    requests: Mutex<Vec<Request>>,
    responses: Mutex<Vec<(u16, Request)>>,
    /// The total number of accepted connections.
    connections: Mutex<usize>,
}

type Handler = Arc<dyn Fn(&Request) -> Reply + Send + Sync>;

#[derive(Clone, Debug)]
pub struct Request {
    pub request_line: String,
    /// Header names are lowercase.
    pub headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
    /// The number of earlier requests on the same connection.
    pub index: usize,
}

impl Request {
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    /// Returns searchable text that includes the payloads and row ids, in any body format.
    pub fn text(&self) -> String {
        self.header("toa-row").to_owned() + &String::from_utf8_lossy(&self.body)
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).expect("a JSON body")
    }

    /// Returns the objects of a batch, or an equivalent object for a single message.
    pub fn messages(&self) -> Vec<Value> {
        if !self.headers.contains_key("toa-row") {
            return serde_json::from_value(self.json()).expect("a batch");
        }

        let decode =
            |name| percent_encoding::percent_decode_str(self.header(name)).decode_utf8_lossy();
        let parse = |name| serde_json::from_str::<Value>(&decode(name)).expect("a JSON header");
        vec![json!({
            "id": self.header("webhook-id"), "row": decode("toa-row"), "label": decode("toa-label"),
            "component": decode("toa-component"), "entity": parse("toa-entity"),
            "time": self.headers.get("toa-time"), "attempt": parse("toa-attempt"),
            "delivery": self.header("toa-delivery"), "content_type": self.header("content-type"),
            "data": self.json(),
        })]
    }

    /// Returns the integer entity id of each message.
    pub fn entities(&self) -> Vec<usize> {
        let id = |message: &Value| message["entity"].as_u64().expect("an integer id") as usize;
        self.messages().iter().map(id).collect()
    }
}

/// How the server responds to a request.
#[derive(Clone, Debug)]
pub enum Reply {
    Response(u16, Vec<(&'static str, String)>, String),
    Delayed(Duration, Box<Reply>),
    /// Sends the status and part of the body, then closes the connection.
    Truncated(u16),
    /// Omits `content-length`, so closing the connection ends the response.
    NoLength(u16),
    /// Sends an infinite body.
    Endless(u16),
    /// Sends one body byte every 20 ms, forever.
    Trickle,
    /// Resets the connection.
    Reset,
    /// Closes the connection without responding.
    Close,
    /// Never responds.
    Hang,
    Garbage,
}

impl Reply {
    pub fn status(status: u16) -> Self {
        Self::Response(status, Vec::new(), String::new())
    }

    pub fn body(status: u16, body: impl Into<String>) -> Self {
        Self::Response(status, Vec::new(), body.into())
    }

    pub fn with_header(status: u16, name: &'static str, value: impl Into<String>) -> Self {
        Self::Response(status, vec![(name, value.into())], String::new())
    }
}

impl WebhookServer {
    pub async fn start() -> Self {
        // Another socket could take an ephemeral port while the server is stopped.
        let address = SocketAddr::from(([127, 0, 0, 1], ports::allocate(1)));
        let server = Self {
            address,
            shared: Arc::new(Shared {
                handler: Mutex::new(Arc::new(|_: &Request| Reply::status(204))),
                requests: Mutex::default(),
                responses: Mutex::default(),
                connections: Mutex::default(),
            }),
            tasks: Mutex::default(),
        };
        server.serve(bind(address).await);
        server
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    /// Sets the handler for subsequent requests.
    pub fn respond_with(&self, handler: impl Fn(&Request) -> Reply + Send + Sync + 'static) {
        *self.shared.handler.lock().unwrap() = Arc::new(handler);
    }

    /// Closes the listener and all connections.
    pub async fn stop(&self) {
        let tasks = self.tasks.lock().unwrap().take();
        if let Some(mut tasks) = tasks {
            tasks.shutdown().await;
        }
    }

    /// Listens at the same address again.
    pub async fn restart(&self) {
        self.serve(bind(self.address).await);
    }

    /// Returns all fully received requests.
    pub fn requests(&self) -> Vec<Request> {
        self.shared.requests.lock().unwrap().clone()
    }

    /// Returns the requests answered with `status`, even if the client missed the response.
    pub fn requests_with_status(&self, status: u16) -> Vec<Request> {
        let responses = self.shared.responses.lock().unwrap();
        responses
            .iter()
            .filter(|(code, _)| *code == status)
            .map(|(_, request)| request.clone())
            .collect()
    }

    pub fn connections(&self) -> usize {
        *self.shared.connections.lock().unwrap()
    }

    fn serve(&self, listener: TcpListener) {
        let shared = self.shared.clone();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            // Dropping the set with this task aborts the connections.
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                *shared.connections.lock().unwrap() += 1;
                connections.spawn(handle_connection(stream, shared.clone()));
            }
        });
        *self.tasks.lock().unwrap() = Some(tasks);
    }
}

/// Retries, because a child process holds a copy of a closed listener between `fork` and `exec`.
async fn bind(address: SocketAddr) -> TcpListener {
    eventually(BIND_TIMEOUT, "the port is free", async || {
        TcpListener::bind(address).await.ok()
    })
    .await
}

/// Records and answers requests until either side closes the connection.
async fn handle_connection(stream: TcpStream, shared: Arc<Shared>) {
    let mut stream = BufReader::new(stream);
    let mut index = 0;
    while let Some(request) = read_request(&mut stream, index).await {
        index += 1;

        let handler = shared.handler.lock().unwrap().clone();
        let reply = handler(&request);

        shared.requests.lock().unwrap().push(request.clone());
        if let Reply::Response(status, ..) = reply {
            shared.responses.lock().unwrap().push((status, request));
        }

        if !send_reply(stream.get_mut(), reply).await {
            return;
        }
    }
}

/// Returns `None` if the connection ends first, or `content-length` is invalid.
async fn read_request(stream: &mut BufReader<TcpStream>, index: usize) -> Option<Request> {
    let request_line = read_line(stream).await?;

    let mut headers = BTreeMap::new();
    loop {
        let header = read_line(stream).await?;
        let Some((name, value)) = header.split_once(':') else {
            break;
        };
        headers.insert(name.to_lowercase(), value.trim().to_owned());
    }

    let length = headers.get("content-length").map_or("0", String::as_str);
    let mut body = vec![0; length.parse().ok()?];
    stream.read_exact(&mut body).await.ok()?;

    Some(Request {
        request_line,
        headers,
        body,
        index,
    })
}

async fn read_line(stream: &mut BufReader<TcpStream>) -> Option<String> {
    let mut line = String::new();
    let length = stream.read_line(&mut line).await.ok()?;
    (length > 0).then(|| line.trim_end().to_owned())
}

/// Sends `reply`, and returns `true` if the connection stays open. Only a complete response keeps
/// it open, so the other replies ignore write errors.
async fn send_reply(stream: &mut TcpStream, mut reply: Reply) -> bool {
    while let Reply::Delayed(delay, inner) = reply {
        tokio::time::sleep(delay).await;
        reply = *inner;
    }

    match reply {
        Reply::Response(status, headers, body) => {
            return write_response(stream, status, headers, &body).await;
        }
        Reply::Truncated(status) => {
            let text = format!("HTTP/1.1 {status} X\r\ncontent-length: 100\r\n\r\nhalf of");
            let _ = stream.write_all(text.as_bytes()).await;
        }
        Reply::NoLength(status) => {
            let text = format!("HTTP/1.0 {status} X\r\n\r\n");
            let _ = stream.write_all(text.as_bytes()).await;
        }
        Reply::Endless(status) => {
            let text = format!("HTTP/1.1 {status} X\r\ncontent-type: text/plain\r\n\r\n");
            let mut is_open = stream.write_all(text.as_bytes()).await.is_ok();
            while is_open {
                is_open = stream.write_all(&[b'x'; 16 * 1024]).await.is_ok();
            }
        }
        Reply::Trickle => {
            let mut is_open = stream.write_all(b"HTTP/1.1 200 X\r\n\r\n").await.is_ok();
            while is_open {
                tokio::time::sleep(Duration::from_millis(20)).await;
                is_open = stream.write_all(b"x").await.is_ok();
            }
        }
        Reply::Reset => {
            let _ = stream.set_zero_linger();
        }
        Reply::Hang => std::future::pending().await,
        Reply::Garbage => {
            let _ = stream.write_all(b"220 mail.example ESMTP\r\n").await;
        }
        Reply::Close | Reply::Delayed(..) => {}
    }

    false
}

async fn write_response(
    stream: &mut TcpStream,
    status: u16,
    headers: Vec<(&'static str, String)>,
    body: &str,
) -> bool {
    let mut text = format!("HTTP/1.1 {status} X\r\n");
    for (name, value) in headers {
        text += &format!("{name}: {value}\r\n");
    }
    if status != 204 {
        text += &format!("content-length: {}\r\n", body.len());
    }

    text += &format!("\r\n{body}");
    stream.write_all(text.as_bytes()).await.is_ok()
}

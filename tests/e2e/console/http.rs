//! A raw HTTP client, for requests that a browser would not send.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use super::{Console, TIMEOUT};

pub struct Response {
    pub status: u16,
    head: String,
    pub body: String,
}

impl Response {
    /// Reads until the server closes the connection.
    async fn read(mut stream: TcpStream) -> Self {
        let mut text = String::new();
        let read = timeout(TIMEOUT, stream.read_to_string(&mut text)).await;
        read.expect("the response ends").unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        Self {
            status: head.split(' ').nth(1).unwrap().parse().unwrap(),
            head: head.to_owned(),
            body: body.to_owned(),
        }
    }

    /// `name` must be lowercase.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut lines = self.head.lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

/// Sends one credentials header with every request.
pub struct Client {
    address: String,
    credentials: String,
}

impl Client {
    pub fn anonymous(console: &Console) -> Self {
        Self {
            address: console.address.clone(),
            credentials: String::new(),
        }
    }

    pub fn bearer(console: &Console, token: &str) -> Self {
        Self {
            address: console.address.clone(),
            credentials: format!("Authorization: Bearer {token}\r\n"),
        }
    }

    /// Signs in. The client keeps its cookie even if the server clears it.
    pub async fn sign_in(console: &Console, token: &str) -> Self {
        let client = Self::anonymous(console);
        let response = client.post("/login", &format!("token={token}")).await;
        let cookie = response.header("set-cookie").unwrap();
        Self {
            credentials: format!("Cookie: {}\r\n", cookie.split_once(';').unwrap().0),
            ..client
        }
    }

    pub async fn get(&self, path: &str) -> Response {
        Response::read(self.send("GET", path, "").await).await
    }

    pub async fn post(&self, path: &str, form: &str) -> Response {
        Response::read(self.send("POST", path, form).await).await
    }

    /// Sends a request and returns the connection. HTTP/1.0 avoids chunked encoding.
    async fn send(&self, method: &str, path: &str, body: &str) -> TcpStream {
        let (credentials, length) = (&self.credentials, body.len());
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: localhost\r\n{credentials}\
             Content-Length: {length}\r\n\r\n{body}"
        );
        let mut stream = TcpStream::connect(&self.address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }
}

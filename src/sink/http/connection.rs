//! An HTTP/1.1 client connection.
//!
//! There is no background task. The request future drives the connection, so nothing more is sent
//! once a delivery is cancelled.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use http_body_util::{BodyExt, Full, Limited};
use hyper::{
    Request, Response,
    body::{Bytes, Incoming},
    client::conn::http1::{self, SendRequest},
};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf, join, split},
    net::{TcpStream, lookup_host},
};
use tokio_rustls::TlsConnector;

use super::endpoint::Endpoint;
use crate::sink::connect::connect_any;

/// Longer response bodies are ignored.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// A longer response head fails the request.
const MAX_HEAD_BYTES: usize = 64 * 1024;

trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

pub(super) struct Connection {
    sender: SendRequest<Full<Bytes>>,
    driver: http1::Connection<TokioIo<Box<dyn Duplex>>, Full<Bytes>>,
    /// Whether a request has completed, after which the server may close the connection as idle.
    pub(super) is_reused: bool,
}

/// A response whose body is `None` if it exceeded [`MAX_RESPONSE_BYTES`].
pub(super) type BufferedResponse = Response<Option<Bytes>>;

impl Connection {
    pub(super) async fn open(
        endpoint: &Endpoint,
        tls: Option<Arc<ClientConfig>>,
        timeout: Duration,
    ) -> io::Result<Self> {
        let host = endpoint.host();
        let addresses = lookup_host((host, endpoint.port())).await?.collect();
        let stream = connect_any(addresses, timeout, TcpStream::connect).await?;
        stream.set_nodelay(true)?;
        let stream: Box<dyn Duplex> = match tls {
            Some(config) => {
                let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
                let (read, write) = split(TlsConnector::from(config).connect(name, stream).await?);
                Box::new(join(LenientTls(read), write))
            }
            None => Box::new(stream),
        };
        let (sender, driver) = http1::Builder::new()
            .max_buf_size(MAX_HEAD_BYTES)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(io::Error::other)?;
        Ok(Self {
            sender,
            driver,
            is_reused: false,
        })
    }

    /// Returns `true` if the connection can send another request.
    pub(super) async fn is_open(&mut self) -> bool {
        tokio::select! {
            // Poll the driver first, so that it detects a closed connection.
            biased;
            _ = &mut self.driver => false,
            ready = self.sender.ready() => ready.is_ok(),
        }
    }

    /// Sends a request and reads the response, without a timeout. The connection cannot be reused
    /// after an error or an oversized response.
    pub(super) async fn round_trip(
        &mut self,
        request: Request<Full<Bytes>>,
    ) -> hyper::Result<BufferedResponse> {
        let request_future = async {
            let response = self.sender.send_request(request).await?;
            read_response(response).await
        };
        tokio::pin!(request_future);
        let result = tokio::select! {
            biased;
            result = &mut request_future => result,
            // The connection closed, but a buffered response may still be readable.
            _ = &mut self.driver => request_future.await,
        };
        self.is_reused |= result.is_ok();
        result
    }
}

/// Treats a missing TLS `close_notify` as a normal EOF, because Python's HTTP server omits it. A
/// body shorter than its `Content-Length` is still an error.
struct LenientTls<T>(T);

impl<T: AsyncRead + Unpin> AsyncRead for LenientTls<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.0).poll_read(context, buf) {
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Poll::Ready(Ok(()))
            }
            other => other,
        }
    }
}

async fn read_response(response: Response<Incoming>) -> hyper::Result<BufferedResponse> {
    let (head, body) = response.into_parts();
    let body = match Limited::new(body, MAX_RESPONSE_BYTES).collect().await {
        Ok(body) => Some(body.to_bytes()),
        Err(error) => match error.downcast::<hyper::Error>() {
            Ok(error) => return Err(*error),
            // The only other error is exceeding the size limit.
            Err(_) => None,
        },
    };
    Ok(Response::from_parts(head, body))
}

/// Describes a request error without quoting the response.
pub(super) fn describe_error(error: &hyper::Error) -> &'static str {
    match error {
        error if error.is_incomplete_message() => {
            "the connection closed before the response was complete"
        }
        error if error.is_parse() => "the response is not valid HTTP/1.1",
        _ => "the connection failed before the response was complete",
    }
}

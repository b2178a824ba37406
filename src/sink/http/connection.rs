//! One connection to a destination, and one request on it.
//!
//! Nothing runs beside a delivery: the connection is driven by whoever awaits an answer on it, and whoever drops that ends
//! the connection too. So nothing leaves after a delivery was given up.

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

/// How much of an answer's body is read. A body that is longer has no meaning.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// How much of an answer's head is read; one that is longer is no answer.
const MAX_HEAD_BYTES: usize = 64 * 1024;

trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

pub(super) struct Connection {
    sender: SendRequest<Full<Bytes>>,
    driver: http1::Connection<TokioIo<Box<dyn Duplex>>, Full<Bytes>>,
    /// Whether there was an answer on it before, so that the other side may end it for having been idle.
    pub(super) is_reused: bool,
}

/// What was answered, with no body if there was too much of it.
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

    /// Whether it takes a request: the other side may have closed it meanwhile.
    pub(super) async fn is_open(&mut self) -> bool {
        tokio::select! {
            // First, so that it learns of the end before it is asked.
            biased;
            _ = &mut self.driver => false,
            ready = self.sender.ready() => ready.is_ok(),
        }
    }

    /// Sends a request and awaits the answer to it, for as long as it takes. After an error, and after an answer that was
    /// too long, the connection is of no use any more.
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
            // What came until then is still there to be read.
            _ = &mut self.driver => request_future.await,
        };
        self.is_reused |= result.is_ok();
        result
    }
}

/// What is read of a TLS stream, which may end without `close_notify`, since the HTTP server of Python sends none. An answer without a length is
/// complete when the stream ends, as it is without TLS. An answer that is shorter than its length is still an error.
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
            // Any other error than that of the connection is that of the limit.
            Err(_) => None,
        },
    };
    Ok(Response::from_parts(head, body))
}

/// Why there is no answer, in our own words.
pub(super) fn describe_error(error: &hyper::Error) -> &'static str {
    match error {
        error if error.is_incomplete_message() => "the connection ended before the answer did",
        error if error.is_parse() => "what the destination answered is no HTTP/1.1",
        _ => "the connection broke before the answer was whole",
    }
}

//! The HTTP server behind every listener. It limits what a client can make the process hold.
//!
//! At the connection limit, a new connection replaces the oldest instead of waiting, so that no
//! client can keep a health check out. That also ends responses that a client never reads.

use std::{collections::VecDeque, convert::Infallible, net::SocketAddr, pin::pin, time::Duration};

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::ConnectInfo,
    http::{Request, StatusCode},
    response::{IntoResponse, Response},
    serve::Listener,
};
use futures::future::join_all;
use hyper::{
    body::Incoming,
    server::conn::http1,
    service::{Service, service_fn},
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use toa_outbox_core::util::task::spawn;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinHandle,
    time::timeout,
};
use tokio_util::sync::CancellationToken;

/// Far below the usual limit of 1,024 open files, which the database and the sinks need too.
const MAX_CONNECTIONS: usize = 128;

/// The time allowed for the headers of a request, including the idle time before them, and again
/// for its body.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The limit on the headers of a request, and on its body.
const MAX_REQUEST_BYTES: usize = 256 * 1024;

/// How long in-flight requests may delay shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves `router` until `stop` is cancelled. Handlers can extract `ConnectInfo<SocketAddr>`.
pub(crate) async fn serve(mut listener: TcpListener, router: Router, stop: CancellationToken) {
    // Oldest first.
    let mut connections: VecDeque<JoinHandle<()>> = VecDeque::new();
    // Unlike the inherent method, `Listener::accept` retries after an error.
    while let Some((stream, peer)) = stop
        .run_until_cancelled(Listener::accept(&mut listener))
        .await
    {
        connections.retain(|connection| !connection.is_finished());
        if connections.len() >= MAX_CONNECTIONS
            && let Some(oldest) = connections.pop_front()
        {
            oldest.abort();
            // The socket is open until the task has ended.
            let _ = oldest.await;
        }

        let connection = serve_connection(stream, peer, router.clone(), stop.clone());
        connections.push_back(spawn(connection));
    }

    drop(listener);
    let _ = timeout(SHUTDOWN_TIMEOUT, join_all(connections)).await;
}

async fn serve_connection(
    stream: TcpStream,
    peer: SocketAddr,
    router: Router,
    stop: CancellationToken,
) {
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(ConnectInfo(peer));
        respond(router.clone(), request)
    });

    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(READ_TIMEOUT)
        .max_buf_size(MAX_REQUEST_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);

    // An error concerns only this client, and logging it would let a stranger fill the log.
    let is_stopping = stop
        .run_until_cancelled(connection.as_mut())
        .await
        .is_none();
    if is_stopping {
        connection.as_mut().graceful_shutdown();
        let _ = connection.await;
    }
}

/// Reads the body, so that no handler waits for a client, and then routes the request.
async fn respond(router: Router, request: Request<Incoming>) -> Result<Response, Infallible> {
    let (head, body) = request.into_parts();
    let body = match timeout(READ_TIMEOUT, to_bytes(Body::new(body), MAX_REQUEST_BYTES)).await {
        Ok(Ok(body)) => Body::from(body),
        // After any other error, the client is gone.
        Ok(Err(_)) => return Ok(StatusCode::PAYLOAD_TOO_LARGE.into_response()),
        Err(_) => return Ok(StatusCode::REQUEST_TIMEOUT.into_response()),
    };

    route(router, Request::from_parts(head, body)).await
}

pub(crate) async fn route(router: Router, request: Request<Body>) -> Result<Response, Infallible> {
    TowerToHyperService::new(router).call(request).await
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use futures::stream;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const GET: &str = "GET / HTTP/1.1\r\nHost: here\r\n\r\n";
    const STREAM: &str = "GET /stream HTTP/1.1\r\nHost: here\r\n\r\n";
    const SLOW_BODY: &str = "POST / HTTP/1.1\r\nHost: here\r\nContent-Length: 9\r\n\r\nslow";

    async fn start() -> SocketAddr {
        let endless = async || Body::from_stream(stream::pending::<Result<String, Infallible>>());
        let router = Router::new()
            .route("/", get(async || "ok"))
            .route("/stream", get(endless));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        spawn(serve(listener, router, CancellationToken::new()));
        address
    }

    async fn send(address: SocketAddr, request: &str) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    async fn assert_ok(stream: &mut TcpStream) {
        let mut response = [0; 1024];
        let length = stream.read(&mut response).await.unwrap();
        assert!(response[..length].starts_with(b"HTTP/1.1 200"));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_and_idle_clients_are_disconnected() {
        let address = start().await;
        for request in ["", "GET / HT", SLOW_BODY, GET] {
            let mut stream = send(address, request).await;
            // Only the end matters, which may be a reset.
            let _ = stream.read_to_end(&mut Vec::new()).await;
        }
    }

    #[tokio::test]
    async fn unfinished_responses_make_room_for_a_probe() {
        let address = start().await;
        let mut streams = Vec::new();
        for _ in 0..MAX_CONNECTIONS {
            streams.push(send(address, STREAM).await);
            assert_ok(streams.last_mut().unwrap()).await;
        }

        let mut probe = send(address, "").await;
        assert_ok(&mut send(address, STREAM).await).await;
        probe.write_all(GET.as_bytes()).await.unwrap();
        assert_ok(&mut probe).await;
        assert_eq!(streams[0].read(&mut [0]).await.unwrap(), 0);
    }
}

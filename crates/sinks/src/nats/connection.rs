//! One TCP connection, on which requests wait for their replies.
//!
//! The client keeps writing what it has queued, also after it reconnects or is dropped. A message
//! that was given up would then arrive after its successors. So the client never reconnects, and
//! runs on a runtime of its own: shutting that down is the only way to discard the queue.

use std::{
    collections::HashMap,
    pin::pin,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use async_nats::{
    Client, ConnectError, ConnectErrorKind, Event, HeaderMap, StatusCode, Subscriber,
    client::PublishErrorKind,
};
use bytes::Bytes;
use futures::StreamExt;
use serde_json::Value;
use toa_outbox_core::{
    error::old_certificate_remedy,
    util::{lock::lock, task::spawn},
};
use tokio::{
    runtime,
    sync::{mpsc, oneshot},
    time::sleep,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::servers::Server;
use crate::common::connect::ConnectFailure;

/// Applies to each IP address of a server.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

const PUBLISH_DENIED: &str = "Permissions Violation for Publish to ";
const CONNECTION_LOST: &str = "the server closed the connection or stopped responding";

pub(super) struct Connection {
    client: Client,
    /// The prefix of the reply subjects, which end in `.<call>.<index>`.
    inbox: String,
    timeout: Duration,
    next_call: AtomicU64,
    shared: Arc<Shared>,
    _close_guard: DropGuard,
}

#[derive(Default)]
struct Shared {
    /// The subject of each call in flight, and where its replies go.
    calls: Mutex<HashMap<u64, (String, mpsc::UnboundedSender<Reply>)>>,
    closed: CancellationToken,
    close_reason: OnceLock<String>,
}

/// A reply, with the index of its request.
type Reply = (usize, async_nats::Message);

/// A request that has been published, or whose result is known.
enum Slot<T> {
    /// With the body of the request.
    Waiting(Bytes),
    Done(Result<T, NoReply>),
}

#[derive(Clone, thiserror::Error, Debug)]
pub(super) enum NoReply {
    #[error("with its headers, the message exceeds the server's `max_payload` of {0} bytes")]
    TooLarge(usize),
    #[error("{0}")]
    Oversized(String),
    #[error("not sent: cannot read the limits of the stream: {0}")]
    UnknownLimits(String),
    #[error("not sent: the lease ended")]
    Withheld,
    #[error("nothing is subscribed to the subject")]
    NoResponders,
    #[error("permissions violation: the server denies publishing to the subject")]
    Denied,
    #[error("no reply within {0:?}")]
    Silence(Duration),
    #[error("{0}")]
    Closed(String),
}

/// Adds the likely remedy to `cause`.
pub(super) fn diagnose(cause: impl ToString) -> ConnectFailure {
    let cause = cause.to_string();
    let remedy = if cause.contains("Violation for Subscription") {
        "allow the user to subscribe to `_INBOX.>`, or set `inbox_prefix`"
    } else {
        "check the `url`, and that the server is running"
    };
    ConnectFailure { cause, remedy }
}

impl From<ConnectError> for ConnectFailure {
    fn from(error: ConnectError) -> Self {
        let kind = error.kind();
        let cause = error.to_string();
        // The client reports a rejected certificate as an I/O error.
        let is_tls = cause.contains("certificate") || cause.contains("fatal alert");

        if cause.contains("corrupt message") {
            let remedy = "the server answered without TLS; remove `handshake_first`, unless the \
                          server sets it to `true`";
            Self { cause, remedy }
        } else if is_tls || kind == ConnectErrorKind::Tls {
            let remedy = old_certificate_remedy(&cause).unwrap_or(
                "check the server's certificate and the `ca`, `cert` and `key` settings",
            );
            Self { cause, remedy }
        } else if kind == ConnectErrorKind::AuthorizationViolation {
            Self::new(kind, "check the sink's credentials")
        } else if kind == ConnectErrorKind::TimedOut || cause.contains("expected INFO") {
            // A server that waits for the TLS handshake stays silent, and then hangs up.
            let remedy = "check the `url`, and that the server is running; if it sets \
                          `handshake_first`, set that on the sink too";
            Self { cause, remedy }
        } else {
            diagnose(cause)
        }
    }
}

impl Connection {
    /// Connects and logs in. `timeout` is how long a request waits for its reply.
    pub(super) async fn open(server: Server, timeout: Duration) -> Result<Self, ConnectFailure> {
        let shared = Arc::new(Shared::default());
        // Closes the connection if this future fails or is dropped, and later when `Self` is.
        let close_guard = shared.closed.clone().drop_guard();
        let (opened, result) = oneshot::channel();
        // `serve` connects, sends the client and its inbox (the subject prefix for replies) to
        // `opened`, and then forwards each reply to the request that waits for it.
        let serve = shared.clone().serve(server, timeout, opened);
        let closed = shared.closed.clone();

        // The client runs on a thread and a runtime of its own. Closing the connection shuts that
        // runtime down, which ends all of the client's tasks.
        let thread = thread::Builder::new().name("nats".into()).spawn(move || {
            let _close_guard = closed.clone().drop_guard();
            if let Ok(runtime) = runtime::Builder::new_current_thread().enable_all().build() {
                runtime.block_on(closed.run_until_cancelled(serve));
                runtime.shutdown_background();
            }
        });
        thread.map_err(diagnose)?;

        // The outer error means that the thread ended early, the inner one that connecting failed.
        let stopped = |_| diagnose(shared.close_reason("cannot run the client"));
        let (client, inbox) = result.await.map_err(stopped)??;
        let connection = Self {
            client,
            inbox,
            timeout,
            next_call: AtomicU64::new(0),
            shared,
            _close_guard: close_guard,
        };

        // After a round trip, the server has accepted the subscription and sent the account's
        // `max_payload`. The result is irrelevant: even a permission error completes the round
        // trip.
        let _ = connection.call("INFO", Value::Null).await;
        if connection.is_closed() {
            return Err(diagnose(connection.closed().await));
        }
        Ok(connection)
    }

    /// Calls `$JS.API.{endpoint}`. A null `request` sends no body.
    pub(super) async fn call(&self, endpoint: &str, request: Value) -> Result<Value, NoReply> {
        let body = match request {
            Value::Null => Bytes::new(),
            request => request.to_string().into(),
        };
        let subject = format!("$JS.API.{endpoint}");
        let request = Ok((HeaderMap::new(), body));
        let parse = |reply: &[u8]| serde_json::from_slice(reply).ok();
        self.request(&subject, vec![request], parse).await.remove(0)
    }

    pub(super) fn has_jetstream(&self) -> bool {
        self.client.server_info().jetstream
    }

    /// Publishes `requests` in order, and returns for each the first reply that `parse` accepts. An
    /// error in place of a request becomes its result.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes the connection.
    pub(super) async fn request<T>(
        &self,
        subject: &str,
        requests: Vec<Result<(HeaderMap, Bytes), NoReply>>,
        parse: fn(&[u8]) -> Option<T>,
    ) -> Vec<Result<T, NoReply>> {
        let call = self.next_call.fetch_add(1, Relaxed);
        let (sender, mut replies) = mpsc::unbounded_channel();
        lock(&self.shared.calls).insert(call, (subject.to_owned(), sender));
        // If this future is dropped, closing the connection discards the requests still queued.
        let close_guard = self.shared.closed.clone().drop_guard();

        let mut slots = Vec::new();
        for (index, request) in requests.into_iter().enumerate() {
            slots.push(match request {
                Ok((headers, body)) => {
                    let reply_to = format!("{}.{call}.{index}", self.inbox);
                    self.publish(subject, reply_to, headers, body).await
                }
                Err(error) => Slot::Done(Err(error)),
            });
        }
        let failure = self.receive(&mut replies, &mut slots, parse).await;

        close_guard.disarm();
        lock(&self.shared.calls).remove(&call);
        slots
            .into_iter()
            .map(|slot| match slot {
                Slot::Done(result) => result,
                Slot::Waiting(_) => Err(failure.clone()),
            })
            .collect()
    }

    async fn publish<T>(
        &self,
        subject: &str,
        reply_to: String,
        headers: HeaderMap,
        body: Bytes,
    ) -> Slot<T> {
        let sent = self.client.publish_with_reply_and_headers(
            subject.to_owned(),
            reply_to,
            headers,
            body.clone(),
        );
        match sent.await {
            Err(error) if error.kind() == PublishErrorKind::MaxPayloadExceeded => {
                Slot::Done(Err(NoReply::TooLarge(self.client.max_payload())))
            }
            // Any other error means that the connection is closed, which the wait will notice.
            _ => Slot::Waiting(body),
        }
    }

    /// Fills the waiting `slots` from `replies`. Returns why those that still wait have no reply.
    async fn receive<T>(
        &self,
        replies: &mut mpsc::UnboundedReceiver<Reply>,
        slots: &mut [Slot<T>],
        parse: fn(&[u8]) -> Option<T>,
    ) -> NoReply {
        // Start once the requests have left the client's queue, so that none is abandoned there.
        let mut timeout = pin!(async {
            let _ = self.client.flush().await;
            sleep(self.timeout).await;
        });

        let mut waiting = slots
            .iter()
            .filter(|slot| matches!(slot, Slot::Waiting(_)))
            .count();
        while waiting > 0 {
            let reply = tokio::select! {
                biased;
                reply = replies.recv() => reply,
                reason = self.closed() => return NoReply::Closed(reason),
                () = &mut timeout => break,
            };
            // When the server denies publishing to the subject, `on_error` drops the sender.
            let Some((index, reply)) = reply else {
                return NoReply::Denied;
            };
            // Ignore any further reply to a request that already has its result.
            let Some(Slot::Waiting(body)) = slots.get(index) else {
                continue;
            };

            // A copy of our own message may come back to the inbox, and its body could parse as a
            // reply. Keep waiting after that, and after any reply that `parse` does not accept.
            let is_echo = reply.payload == *body;
            let result = if reply.status == Some(StatusCode::NO_RESPONDERS) {
                Err(NoReply::NoResponders)
            } else if !is_echo && let Some(parsed) = parse(&reply.payload) {
                Ok(parsed)
            } else {
                continue;
            };
            slots[index] = Slot::Done(result);
            waiting -= 1;
        }
        NoReply::Silence(self.timeout)
    }

    /// Closes the connection if any request is in flight.
    pub(super) fn abort(&self) {
        if !lock(&self.shared.calls).is_empty() {
            self.shared.closed.cancel();
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.shared.closed.is_cancelled()
    }

    /// Waits until the connection is closed, and returns why.
    pub(super) async fn closed(&self) -> String {
        self.shared.closed.cancelled().await;
        let reason = "connection closed to discard unacknowledged messages";
        self.shared.close_reason(reason)
    }
}

impl Shared {
    /// Connects, reports the client and its inbox to `opened`, and forwards replies.
    async fn serve(
        self: Arc<Self>,
        server: Server,
        timeout: Duration,
        opened: oneshot::Sender<Result<(Client, String), ConnectFailure>>,
    ) {
        let (client, inbox, mut replies) = match self.clone().connect(server, timeout).await {
            Ok(connected) => connected,
            Err(failure) => {
                // The receiver is gone if the caller has given up.
                let _ = opened.send(Err(failure));
                return;
            }
        };
        if opened.send(Ok((client, inbox))).is_err() {
            return;
        }

        while let Some(reply) = replies.next().await {
            self.forward(reply);
        }
    }

    /// Returns a client that never reconnects, its inbox, and the subscription to that inbox.
    async fn connect(
        self: Arc<Self>,
        Server { address, options }: Server,
        timeout: Duration,
    ) -> Result<(Client, String, Subscriber), ConnectFailure> {
        let attempts = AtomicU64::new(0);
        let shared = self.clone();
        // The client calls this before each connection attempt. Allow the first. A later one means
        // that the connection was lost, so close it and delay the attempt forever. The client's
        // disconnect event is no alternative, because the client may drop events.
        let delay_connect = move |_| {
            if attempts.fetch_add(1, Relaxed) == 0 {
                return Duration::ZERO;
            }
            // Close in a new task, so that a queued event with the server's reason comes first.
            let shared = shared.clone();
            spawn(async move { shared.close(CONNECTION_LOST.into()) });
            Duration::MAX
        };

        let client = options
            .name("toa-outbox")
            .ignore_discovered_servers()
            .connection_timeout(CONNECT_TIMEOUT)
            // The client disconnects after three silent intervals, so a frozen server is detected
            // before its silence is blamed on a subject.
            .ping_interval((timeout / 4).clamp(Duration::from_millis(10), CONNECT_TIMEOUT))
            .reconnect_delay_callback(delay_connect)
            .event_callback(move |event| {
                if let Event::ServerError(error) = event {
                    self.on_error(&error.to_string());
                }
                async {}
            })
            .connect(address)
            .await?;

        let inbox = client.new_inbox();
        let replies = client.subscribe(format!("{inbox}.>")).await;
        Ok((client, inbox, replies.map_err(diagnose)?))
    }

    /// Passes `reply` to its call, or returns `None` if that has ended.
    fn forward(&self, reply: async_nats::Message) -> Option<()> {
        let mut tokens = reply.subject.rsplit('.');
        let index = tokens.next()?.parse().ok()?;
        let call = tokens.next()?.parse().ok()?;
        lock(&self.calls).get(&call)?.1.send((index, reply)).ok()
    }

    fn on_error(&self, error: &str) {
        // A denied request gets no reply, and only this error leaves the connection usable.
        match error.split_once(PUBLISH_DENIED) {
            Some((_, denied)) => {
                lock(&self.calls).retain(|_, (subject, _)| format!("{subject:?}") != denied);
            }
            None => self.close(error.replace("nats:", "server error:")),
        }
    }

    fn close(&self, reason: String) {
        self.close_reason.get_or_init(|| reason);
        self.closed.cancel();
    }

    fn close_reason(&self, default: &str) -> String {
        self.close_reason
            .get()
            .map_or(default, String::as_str)
            .to_owned()
    }
}

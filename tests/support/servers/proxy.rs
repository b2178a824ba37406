//! A TCP proxy that injects network faults.

mod forward;

use std::{
    net::TcpListener,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use lapin::uri::AMQPUri;
use tokio::{runtime::Builder, sync::watch};

use forward::{forward_connection, reset};

/// The target and the active faults.
#[derive(Clone, Copy, Default)]
struct State {
    /// The server port for new connections.
    target: u16,
    /// Resets new connections immediately.
    refusing: bool,
    /// Incremented by each disconnect, which ends all connections of earlier generations.
    generation: usize,
    blackholed: bool,
    hold_responses: bool,
    /// A connection's responses are held once a request has contained this text.
    hold_after: Option<&'static str>,
    delay: Duration,
}

#[derive(Clone, Copy, PartialEq)]
enum Direction {
    ToServer,
    ToClient,
}

impl State {
    fn allows(&self, direction: Direction) -> bool {
        let held = self.hold_responses && direction == Direction::ToClient;
        !self.refusing && !self.blackholed && !held
    }
}

/// Forwards connections from a local port to a server.
///
/// Runs on its own thread, so a busy or paused test runtime does not affect it. Dropping it closes
/// all connections.
pub struct Proxy {
    port: u16,
    state: Option<watch::Sender<State>>,
    active: Arc<AtomicUsize>,
    thread: Option<JoinHandle<()>>,
}

impl Proxy {
    /// Starts a proxy to `target` on 127.0.0.1. The server need not be listening yet.
    pub async fn start(target: u16) -> Self {
        Self::start_for_host("127.0.0.1".into(), target)
    }

    /// Starts a proxy to the broker at `uri`. Also returns a URI that connects through it.
    pub fn for_amqp(uri: &str) -> (Self, String) {
        let parsed: AMQPUri = uri.parse().expect("an AMQP URI");
        let proxy = Self::start_for_host(parsed.authority.host.into(), parsed.authority.port);

        let (scheme, rest) = uri.split_once("://").expect("a scheme");
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let login = authority.rfind('@').map_or("", |at| &authority[..=at]);
        let uri = format!("{scheme}://{login}127.0.0.1:{}{path}", proxy.port);
        (proxy, uri)
    }

    fn start_for_host(host: Arc<str>, target: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        listener
            .set_nonblocking(true)
            .expect("a non-blocking listener");
        let port = listener.local_addr().expect("a local address").port();

        let (state, state_rx) = watch::channel(State {
            target,
            ..State::default()
        });
        let active = Arc::new(AtomicUsize::new(0));
        let counter = active.clone();
        let thread = thread::spawn(move || {
            let runtime = Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("a runtime");
            runtime.block_on(accept(listener, host, state_rx, counter));
        });

        Self {
            port,
            state: Some(state),
            active,
            thread: Some(thread),
        }
    }

    /// Returns the port that clients connect to.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> usize {
        self.active.load(Ordering::SeqCst)
    }

    /// Sends new connections to `target` and keeps the existing ones, like a DNS change.
    pub fn retarget(&self, target: u16) {
        self.update(|state| state.target = target);
    }

    /// Resets all current and new connections. No bytes are forwarded after this returns.
    pub fn disconnect(&self) {
        self.update(|state| {
            state.refusing = true;
            state.generation += 1;
        });

        // Wait for the proxy thread to reset both ends of each connection.
        while self.connections() > 0 {
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Clears all faults and forwards any buffered bytes.
    pub fn restore(&self) {
        self.update(|state| {
            *state = State {
                target: state.target,
                generation: state.generation,
                ..State::default()
            }
        });
    }

    /// Stops forwarding, but keeps connections open and accepts new ones. No bytes are forwarded
    /// after this returns.
    pub fn blackhole(&self) {
        self.update(|state| state.blackholed = true);
    }

    /// Adds latency in each direction.
    pub fn delay(&self, delay: Duration) {
        self.update(|state| state.delay = delay);
    }

    /// Forwards requests but buffers responses, so a write takes effect without being acknowledged.
    pub fn hold_responses(&self) {
        self.update(|state| state.hold_responses = true);
    }

    /// Like [`hold_responses`](Self::hold_responses), from the request that contains `text` on.
    pub fn hold_responses_after(&self, text: &'static str) {
        self.update(|state| state.hold_after = Some(text));
    }

    /// Ends [`hold_responses`](Self::hold_responses) and forwards the buffered responses.
    pub fn release_responses(&self) {
        self.update(|state| state.hold_responses = false);
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        self.state
            .as_ref()
            .expect("a running proxy")
            .send_modify(change);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // Dropping the sender stops the proxy's thread.
        self.state = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Accepts connections until the proxy is dropped.
async fn accept(
    listener: TcpListener,
    host: Arc<str>,
    mut state: watch::Receiver<State>,
    active: Arc<AtomicUsize>,
) {
    let listener = tokio::net::TcpListener::from_std(listener).expect("a tokio listener");

    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = wait_closed(&mut state) => return,
        };
        let Ok((client, _)) = accepted else { continue };

        let initial = *state.borrow();
        if initial.refusing {
            reset(&client);
            continue;
        }

        active.fetch_add(1, Ordering::SeqCst);
        let target = (host.clone(), initial.target);
        let connection = forward_connection(client, target, initial.generation, state.clone());
        let active = active.clone();
        tokio::spawn(async move {
            connection.await;
            active.fetch_sub(1, Ordering::SeqCst);
        });
    }
}

async fn wait_closed(state: &mut watch::Receiver<State>) {
    while state.changed().await.is_ok() {}
}

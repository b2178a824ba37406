//! A TCP proxy: the cable between a client and a server.

mod forward;

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::sync::watch;

use forward::{forward_connection, reset};

/// What the cable does to bytes.
#[derive(Clone, Copy, Default)]
struct State {
    /// New connections are closed at once.
    refusing: bool,
    /// How often it was cut; a connection ends when this is not what it was at its beginning.
    generation: usize,
    blackholed: bool,
    hold_responses: bool,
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

/// Carries connections from a port of its own to a server's, until told otherwise.
///
/// It lives on its own thread, so a busy or paused test runtime does not disturb it. Dropping it
/// closes everything.
pub struct Proxy {
    port: u16,
    state: Option<watch::Sender<State>>,
    active: Arc<AtomicUsize>,
    thread: Option<JoinHandle<()>>,
}

impl Proxy {
    /// A cable to a port of 127.0.0.1, where a server need not be yet.
    pub async fn start(target: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port for the cable");
        listener.set_nonblocking(true).expect("not blocking");
        let port = listener.local_addr().expect("its address").port();

        let (state, state_rx) = watch::channel(State::default());
        let active = Arc::new(AtomicUsize::new(0));
        let counter = active.clone();
        let thread = thread::spawn(move || {
            let runtime = Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("a runtime");
            runtime.block_on(accept(listener, target, state_rx, counter));
        });

        Self {
            port,
            state: Some(state),
            active,
            thread: Some(thread),
        }
    }

    /// Where clients connect, on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// How many connections there are.
    pub fn connections(&self) -> usize {
        self.active.load(Ordering::SeqCst)
    }

    /// Resets all connections, and new ones as soon as they come. Nothing passes once this has
    /// returned.
    pub fn disconnect(&self) {
        self.update(|state| {
            state.refusing = true;
            state.generation += 1;
        });
        // They are on another thread: wait until both ends have been told.
        while self.connections() > 0 {
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Makes it an ordinary cable again, after anything done to it. What was held back arrives.
    pub fn restore(&self) {
        self.update(|state| {
            *state = State {
                generation: state.generation,
                ..State::default()
            }
        });
    }

    /// Lets nothing through while connections, new ones too, stay open. Nothing passes once this
    /// has returned.
    pub fn blackhole(&self) {
        self.update(|state| state.blackholed = true);
    }

    /// Makes every byte arrive so much later, in each direction.
    pub fn delay(&self, delay: Duration) {
        self.update(|state| state.delay = delay);
    }

    /// Lets requests through and keeps the answers: what a client sends has an effect it does not
    /// learn of.
    pub fn hold_responses(&self) {
        self.update(|state| state.hold_responses = true);
    }

    /// Ends [`swallow_back`](Self::swallow_back); the answers arrive.
    pub fn release_responses(&self) {
        self.update(|state| state.hold_responses = false);
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        self.state
            .as_ref()
            .expect("until dropped")
            .send_modify(change);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.state = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Until the cable is dropped.
async fn accept(
    listener: TcpListener,
    target: u16,
    mut state: watch::Receiver<State>,
    active: Arc<AtomicUsize>,
) {
    let listener = tokio::net::TcpListener::from_std(listener).expect("the cable's port");

    loop {
        let client = tokio::select! {
            accepted = listener.accept() => accepted,
            closed = wait_closed(&mut state) => return closed,
        };
        let Ok((client, _)) = client else { continue };
        let initial = *state.borrow();
        if initial.refusing {
            reset(&client);
            continue;
        }
        active.fetch_add(1, Ordering::SeqCst);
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

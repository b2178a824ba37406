//! The connection budget of a process.
//!
//! Each request needs a permit, and a connection is opened only by the holder of one who finds none
//! idle. So there are never more connections than permits. One permit is reserved for leases and
//! other short requests. No table gets all of the others, in case it is locked.
//!
//! sqlx's pool has no priorities and only one host, and it pings after every request.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use toa_outbox_core::{
    error::BoxError,
    routing::tenant::Tenant,
    util::{lock::lock, task::spawn},
};
use tokio::{
    sync::{AcquireError, OwnedSemaphorePermit, Semaphore, oneshot},
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    connector::{CONNECT_TIMEOUT, Connector, PhysicalConnection, REQUEST_TIMEOUT},
    record::Record,
};
use crate::{
    dialect::Dialect,
    error::{ConnectionError, SqlFailure},
};

/// How long to wait for a busy connection before opening another.
const GROW_DELAY: Duration = Duration::from_millis(5);

/// How long to open no connection after an attempt has failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A connection that was idle for longer is tested before it is used.
const PING_AFTER: Duration = Duration::from_secs(1);

/// Well below the `wait_timeout` of a MySQL session.
const IDLE_TIMEOUT: Duration = Duration::from_secs(8);

/// Bounds the time until a change in DNS or in a load balancer takes effect.
const MAX_AGE: Duration = Duration::from_mins(5);

/// The most connections of one tenant: enough to read rows, record results and maintain both.
const TENANT_SHARE: u32 = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    Normal,
    /// May use the reserved permit. The request must be short, and must not wait for another.
    High,
}

/// What a request counts towards, so that one lock in the database cannot hold all connections.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum Share {
    Table(String),
    Tenant(Tenant),
}

pub(crate) struct Pool {
    pub(crate) connector: Connector,
    /// The polls that wait to be combined, by schema.
    pub(super) idle_polls: Mutex<HashMap<Option<String>, Vec<Poll>>>,
    shared: Arc<Semaphore>,
    reserved: Arc<Semaphore>,
    /// Every open connection holds a clone.
    open: Arc<()>,
    state: Mutex<State>,
}

/// A query of a quiet outbox, which is [combined](super::idle) with others.
pub(super) struct Poll {
    pub(super) sql: String,
    pub(super) result: oneshot::Sender<Vec<Record>>,
}

struct State {
    max_connections: u32,
    /// The semaphore of each share that has a request.
    shares: HashMap<Share, Weak<Semaphore>>,
    /// The most recently used connection is last, so that a surplus stays idle and is closed.
    idle: Vec<Pooled>,
    waiters: VecDeque<oneshot::Sender<Pooled>>,
    /// Connections that were opened earlier are not reused.
    retired_at: Instant,
    next_attempt_at: Instant,
}

struct Pooled {
    physical: PhysicalConnection,
    opened_at: Instant,
    used_at: Instant,
    _open: Arc<()>,
}

/// One of the pool's permits, and one of the table's share.
type Permits = (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>);

/// A connection and its permits. Dropping it returns them.
pub(super) struct Checkout {
    pub(super) pool: Arc<Pool>,
    pooled: Option<Pooled>,
    /// If `false`, the connection is closed instead, which rolls back its transaction.
    pub(super) is_reusable: bool,
    _permits: Permits,
}

impl Pool {
    /// Creates a pool that connects on demand. `max_connections` must be at least 2.
    pub(crate) fn new(connector: Connector, max_connections: u32) -> Arc<Self> {
        let pool = Arc::new(Self {
            connector,
            idle_polls: Mutex::default(),
            shared: Arc::new(Semaphore::new(max_connections as usize - 1)),
            reserved: Arc::new(Semaphore::new(1)),
            open: Arc::default(),
            state: Mutex::new(State {
                max_connections,
                shares: HashMap::new(),
                idle: Vec::new(),
                waiters: VecDeque::new(),
                retired_at: Instant::now(),
                next_attempt_at: Instant::now(),
            }),
        });

        spawn(close_idle(Arc::downgrade(&pool)));
        pool
    }

    /// Raises the budget to `max_connections`, unless it is higher.
    pub(super) fn grow(&self, max_connections: u32) {
        let mut state = lock(&self.state);
        let added = max_connections.saturating_sub(state.max_connections);
        state.max_connections += added;
        self.shared.add_permits(added as usize);
    }

    /// Replaces every connection. Those in use are closed once they are returned.
    pub(crate) fn retire_all(&self) {
        let mut state = lock(&self.state);
        state.retired_at = Instant::now();
        state.idle.clear();
    }

    /// Waits up to [`REQUEST_TIMEOUT`] for a connection. Cancel safe.
    ///
    /// A high `priority` may use the reserved permit.
    pub(super) async fn checkout(
        self: &Arc<Self>,
        priority: Priority,
        share: Share,
    ) -> Result<Checkout, BoxError> {
        let started = Instant::now();
        let Ok(Ok(permits)) = timeout(REQUEST_TIMEOUT, self.acquire(priority, share)).await else {
            return Err(ConnectionError::Busy.into());
        };

        let pooled = loop {
            // Waits for an idle connection, and returns `None` once it is time to open one.
            if let Some(pooled) = self.reuse(priority).await {
                break pooled;
            }

            let error = match self.connect().await {
                Ok(pooled) => break pooled,
                Err(error) => error,
            };
            // Makes `reuse` wait before the next attempt, for this caller and all others.
            lock(&self.state).next_attempt_at = Instant::now() + RETRY_DELAY;

            // Decide how long to keep trying. If we have other connections, one may become free.
            // If the server is at its limit, another client may disconnect. Otherwise fail now.
            let limit = if self.has_connections() {
                REQUEST_TIMEOUT
            } else if SqlFailure::of_any(&error) == Some(SqlFailure::TooManyConnections) {
                CONNECT_TIMEOUT
            } else {
                Duration::ZERO
            };
            if started.elapsed() >= limit {
                return Err(error);
            }
        };

        Ok(Checkout {
            pool: self.clone(),
            pooled: Some(pooled),
            is_reusable: true,
            _permits: permits,
        })
    }

    async fn acquire(&self, priority: Priority, share: Share) -> Result<Permits, AcquireError> {
        let shared = self.shared.clone().acquire_owned();
        if priority == Priority::Normal {
            let share = self.semaphore(share).acquire_owned().await?;
            return Ok((shared.await?, Some(share)));
        }

        // The reserved permit is for the leases, which are in the home.
        if let Share::Tenant(_) = share {
            return Ok((shared.await?, None));
        }

        tokio::select! {
            biased;
            permit = self.reserved.clone().acquire_owned() => Ok((permit?, None)),
            permit = shared => Ok((permit?, None)),
        }
    }

    /// Returns the semaphore that limits the requests of `share`. It leaves out the reserved
    /// permit, and one for the other tables.
    fn semaphore(&self, share: Share) -> Arc<Semaphore> {
        let mut state = lock(&self.state);
        let mut size = state.max_connections.saturating_sub(2).max(1);
        if let Share::Tenant(_) = share {
            size = size.min(TENANT_SHARE);
        }
        let entry = state.shares.entry(share).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let share = Arc::new(Semaphore::new(size as usize));
            *entry = Arc::downgrade(&share);
            share
        })
    }

    fn has_connections(&self) -> bool {
        Arc::strong_count(&self.open) > 1
    }

    async fn connect(&self) -> Result<Pooled, BoxError> {
        // Taken first, so that this connection is retired if that happens while it is opened.
        let opened_at = Instant::now();
        Ok(Pooled {
            physical: self.connector.connect().await?,
            opened_at,
            used_at: Instant::now(),
            _open: self.open.clone(),
        })
    }

    /// Returns a working connection, or `None` once it is time to open one.
    async fn reuse(&self, priority: Priority) -> Option<Pooled> {
        loop {
            let mut pooled = self.take(priority).await?;
            if pooled.used_at.elapsed() < PING_AFTER {
                return Some(pooled);
            }

            match timeout(CONNECT_TIMEOUT, pooled.physical.connection().ping()).await {
                Ok(Ok(())) => return Some(pooled),
                Ok(Err(_)) => {}
                Err(_) => self.retire_all(),
            }
        }
    }

    /// Takes an idle connection, or waits for a busy one until another may be opened.
    async fn take(&self, priority: Priority) -> Option<Pooled> {
        let (sender, receiver) = oneshot::channel();
        let deadline = {
            let mut state = lock(&self.state);
            let now = Instant::now();
            if let Some(pooled) = state.idle.pop() {
                return Some(pooled);
            }
            if !self.has_connections() && state.next_attempt_at <= now {
                return None;
            }

            state.waiters.retain(|waiter| !waiter.is_closed());
            match priority {
                Priority::High => state.waiters.push_front(sender),
                Priority::Normal => state.waiters.push_back(sender),
            }
            state.next_attempt_at.max(now + GROW_DELAY)
        };

        timeout_at(deadline, receiver).await.ok()?.ok()
    }

    /// Hands `pooled` to the first waiter or keeps it idle, unless it is due to be replaced.
    fn release(&self, mut pooled: Pooled) {
        let mut state = lock(&self.state);
        // Closing the last connection to a SQLite file would lock it for a checkpoint.
        let is_old =
            pooled.opened_at.elapsed() > MAX_AGE && self.connector.dialect != Dialect::Sqlite;
        if is_old || pooled.opened_at < state.retired_at {
            return;
        }

        pooled.used_at = Instant::now();
        while let Some(waiter) = state.waiters.pop_front() {
            match waiter.send(pooled) {
                Ok(()) => return,
                Err(unwanted) => pooled = unwanted,
            }
        }
        state.idle.push(pooled);
    }
}

async fn close_idle(pool: Weak<Pool>) {
    loop {
        sleep(PING_AFTER).await;
        let Some(pool) = pool.upgrade() else { return };

        let mut state = lock(&pool.state);
        state.shares.retain(|_, share| share.strong_count() > 0);
        state
            .idle
            .retain(|pooled| pooled.used_at.elapsed() < IDLE_TIMEOUT);
    }
}

impl Checkout {
    pub(super) fn physical(&mut self) -> &mut PhysicalConnection {
        &mut self.pooled.as_mut().expect("taken only on drop").physical
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        if let Some(pooled) = self.pooled.take()
            && self.is_reusable
        {
            self.pool.release(pooled);
        }
    }
}

//! An instance's latest snapshot of the registry, and the rules for when it must be reloaded.

use std::{sync::Arc, time::Duration};

use toa_outbox_core::error::{Error, Result};
use tokio::sync::{Mutex, watch};

use crate::registry::{Registry, RegistrySnapshot};

/// Must stay well below the age at which a snapshot becomes stale.
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(4);

/// How late a refresh may be before a writer without sinks stops omitting rows.
const OMIT_MARGIN: Duration = Duration::from_secs(2);

/// How long it takes until every instance has seen a change, whatever its interval.
pub(crate) const MAX_NOTICE: Duration = MAX_REFRESH_INTERVAL.saturating_add(OMIT_MARGIN);

pub struct RegistryCache {
    pub registry: Registry,
    snapshot: watch::Sender<Arc<RegistrySnapshot>>,
    load_lock: Mutex<()>,
    /// Returned once by `fresh_snapshot`, to simulate a process that froze after a registry read.
    #[cfg(test)]
    stale: std::sync::Mutex<Option<Arc<RegistrySnapshot>>>,
}

impl RegistryCache {
    pub(crate) async fn open(registry: Registry) -> Result<Arc<Self>> {
        let snapshot = registry.load().await?;
        Ok(Self::new(registry, snapshot))
    }

    /// Like [`open`](Self::open), but starts from [`Registry::load_optional`].
    pub(crate) async fn open_optional(registry: Registry) -> Result<Arc<Self>> {
        let snapshot = registry.load_optional().await?;
        Ok(Self::new(registry, snapshot))
    }

    fn new(registry: Registry, snapshot: RegistrySnapshot) -> Arc<Self> {
        Arc::new(Self {
            registry,
            snapshot: watch::Sender::new(Arc::new(snapshot)),
            load_lock: Mutex::default(),
            #[cfg(test)]
            stale: std::sync::Mutex::default(),
        })
    }

    pub fn snapshot(&self) -> Arc<RegistrySnapshot> {
        self.snapshot.borrow().clone()
    }

    /// Returns a receiver of the snapshots that are loaded from now on.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<RegistrySnapshot>> {
        self.snapshot.subscribe()
    }

    /// Waits until `outbox` has a format that this release must not write.
    pub(crate) async fn wait_newer_format(&self, outbox: &str) {
        let mut snapshots = self.subscribe();
        // Fails only without a sender, which `self` is.
        let _ = snapshots
            .wait_for(|snapshot| snapshot.newer_format(outbox).is_some())
            .await;
    }

    /// Returns the estimated server time in Unix milliseconds.
    pub(crate) fn now(&self) -> i64 {
        self.snapshot.borrow().now()
    }

    /// Returns the cached snapshot, reloading it first if it is stale.
    pub(crate) async fn fresh_snapshot(&self) -> Result<Arc<RegistrySnapshot>> {
        let snapshot = self.snapshot();
        #[cfg(test)]
        if let Some(stale) = self.stale.lock().expect("lock poisoned").take() {
            return Ok(stale);
        }
        if snapshot.is_fresh() {
            return Ok(snapshot);
        }

        // Another task may have reloaded it while this one waited for the lock.
        let _guard = self.load_lock.lock().await;
        let snapshot = self.snapshot();
        if snapshot.is_fresh() {
            Ok(snapshot)
        } else {
            self.load().await
        }
    }

    /// Reloads the snapshot. The result includes everything registered before this call.
    pub async fn refresh(&self) -> Result<Arc<RegistrySnapshot>> {
        // Serialize loads, so that an older snapshot never replaces a newer one.
        let _guard = self.load_lock.lock().await;
        self.load().await
    }

    /// Ensures that the snapshot has every route registered for `outbox` before this call.
    ///
    /// Call it between reading rows and updating them. An older snapshot may lack a sink that was
    /// registered before the rows were committed, and the update would complete them without it.
    /// Fails if the outbox has been migrated to a format that this release must not write, or is
    /// a tenant's and has lost its manifest.
    pub(crate) async fn sync_routes(&self, outbox: &str) -> Result<()> {
        let current = self.registry.load_routes(outbox).await?;

        // A tenant's manifest is not restored. If rows finished before the next relay has written
        // one, that would take them for someone's history, and never expire any.
        let database = self.registry.database();
        if database.tenancy().is_some() && !current.is_examined(outbox) {
            let problem = format!("{outbox} has lost its manifest, as in a dropped database");
            return Err(Error::unsupported(database.name(), problem));
        }

        if !current.has_same_routes(&self.snapshot(), outbox) {
            self.refresh().await?;
        }
        current.check_format(outbox)
    }

    #[cfg(test)]
    pub(crate) fn inject_stale(&self, stale: Arc<RegistrySnapshot>) {
        *self.stale.lock().expect("lock poisoned") = Some(stale);
    }

    /// Loads the registry. Restores deleted registrations first, so no row completes without them.
    async fn load(&self) -> Result<Arc<RegistrySnapshot>> {
        let registry = &self.registry;
        let previous = self.snapshot();
        let mut snapshot = registry.load().await?;
        // A tenant has its sinks from the home. If its own documents are gone, it is being erased.
        let may_restore = registry.database().tenancy().is_none();
        while may_restore && registry.restore(&previous, &snapshot).await? {
            snapshot = registry.load().await?;
        }

        let snapshot = Arc::new(snapshot);
        self.snapshot.send_replace(snapshot.clone());
        Ok(snapshot)
    }
}

pub(crate) fn refresh_interval(interval: Duration) -> Duration {
    interval.clamp(Duration::from_secs(1), MAX_REFRESH_INTERVAL)
}

/// Returns how long a writer may rely on a snapshot that shows no sink, and omit rows.
pub(crate) fn omit_window(interval: Duration) -> Duration {
    refresh_interval(interval) + OMIT_MARGIN
}

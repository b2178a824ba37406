//! Finds the outboxes in which a sink has rows: those of one database, or of all its tenants too.

use futures::{StreamExt, TryStreamExt, stream};
use toa_outbox_core::{
    error::Result,
    store::{DatabaseRef, StoreRef, backlog::BacklogStats},
};

use super::{sink_backlog, store_with_rows};
use crate::{
    registry::{Registry, RegistrySnapshot, SinkRecord},
    tenants::directory::Directory,
};

const CONCURRENCY: usize = 8;

/// An outbox with rows, and a sink's registration for it.
pub struct Source {
    pub(super) database: DatabaseRef,
    pub(super) store: StoreRef,
    pub(super) record: SinkRecord,
    /// Whether the sink is paused for this tenant alone, which outlasts a resume for all.
    pub has_own_pause: bool,
}

impl Source {
    /// Returns the sources of `sink` in `database`, whose registry has `snapshot`, and in its
    /// `tenants`. Leaves out a tenant that is unreadable, because it must not hold up the others.
    pub async fn find_all(
        sink: &str,
        database: &DatabaseRef,
        snapshot: &RegistrySnapshot,
        tenants: Option<&Directory>,
    ) -> Result<Vec<Self>> {
        let mut sources = Self::find(sink, database, snapshot).await?;
        if let Some(directory) = tenants {
            let found = directory.visit(|tenant| Self::find_in_tenant(sink, tenant));
            let found = found.await?.into_iter();
            sources.extend(found.filter_map(|(_, sources)| sources.ok()).flatten());
        }
        Ok(sources)
    }

    async fn find_in_tenant(sink: &str, registry: Registry) -> Result<Vec<Self>> {
        let database = registry.database();
        let mut snapshot = registry.load_new().await?;
        for outbox in database.outbox_names().await? {
            snapshot.include(&outbox);
        }

        let mut sources = Self::find(sink, database, &snapshot).await?;
        for source in &mut sources {
            source.has_own_pause = snapshot.is_paused_for_tenant(sink);
        }
        Ok(sources)
    }

    async fn find(
        sink: &str,
        database: &DatabaseRef,
        snapshot: &RegistrySnapshot,
    ) -> Result<Vec<Self>> {
        let mut sources = Vec::new();
        for record in snapshot.sinks_named(sink) {
            if let Some(store) = store_with_rows(database, record).await? {
                sources.push(Self {
                    database: database.clone(),
                    store,
                    record: record.clone(),
                    has_own_pause: false,
                });
            }
        }
        Ok(sources)
    }

    /// Sums up the sink's backlog in `sources`.
    pub async fn backlog(sources: &[Self]) -> Result<BacklogStats> {
        let counts: Vec<_> = sources
            .iter()
            .map(|source| sink_backlog(&source.store, &source.record))
            .collect();
        let counts: Vec<_> = stream::iter(counts)
            .buffer_unordered(CONCURRENCY)
            .try_collect()
            .await?;

        let mut total = BacklogStats::default();
        for count in counts {
            total.merge(count);
        }
        Ok(total)
    }
}

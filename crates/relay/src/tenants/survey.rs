//! Examines a tenant without a relay: whether it needs one, and what its backlog is.
//!
//! Most tenants have nothing to count, so each count follows a cheaper check.

use std::time::Duration;

use toa_outbox_core::{
    error::Result,
    model::retention::Retention,
    store::{
        KnownSchema, SampledContents, StoreOptions, StoreRef,
        backlog::{BacklogStats, RowFilter},
    },
    util::clock::millis,
};

use crate::registry::{Registry, RegistrySnapshot};

/// How long expired rows may wait for a relay, so that it need not wake for each of them.
const MAX_EXPIRY_DELAY: Duration = Duration::from_mins(10);

#[derive(Clone, Debug, Default)]
pub struct Survey {
    pub outboxes: Vec<OutboxSurvey>,
    /// Whether there is something to deliver or to maintain.
    pub(super) needs_relay: bool,
}

#[derive(Clone, Debug, Default)]
pub struct OutboxSurvey {
    pub component: String,
    pub(super) table: String,
    /// The rows that are due for any sink.
    pub backlog: BacklogStats,
    pub sinks: Vec<SinkSurvey>,
}

#[derive(Clone, Debug, Default)]
pub struct SinkSurvey {
    pub name: String,
    pub backlog: BacklogStats,
    pub dead: u64,
    pub is_paused: bool,
    /// The partitions in which messages wait for a consumer.
    pub waiting: Vec<String>,
}

#[derive(Clone, Copy)]
pub struct SurveyLimits {
    /// A row that is scheduled for within this time needs a relay.
    pub horizon: Duration,
    /// Counting stops at this many rows.
    pub max_count: u64,
}

impl Survey {
    /// Examines the outboxes of the tenant whose `registry` has this `snapshot`.
    pub async fn take(
        registry: &Registry,
        snapshot: &RegistrySnapshot,
        limits: SurveyLimits,
    ) -> Result<Self> {
        let database = registry.database();
        let mut survey = Self {
            outboxes: Vec::new(),
            needs_relay: snapshot.has_moved() || !snapshot.unapplied_removals().is_empty(),
        };

        for table in database.outbox_names().await? {
            let Some(component) = snapshot.component(&table) else {
                continue;
            };
            snapshot.check_format(&table)?;
            let is_new = snapshot.manifest(&table).is_none();
            if is_new {
                match database
                    .sample_contents(&table, KnownSchema::Unknown)
                    .await?
                {
                    // A relay gives it its indexes and its retention.
                    SampledContents::Rows => survey.needs_relay |= snapshot.needs_rows(&table),
                    _ => continue,
                }
            }

            let store = database.store(&table, StoreOptions::default());
            let mut outbox = OutboxSurvey {
                component: component.id(),
                table,
                ..OutboxSurvey::default()
            };
            if is_new {
                // It may lack the indexes that the cheaper check needs, which would log a warning.
                outbox.count(&store, snapshot, true, limits).await?;
            } else {
                let until = snapshot.now().saturating_add(millis(limits.horizon));
                let has_rows = store.may_have_work(until).await?;
                outbox.count(&store, snapshot, has_rows, limits).await?;

                let has_work = has_rows || needs_upkeep(&store, snapshot).await?;
                survey.needs_relay |= has_work && !snapshot.records(&outbox.table).is_empty();
            }
            survey.outboxes.push(outbox);
        }
        Ok(survey)
    }

    /// Returns the tables of the outboxes if none has an unfinished row, or other work for a relay.
    pub(super) fn finished_tables(&self) -> Option<Vec<String>> {
        let is_finished = |outbox: &OutboxSurvey| {
            let mut sinks = outbox.sinks.iter();
            outbox.backlog.rows == 0 && sinks.all(|sink| sink.dead == 0 && sink.waiting.is_empty())
        };
        let tables = self.outboxes.iter().map(|outbox| outbox.table.clone());
        (!self.needs_relay && self.outboxes.iter().all(is_finished)).then(|| tables.collect())
    }
}

impl OutboxSurvey {
    /// Fills in the counts. Those of the backlog stay zero unless the outbox `may_have_rows`.
    async fn count(
        &mut self,
        store: &StoreRef,
        snapshot: &RegistrySnapshot,
        may_have_rows: bool,
        SurveyLimits { max_count, .. }: SurveyLimits,
    ) -> Result<()> {
        let has_dead = store.stats(RowFilter::AnyDead, 1).await?.rows > 0;
        let has_waiting = store.has_waiting_rows().await?;

        let mut new = BacklogStats::default();
        if may_have_rows {
            new = store.stats(RowFilter::New, max_count).await?;
            self.backlog = store.stats(RowFilter::Partial, max_count).await?;
        }
        let has_partial = self.backlog.rows > 0;
        self.backlog.merge(new.clone());

        let records = snapshot.records(&self.table);
        for record in records.iter().filter(|record| !record.is_removed()) {
            let name = &record.sink;
            let mut sink = SinkSurvey {
                name: name.clone(),
                backlog: new.clone(),
                is_paused: snapshot.paused.contains_key(name),
                ..SinkSurvey::default()
            };

            if has_partial {
                let filter = RowFilter::OutstandingFor(name);
                sink.backlog.merge(store.stats(filter, max_count).await?);
            }
            if has_dead {
                sink.dead = store.count_dead(name, max_count).await?;
            }
            if has_waiting {
                let partitions = store.waiting_partitions(name, usize::MAX).await?;
                sink.waiting = partitions.into_iter().map(|it| it.name).collect();
            }
            self.sinks.push(sink);
        }
        Ok(())
    }
}

/// Returns `true` if an outbox without outstanding rows has other work for a relay.
async fn needs_upkeep(store: &StoreRef, snapshot: &RegistrySnapshot) -> Result<bool> {
    let table = store.outbox();
    let has_removal = snapshot
        .sinks_for(table)
        .any(|sink| !sink.removed.is_empty());
    if has_removal || snapshot.is_replaying(table) {
        return Ok(true);
    }

    let Some(Retention::For(retention)) = snapshot.retention(table) else {
        return Ok(false);
    };
    let delay = MAX_EXPIRY_DELAY.min(retention / 10);
    store.has_expired(retention.saturating_add(delay)).await
}

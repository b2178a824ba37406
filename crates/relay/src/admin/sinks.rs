//! The pause, resume and forget actions.
//!
//! Actions are stored in the registry. Each instance applies them when it next reloads it.
//!
//! Each pause has a *circuit id*, which a resume must quote so that it cannot lift a newer pause.

mod canary;
mod resume;
mod sources;

use std::collections::BTreeSet;

use toa_outbox_core::{
    error::{Error, Result},
    model::{pause::Pause, sink::is_part_of},
    store::{
        DatabaseRef, StoreOptions, StoreRef,
        backlog::{BacklogStats, RowFilter},
    },
};

use super::{
    audit::{Actor, Audit, Intent},
    invalid_arg,
};
use crate::{
    health::sink::MAX_COUNT,
    registry::{Registry, RegistrySnapshot, SinkRecord},
    tenants::directory::Directory,
};

pub use resume::resume;
pub use sources::Source;

/// The maximum length of a pause reason, in characters.
const MAX_REASON_LEN: usize = 256;

/// How many partitions an error suggests.
const MAX_LISTED: usize = 20;

/// Counts the rows outstanding for `sink`, including new rows unless the sink was removed.
pub async fn sink_backlog(store: &StoreRef, sink: &SinkRecord) -> Result<BacklogStats> {
    let mut outstanding = store
        .stats(RowFilter::OutstandingFor(&sink.sink), MAX_COUNT)
        .await?;
    if !sink.is_removed() {
        outstanding.merge(store.stats(RowFilter::New, MAX_COUNT).await?);
    }
    Ok(outstanding)
}

/// Fails, listing the registered sinks, unless `name` is one of them.
pub fn require_sink(name: &str, snapshot: &RegistrySnapshot, database: &DatabaseRef) -> Result<()> {
    let names: Vec<_> = snapshot.sink_names().into_iter().collect();
    if names.contains(&name) {
        return Ok(());
    }

    let expected = if names.is_empty() {
        format!("no sink is registered in database {}", database.name())
    } else {
        format!("unknown sink; expected one of {}", names.join(", "))
    };
    Err(invalid_arg("sink", name, expected))
}

/// Fails if this is the `snapshot` of a tenant, and a change of the sink would affect the others.
pub fn require_own_sink(name: &str, snapshot: &RegistrySnapshot) -> Result<()> {
    if snapshot.inherits(name) {
        let expected = "all tenants share it; omit --tenant, or exclude one with its `filter`";
        return Err(invalid_arg("sink", name, expected));
    }
    Ok(())
}

/// What [`pause`] does with the name of a sink that is not registered.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum UnknownSink {
    Refuse,
    /// The sink starts out paused once it is registered.
    Accept,
}

/// Pauses a sink on all instances. Returns the pause in effect and whether this call created it;
/// an existing pause is left unchanged.
pub async fn pause(
    database: &DatabaseRef,
    name: &str,
    reason: &str,
    unknown: UnknownSink,
    actor: Option<&Actor>,
) -> Result<(Pause, bool)> {
    let registry = Registry::new(database);
    if unknown == UnknownSink::Refuse {
        require_sink(name, &registry.load().await?, database)?;
    }

    let reason = reason.chars().filter(|c| !c.is_control());
    let requested = Pause::new(None, reason.take(MAX_REASON_LEN).collect(), None);

    let subject = format!("sink {name}, reason {}", requested.reason);
    let audit = Audit::begin(database, actor, Intent::new("pause", subject)).await;
    let result = store_pause(&registry, name, &requested).await;
    let is_new = matches!(result, Ok((_, true)));
    let outcome = if is_new {
        "sink paused"
    } else {
        "sink was already paused"
    };
    audit.end(is_new.into(), outcome, &result).await;
    result
}

async fn store_pause(registry: &Registry, name: &str, requested: &Pause) -> Result<(Pause, bool)> {
    registry.pause(name, requested).await?;

    // Read it back, because a concurrent pause may have won.
    let Some(pause) = registry.load().await?.paused.remove(name) else {
        let message = format!("{name}: paused, but immediately resumed by another process");
        return Err(Error::action_failed(message));
    };
    let is_new = pause.circuit == requested.circuit;
    Ok((pause, is_new))
}

/// Declares some of a sink's partitions unwanted. An exchange stands for the partitions of all its
/// routing keys.
pub async fn forget(
    database: &DatabaseRef,
    tenants: Option<&Directory>,
    name: &str,
    targets: &[String],
    actor: &Actor,
) -> Result<()> {
    let registry = Registry::new(database);
    let snapshot = registry.load().await?;
    require_sink(name, &snapshot, database)?;
    require_own_sink(name, &snapshot)?;

    let sources = Source::find_all(name, database, &snapshot, tenants).await?;
    let history = snapshot.consumers(name);
    let mut wanted = waiting_partitions(name, &sources).await?;
    wanted.extend(history.consumed.iter().cloned());
    // The history cannot list all that it has.
    let consumed = targets
        .iter()
        .filter(|target| history.has_partition(target));
    wanted.extend(consumed.cloned());

    let known = wanted.iter().chain(&history.forgotten);
    let is_known = |target: &str| known.clone().any(|partition| is_part_of(partition, target));
    if let Some(unknown) = targets.iter().find(|target| !is_known(target)) {
        let mut expected = "no message waits there, and it has never had a consumer".to_owned();
        if !wanted.is_empty() {
            let names: Vec<_> = wanted.iter().take(MAX_LISTED).map(String::as_str).collect();
            expected += &format!("; expected a name such as {}", names.join(", "));
        }
        return Err(invalid_arg("EXCHANGE", unknown, expected));
    }

    let partitions = known
        .filter(|partition| targets.iter().any(|target| is_part_of(partition, target)))
        .cloned()
        .collect();

    let subject = format!("sink {name}, exchange {}", targets.join(" "));
    let audit = Audit::begin(database, Some(actor), Intent::new("forget", subject)).await;
    let result = registry.forget_consumers(name, &partitions).await;
    audit.end(1, "consumers forgotten", &result).await;
    result
}

/// Returns the partitions of `sink` in which messages of its `sources` wait for a consumer.
async fn waiting_partitions(sink: &str, sources: &[Source]) -> Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for Source { store, .. } in sources {
        let partitions = store.waiting_partitions(sink, usize::MAX).await?;
        names.extend(partitions.into_iter().map(|partition| partition.name));
    }
    Ok(names)
}

/// Returns the outbox of `sink`, unless it has no rows. A registration outlives a table that is
/// renamed or dropped, and other queries fail there.
pub async fn store_with_rows(
    database: &DatabaseRef,
    sink: &SinkRecord,
) -> Result<Option<StoreRef>> {
    let store = database.store(&sink.outbox, StoreOptions::default());
    Ok(store.has_rows().await?.then_some(store))
}

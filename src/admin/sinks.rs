//! The pause, resume and forget actions.
//!
//! Actions are stored in the registry. Each instance applies them when it next reloads it.
//!
//! Each pause has a *circuit id*, which a resume must quote so that it cannot lift a newer pause. A
//! *canary* is one of the first waiting rows, whose delivery shows that a resumed sink works.
//! `Terms` has the names of the options and commands that error messages mention.

use std::{collections::BTreeSet, sync::Arc, time::Instant};

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{
    Operator, OutboxHandle, Terms,
    audit::{Actor, Audit, Intent},
    invalid_arg,
    limits::{ActionLimits, POLL_INTERVAL},
    load_registry,
    preview::render,
};
use crate::{
    error::{Error, Result},
    health::sink::{MAX_COUNT, is_truncated},
    model::{pause::Pause, row::Row, sink::is_part_of},
    registry::{Registry, RegistrySnapshot, SinkRecord},
    store::{
        DatabaseRef, StoreOptions, StoreRef, StoredId,
        backlog::{BacklogStats, RowFilter},
        inspect::RouteState,
    },
    util::text::counted,
};

/// The maximum length of a pause reason, in characters.
const MAX_REASON_LEN: usize = 256;

/// How many partitions an error suggests.
const MAX_LISTED: usize = 20;

/// Counts the rows outstanding for `sink`, including new rows unless the sink was removed.
pub(crate) async fn sink_backlog(store: &StoreRef, sink: &SinkRecord) -> Result<BacklogStats> {
    let mut outstanding = store
        .stats(RowFilter::OutstandingFor(&sink.sink), MAX_COUNT)
        .await?;
    if !sink.is_removed() {
        outstanding.merge(store.stats(RowFilter::New, MAX_COUNT).await?);
    }
    Ok(outstanding)
}

/// Fails, listing the registered sinks, unless `name` is one of them.
pub(crate) fn require_sink(
    name: &str,
    snapshot: &RegistrySnapshot,
    database: &DatabaseRef,
) -> Result<()> {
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

/// Pauses a sink on all instances. Returns the pause in effect and whether this call created it;
/// an existing pause is left unchanged. The sink must be registered, unless it `may_be_new`.
pub(crate) async fn pause(
    database: &DatabaseRef,
    name: &str,
    reason: &str,
    may_be_new: bool,
    actor: Option<&Actor>,
) -> Result<(Pause, bool)> {
    let registry = Registry::new(database);
    if !may_be_new {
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
pub(crate) async fn forget(
    database: &DatabaseRef,
    name: &str,
    targets: &[String],
    actor: &Actor,
) -> Result<()> {
    let registry = Registry::new(database);
    let snapshot = registry.load().await?;
    require_sink(name, &snapshot, database)?;

    let history = snapshot.consumers(name);
    let mut wanted = waiting_partitions(database, &snapshot, name).await?;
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

/// Returns the partitions of `sink` in which messages of any outbox wait for a consumer.
async fn waiting_partitions(
    database: &DatabaseRef,
    snapshot: &RegistrySnapshot,
    sink: &str,
) -> Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for record in snapshot.sinks_named(sink) {
        if let Some(store) = store_with_rows(database, record).await? {
            let partitions = store.waiting_partitions(sink, usize::MAX).await?;
            names.extend(partitions.into_iter().map(|partition| partition.name));
        }
    }
    Ok(names)
}

/// Resumes a sink that was paused with the id `circuit`. Returns `false` if it was not paused.
///
/// With a canary or a time limit, waits for deliveries. Pauses the sink again if the canary fails,
/// the backlog does not drain in time, or `stop` is cancelled.
pub(crate) async fn resume(
    operator: Operator<'_>,
    name: &str,
    circuit: &str,
    limits: &ActionLimits,
    actor: Option<&Actor>,
    stop: &CancellationToken,
) -> Result<bool> {
    let Operator {
        database, terms, ..
    } = operator;
    let mut snapshot = load_registry(database, operator.outboxes).await?;

    let Some(pause) = snapshot.paused.remove(name) else {
        // An unknown name is an error, rather than a sink that is not paused.
        require_sink(name, &snapshot, database)?;
        return Ok(false);
    };
    if pause.circuit != circuit {
        let expected = format!(
            "the sink was paused with a different circuit id; run `{}` to see the id and the reason",
            terms.status
        );
        return Err(invalid_arg("circuit", circuit, expected));
    }

    // The sink has one registration for each outbox. Keep those whose outbox has rows.
    let mut sinks = Vec::new();
    for sink in snapshot.sinks_named(name) {
        if let Some(store) = store_with_rows(database, sink).await? {
            sinks.push((store, sink.clone()));
        }
    }
    let resumption = Resumption {
        registry: Registry::new(database),
        sinks,
        pause,
        name,
        stop,
        terms,
    };

    // Nothing has changed yet, so a refusal leaves the sink paused.
    let backlog = resumption.backlog().await?;
    resumption.check_limits(limits, &backlog).await?;
    // Record the approval, such as a ticket id, which a large backlog requires.
    if let Some(approval) = &limits.approval {
        resumption.registry.approve(name, circuit, approval).await?;
    }

    // Pick the canaries while the sink is still paused, before a relay can deliver them.
    let canaries = if limits.canary && backlog.rows > 0 {
        resumption.canaries(operator.outboxes).await?
    } else {
        Vec::new()
    };

    let audit = Audit::begin(
        database,
        actor,
        Intent::new("resume", format!("sink {name}")),
    )
    .await;
    let result = resumption.run(limits, &canaries).await;
    let is_resumed = matches!(result, Ok(true));
    let outcome = if is_resumed {
        "sink resumed"
    } else {
        "sink was not paused"
    };
    audit.end(is_resumed.into(), outcome, &result).await;
    result
}

/// Returns the outbox of `sink`, unless it has no rows. A registration outlives a table that is
/// renamed or dropped, and other queries fail there.
pub(crate) async fn store_with_rows(
    database: &DatabaseRef,
    sink: &SinkRecord,
) -> Result<Option<StoreRef>> {
    let store = database.store(&sink.outbox, StoreOptions::default());
    Ok(store.has_rows().await?.then_some(store))
}

/// The state of something that a resume waits for.
#[derive(PartialEq)]
enum Progress {
    Pending,
    Done,
    Failed,
}

struct Resumption<'a> {
    registry: Registry,
    sinks: Vec<(StoreRef, SinkRecord)>,
    pause: Pause,
    name: &'a str,
    stop: &'a CancellationToken,
    terms: &'static Terms,
}

impl Resumption<'_> {
    /// Lifts the pause, and waits for a canary and for the backlog to drain, as far as `limits` ask
    /// for them. Returns `false` if another process has lifted or replaced the pause.
    async fn run(&self, limits: &ActionLimits, canaries: &[Vec<StoredId>]) -> Result<bool> {
        if !self.registry.resume(self.name, &self.pause.circuit).await? {
            return Ok(false);
        }

        let started = Instant::now();
        if canaries.iter().any(|rows| !rows.is_empty()) {
            let deadline = started + limits.canary_timeout();
            let poll = || self.canary_result(canaries);
            self.wait_or_pause(deadline, poll, "no canary message was delivered")
                .await?;
        }

        if let Some(max_time) = limits.max_time {
            let drained = || async {
                let is_empty = self.backlog().await?.rows == 0;
                Ok(if is_empty {
                    Progress::Done
                } else {
                    Progress::Pending
                })
            };
            let failure = format!("the backlog did not drain within {}", self.terms.max_time);
            self.wait_or_pause(started + max_time, drained, &failure)
                .await?;
        }
        Ok(true)
    }

    /// Returns, per outbox, the ids of the first rows of each lane that render a message for
    /// the sink.
    async fn canaries(&self, outboxes: &[OutboxHandle]) -> Result<Vec<Vec<StoredId>>> {
        let mut by_outbox = Vec::new();
        for (store, sink) in &self.sinks {
            let mut rows = store
                .first_by_lane(RowFilter::OutstandingFor(&sink.sink))
                .await?;
            rows.extend(store.first_by_lane(RowFilter::New).await?);

            let outbox = outboxes.iter().find(|outbox| outbox.name() == sink.outbox);
            // If the routes are not configured locally, assume that a message is rendered.
            let has_message = |row: &Arc<Row>| {
                outbox.is_none_or(|outbox| {
                    sink.route_ids()
                        .any(|route| !render(outbox, row, route).is_empty())
                })
            };

            let canaries = store
                .describe(&rows)
                .await?
                .into_iter()
                .filter_map(|described| described.fetched.ok())
                .filter(|(row, _)| has_message(row))
                .map(|(row, _)| row.id.clone().into())
                .collect();
            by_outbox.push(canaries);
        }
        Ok(by_outbox)
    }

    /// Returns `Done` if any canary was delivered, otherwise `Failed` if any was dead-lettered.
    async fn canary_result(&self, canaries: &[Vec<StoredId>]) -> Result<Progress> {
        let mut progress = Progress::Pending;
        for ((store, sink), rows) in self.sinks.iter().zip(canaries) {
            for row in store.summaries(rows).await? {
                if row.is_published && !row.was_relayed() {
                    continue;
                }

                let mut states = sink.route_ids().map(|route| row.state(route));
                // Nothing is sent during a pause, so a newer dead letter dates from this resume.
                let is_dead =
                    |state| matches!(state, RouteState::Dead(dead) if dead.at > self.pause.since);
                if states.clone().any(is_dead) {
                    progress = Progress::Failed;
                }
                if states.all(|state| matches!(state, RouteState::Delivered)) {
                    return Ok(Progress::Done);
                }
            }
        }
        Ok(progress)
    }

    async fn backlog(&self) -> Result<BacklogStats> {
        let mut total = BacklogStats::default();
        for (store, sink) in &self.sinks {
            total.merge(sink_backlog(store, sink).await?);
        }
        Ok(total)
    }

    /// Fails if the `backlog` exceeds `limits`, or needs an approval that they lack.
    ///
    /// A resume releases the whole backlog at once, so the limits can only be checked beforehand.
    async fn check_limits(&self, limits: &ActionLimits, backlog: &BacklogStats) -> Result<()> {
        let terms = self.terms;
        // Counting stops at `MAX_COUNT`. A truncated count is a lower bound, so it fails any limit.
        let truncated = is_truncated(backlog.rows);
        limits.check_approval(backlog.rows, truncated, terms.approval, terms.status)?;

        if let Some(max) = limits.max_rows
            && (backlog.rows > max || truncated)
        {
            let expected = format!(
                "the sink stays paused because at least {} in its backlog",
                counted(backlog.rows, "row is", "rows are")
            );
            return Err(invalid_arg(terms.max_rows, &max.to_string(), expected));
        }

        if let Some(max) = limits.max_bytes {
            let mut bytes = 0;
            for (store, sink) in &self.sinks {
                // New rows list no sinks yet, and are outstanding for all of them.
                for filter in [RowFilter::New, RowFilter::OutstandingFor(&sink.sink)] {
                    bytes += store.count_bytes(filter, MAX_COUNT).await?;
                }
            }
            if bytes > max || truncated {
                let expected = format!(
                    "the sink stays paused because at least {bytes} bytes are in its backlog"
                );
                return Err(invalid_arg(terms.max_bytes, &max.to_string(), expected));
            }
        }
        Ok(())
    }

    /// Calls `poll` until it returns `Done`. If it returns `Failed`, `deadline` passes or the
    /// command is cancelled, restores the pause and returns an error, which `failure` describes in
    /// the first two cases. A database error is returned as it is, and leaves the sink resumed.
    async fn wait_or_pause<F: Future<Output = Result<Progress>>>(
        &self,
        deadline: Instant,
        poll: impl Fn() -> F,
        failure: &str,
    ) -> Result<()> {
        let name = self.name;
        loop {
            // An operator or the destination may have paused the sink in the meantime.
            if let Some(pause) = self.registry.load().await?.paused.get(name) {
                return Err(Error::action_failed(format!(
                    "{name}: paused again: {}; see `{}`",
                    pause.reason, self.terms.status
                )));
            }

            let progress = poll().await?;
            if progress == Progress::Done {
                return Ok(());
            }

            let is_stopped = self.stop.is_cancelled();
            if is_stopped || progress == Progress::Failed || Instant::now() >= deadline {
                self.registry.pause(name, &self.pause).await?;
                if is_stopped {
                    return Err(Error::action_failed(format!(
                        "{name}: cancelled, so the sink was paused again with the same circuit id"
                    )));
                }
                return Err(Error::action_failed(format!(
                    "{name}: {failure}, so the sink was paused again with the same circuit id; check that a relay serves it, and read the relay's log"
                )));
            }

            sleep(POLL_INTERVAL).await;
        }
    }
}

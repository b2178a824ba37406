//! Lifts the pause of a sink, within an operator's limits.
//!
//! `Terms` has the names of the options and commands that error messages mention.

use std::time::Instant;

use toa_outbox_core::{
    error::{Error, Result},
    model::pause::Pause,
    store::backlog::{BacklogStats, RowFilter},
    util::text::counted,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{Source, canary::Trial, require_sink};
use crate::{
    admin::{
        Operator, Terms,
        audit::{Actor, Audit, Intent},
        invalid_arg,
        limits::{ActionLimits, POLL_INTERVAL, RowCount},
        load_registry,
    },
    health::sink::{MAX_COUNT, is_truncated},
    registry::{Registry, RegistrySnapshot},
    tenants::directory::Directory,
};

/// Resumes a sink that was paused with the id `circuit`. Returns `false` if it was not paused.
///
/// With a canary, the sink stays paused until that one message is delivered. With a time limit,
/// pauses the sink again if the backlog does not drain in time, or `stop` is cancelled.
pub async fn resume(
    operator: Operator<'_>,
    tenants: Option<&Directory>,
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

    if snapshot.inheritance().is_some() {
        check_tenant_pause(name, &snapshot, limits)?;
    }

    let mut sources = Source::find_all(name, database, &snapshot, tenants).await?;
    sources.retain(|source| !source.has_own_pause);
    let resumption = Resumption {
        registry: Registry::new(database),
        sources,
        pause,
        name,
        stop,
        terms,
    };

    // Nothing has changed yet, so a refusal leaves the sink paused.
    let backlog = Source::backlog(&resumption.sources).await?;
    resumption.check_limits(limits, &backlog).await?;
    // Record the approval, such as a ticket id, which a large backlog requires.
    if let Some(approval) = &limits.approval {
        resumption.registry.approve(name, circuit, approval).await?;
    }

    let intent = Intent::new("resume", format!("sink {name}"))
        .approval(limits.approval.as_deref())
        .stoppable(stop);
    let audit = Audit::begin(database, actor, intent).await;
    let result = resumption.run(limits, &backlog).await;
    let is_resumed = matches!(result, Ok(true));
    let outcome = if is_resumed {
        "sink resumed"
    } else {
        "sink was not paused"
    };
    audit.end(is_resumed.into(), outcome, &result).await;
    result
}

/// Fails unless one tenant can resume the sink within `limits`.
fn check_tenant_pause(
    name: &str,
    snapshot: &RegistrySnapshot,
    limits: &ActionLimits,
) -> Result<()> {
    if !snapshot.is_paused_for_tenant(name) {
        let expected = "it is paused for all tenants; resume it without selecting one";
        return Err(invalid_arg("sink", name, expected));
    }
    if limits.canary {
        let expected = "a canary tests a sink that is paused for all tenants; omit it for one";
        return Err(invalid_arg("canary", "", expected));
    }
    Ok(())
}

struct Resumption<'a> {
    registry: Registry,
    sources: Vec<Source>,
    pause: Pause,
    name: &'a str,
    stop: &'a CancellationToken,
    terms: &'static Terms,
}

impl Resumption<'_> {
    /// Waits for a canary, lifts the pause, and waits for the backlog to drain, as far as `limits`
    /// ask for these waits. Returns `false` if another process has lifted or replaced the pause.
    async fn run(&self, limits: &ActionLimits, backlog: &BacklogStats) -> Result<bool> {
        let started = Instant::now();
        if limits.canary && backlog.rows > 0 {
            let trial = Trial {
                registry: &self.registry,
                sources: &self.sources,
                name: self.name,
                circuit: &self.pause.circuit,
                terms: self.terms,
            };
            trial.run(limits.canary_timeout(), self.stop).await?;
        }

        if !self.registry.resume(self.name, &self.pause.circuit).await? {
            return Ok(false);
        }
        if let Some(max_time) = limits.max_time {
            self.drain_or_pause(started + max_time).await?;
        }
        Ok(true)
    }

    /// Fails if the `backlog` exceeds `limits`, or needs an approval that they lack.
    ///
    /// A resume releases the whole backlog at once, so the limits can only be checked beforehand.
    async fn check_limits(&self, limits: &ActionLimits, backlog: &BacklogStats) -> Result<()> {
        let terms = self.terms;
        // Counting stops at `MAX_COUNT`. A truncated count is a lower bound, so it fails any limit.
        let truncated = is_truncated(backlog.rows);
        let rows = if truncated {
            RowCount::AtLeast(backlog.rows)
        } else {
            RowCount::Exact(backlog.rows)
        };
        limits.check_approval(rows, terms.approval, terms.status)?;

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
            for Source { store, .. } in &self.sources {
                // New rows list no sinks yet, and are outstanding for all of them.
                for filter in [RowFilter::New, RowFilter::OutstandingFor(self.name)] {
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

    /// Waits until the backlog is empty. If `deadline` passes or the command is cancelled, restores
    /// the pause and fails. A database error leaves the sink resumed.
    async fn drain_or_pause(&self, deadline: Instant) -> Result<()> {
        let name = self.name;
        loop {
            // An operator or the destination may have paused the sink in the meantime.
            if let Some(pause) = self.registry.load().await?.paused.get(name) {
                return Err(Error::action_failed(format!(
                    "{name}: paused again: {}; see `{}`",
                    pause.reason, self.terms.status
                )));
            }

            if Source::backlog(&self.sources).await?.rows == 0 {
                return Ok(());
            }

            let is_stopped = self.stop.is_cancelled();
            if is_stopped || Instant::now() >= deadline {
                self.registry.pause(name, &self.pause).await?;
                if is_stopped {
                    return Err(Error::action_failed(format!(
                        "{name}: cancelled, so the sink was paused again with the same circuit id"
                    )));
                }
                return Err(Error::action_failed(format!(
                    "{name}: the backlog did not drain within {}, so the sink was paused again with \
                     the same circuit id; check that a relay serves it, and read the relay's log",
                    self.terms.max_time
                )));
            }

            sleep(POLL_INTERVAL).await;
        }
    }
}

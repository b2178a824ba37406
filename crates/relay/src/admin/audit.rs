//! Keeps the [audit log](super::audit_log) entry of a running action up to date.
//!
//! A heartbeat shows that the action's process is alive, and brings back a request to stop.

use std::{sync::Arc, time::Duration};

use bson::DateTime;
use toa_outbox_core::{
    error::Result,
    store::DatabaseRef,
    util::{task::spawn, text::abbreviate},
};
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};
use uuid::Uuid;

use super::audit_log::{ActionStatus, AuditEntry, AuditLog, AuditProgress, AuditResult};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// These bound an entry, whose filter can have any size.
const MAX_SUBJECT_CHARS: usize = 1000;
const MAX_ROW_IDS: usize = 1000;
const MAX_ID_CHARS: usize = 256;

/// Who performs an action.
#[derive(Clone)]
pub struct Actor {
    pub name: Arc<str>,
    /// Tells them that the action was not recorded.
    pub warn: fn(&str),
}

/// What an action is about to do.
pub struct Intent {
    action: &'static str,
    subject: String,
    rows: Vec<String>,
    approval: Option<String>,
    stop: Option<CancellationToken>,
}

impl Intent {
    /// `action` is a verb such as `pause`, and `subject` its object.
    pub fn new(action: &'static str, subject: impl AsRef<str>) -> Self {
        Self {
            action,
            subject: abbreviate(subject.as_ref(), MAX_SUBJECT_CHARS).into_owned(),
            rows: Vec::new(),
            approval: None,
            stop: None,
        }
    }

    pub(crate) fn rows(mut self, ids: &[String]) -> Self {
        let ids = ids.iter().take(MAX_ROW_IDS);
        self.rows = ids.map(|id| abbreviate(id, MAX_ID_CHARS).into()).collect();
        self.rows.dedup();
        self
    }

    pub fn approval(mut self, approval: Option<&str>) -> Self {
        self.approval = approval.map(str::to_owned);
        self
    }

    /// Lets other operators cancel `stop`. If it is cancelled, the action ends as stopped.
    pub fn stoppable(mut self, stop: &CancellationToken) -> Self {
        self.stop = Some(stop.clone());
        self
    }
}

/// The record of a running action. If it is dropped without a result, the action shows as
/// interrupted.
///
/// Without an actor, nothing is written. That is for a caller that keeps its own record.
pub struct Audit(Option<(Record, DropGuard)>);

#[derive(Clone)]
struct Record {
    log: AuditLog,
    id: String,
    actor: Actor,
    stop: CancellationToken,
}

impl Audit {
    /// Records the start of an action that must not run without a record, as it may drop events.
    pub async fn require(
        database: &DatabaseRef,
        actor: Option<&Actor>,
        intent: Intent,
    ) -> Result<Self> {
        let Some(actor) = actor else {
            return Ok(Self(None));
        };

        let entry = AuditEntry {
            id: Uuid::now_v7().simple().to_string(),
            actor: actor.name.to_string(),
            action: intent.action.to_owned(),
            subject: intent.subject,
            rows: intent.rows,
            approval: intent.approval,
            at: DateTime::now(),
            seen_at: None,
            progress: None,
            is_stoppable: intent.stop.is_some(),
            stopped_by: None,
            result: None,
        };
        let log = AuditLog::new(database);
        log.insert(&entry).await?;

        let record = Record {
            log,
            id: entry.id,
            actor: actor.clone(),
            stop: intent.stop.unwrap_or_default(),
        };
        let ended = CancellationToken::new();
        spawn(record.clone().keep_alive(ended.clone()));
        Ok(Self(Some((record, ended.drop_guard()))))
    }

    /// Like [`require`](Self::require), but only warns if that fails. A missing privilege must not
    /// prevent a repair.
    pub(crate) async fn begin(
        database: &DatabaseRef,
        actor: Option<&Actor>,
        intent: Intent,
    ) -> Self {
        let action = intent.action;
        let audit = Self::require(database, actor, intent).await;
        if let (Err(error), Some(actor)) = (&audit, actor) {
            (actor.warn)(&format!("this {action} is not recorded: {error}"));
        }
        audit.unwrap_or(Self(None))
    }

    /// Returns the id of the entry, if one was written.
    pub fn id(&self) -> Option<&str> {
        self.0.as_ref().map(|(record, _)| record.id.as_str())
    }

    pub async fn progress(&self, progress: AuditProgress) {
        if let Some((record, _)) = &self.0 {
            record.renew(Some(progress)).await;
        }
    }

    /// Records `outcome`, or else the error in `result`.
    pub async fn end<T>(self, affected: u64, outcome: &str, result: &Result<T>) {
        let result = match result {
            Ok(_) => AuditResult::new(affected, outcome),
            Err(error) => AuditResult::failed(error),
        };
        self.finish(result).await;
    }

    /// Records `result`. The action has taken effect, so a failure to record it is only a warning.
    pub async fn finish(self, mut result: AuditResult) {
        let Some((record, _heartbeat)) = self.0 else {
            return;
        };

        let is_stopped = record.stop.is_cancelled();
        if is_stopped {
            result = result.with_status(ActionStatus::Stopped);
        }
        let end = |entry: &mut AuditEntry, _| {
            entry.result = Some(result.clone());
            // If no other operator has asked for it, the actor stopped the action with a signal.
            let stopped_by = entry.stopped_by.take();
            entry.stopped_by = is_stopped.then(|| stopped_by.unwrap_or(entry.actor.clone()));
        };
        if let Err(error) = record.log.update(&record.id, end).await {
            (record.actor.warn)(&format!("the result is not recorded: {error}"));
        }
    }
}

impl Record {
    async fn keep_alive(self, ended: CancellationToken) {
        while ended
            .run_until_cancelled(sleep(HEARTBEAT_INTERVAL))
            .await
            .is_some()
        {
            self.renew(None).await;
        }
    }

    /// Writes a heartbeat, and stops the action if an operator has asked for that.
    async fn renew(&self, progress: Option<AuditProgress>) {
        let renew = |entry: &mut AuditEntry, now| {
            entry.seen_at = Some(DateTime::from_millis(now));
            entry.progress = progress.or(entry.progress);
        };
        match self.log.update(&self.id, renew).await {
            Ok(Some(entry)) if entry.stopped_by.is_some() => self.stop.cancel(),
            Ok(_) => {}
            // If this lasts, the entry shows as interrupted, and recording the result warns.
            Err(error) => tracing::debug!(%error, "failed to renew an audit log entry"),
        }
    }
}

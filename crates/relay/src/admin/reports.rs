//! What the library reports about rows and sinks, without the details that only the binary shows.

use std::time::{Duration, SystemTime};

use toa_outbox_core::{model::issue::Issue, store::inspect::RowMatch};

use super::{Cursor, Delivery, DeliveryState, Pause, SinkState, status::OutboxBacklog};
use crate::health::{Report, SinkHealth};

/// The result of [`Admin::list`](super::Admin::list).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RowList {
    /// The matching rows, up to the filter's limit or else 100.
    pub rows: Vec<ListedRow>,
    /// The cursor to [continue after](super::Admin::list_after), if more rows match.
    pub next: Option<Cursor>,
}

/// A row without its payload.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ListedRow {
    /// The row id, as in [`Message::row_id`](toa_outbox_core::routing::message::Message::row_id).
    pub id: String,
    /// The state of its least advanced delivery. A sink whose filter excludes the event does not
    /// count, as long as another has received it.
    pub state: DeliveryState,
    /// The name of a named event, or `None` for an entity change.
    pub name: Option<String>,
    /// The ordering key, or else the key of a named event or the id of the changed entity.
    pub key: Option<String>,
    /// When the row first became or becomes due for a poll.
    ///
    /// On MongoDB, a service that sends its own rows sets this three poll intervals after the
    /// write. Such a row can be attempted, or even finish, before it is due.
    pub due_at: Option<SystemTime>,
    /// When the row finished on its last sink. `None` while it is in the backlog or dead.
    pub finished_at: Option<SystemTime>,
    /// When the deliveries to the filter's sink and events ended, if it names any and they have.
    pub ended_at: Option<SystemTime>,
    /// Why the row is unreadable. Checked only when listing ids, `All`, `Backlog`, `Pending` or
    /// `Unreadable`.
    pub problem: Option<String>,
    /// The deliveries that the row records, to any sink, except the delivered ones. Empty if no
    /// relay has handled the row yet, in which case every sink has the row's `state`.
    pub undelivered: Vec<Delivery>,
}

impl ListedRow {
    pub(super) fn new(matched: RowMatch) -> Self {
        let RowMatch {
            row,
            state,
            problem,
            ended_at,
            ..
        } = matched;
        Self {
            state,
            undelivered: Delivery::undelivered(&row),
            due_at: row.pending.map(Into::into),
            finished_at: row.published_at.map(Into::into),
            ended_at: ended_at.map(Into::into),
            id: row.id,
            name: row.name,
            key: row.key,
            problem,
        }
    }
}

/// The result of [`Admin::status`](super::Admin::status). It covers all instances.
///
/// Counting stops after 10,000 rows, so a count from there on is a lower bound.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct OutboxStatus {
    /// The rows with a pending or retrying delivery.
    pub backlog: u64,
    /// The rows that are scheduled for later.
    pub scheduled: u64,
    /// How long the oldest row of the backlog has been due, in whole seconds. `None` if none is
    /// due.
    pub lag: Option<Duration>,
    /// The sinks that are registered for the outbox.
    pub sinks: Vec<SinkSummary>,
    /// The issues, most severe first. Their remedies are those of `toa-outbox status`.
    pub issues: Vec<Issue>,
}

impl OutboxStatus {
    pub(super) fn new(backlog: &OutboxBacklog, health: Report) -> Self {
        let lag = backlog
            .oldest_seconds
            .and_then(|seconds| u64::try_from(seconds).ok());
        Self {
            backlog: backlog.backlog,
            scheduled: backlog.scheduled,
            lag: lag.map(Duration::from_secs),
            sinks: health.sinks.into_iter().map(SinkSummary::new).collect(),
            issues: health.issues,
        }
    }

    /// Returns the sink or handler with this name.
    pub fn sink(&self, name: &str) -> Option<&SinkSummary> {
        self.sinks.iter().find(|sink| sink.name == name)
    }
}

/// One sink or handler in an [`OutboxStatus`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SinkSummary {
    /// The name that it was added with.
    pub name: String,
    /// The worst state that any of its issues causes.
    pub state: SinkState,
    /// The rows that are pending or retrying for it.
    pub backlog: u64,
    /// The retrying deliveries among them.
    pub retrying: u64,
    /// The rows with a dead letter for it.
    pub dead: u64,
    /// The pause in effect, if any.
    pub pause: Option<Pause>,
}

impl SinkSummary {
    fn new(SinkHealth { status, state, .. }: SinkHealth) -> Self {
        Self {
            name: status.sink,
            state,
            backlog: status.backlog,
            retrying: status.retrying,
            dead: status.dead,
            pause: status.paused,
        }
    }
}

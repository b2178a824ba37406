//! [`Outbox`], the entry point for writing events.
//!
//! An outbox runs in one of three modes. `Relayed` stores rows and delivers them from this process.
//! `Writer` stores rows for another process to deliver. `Inline`, for a standalone server, stores
//! none and publishes directly.
//!
//! The relay's pump polls the [lanes](toa_outbox_core::model::lane) of its instance for rows that
//! are due.

mod cancel;
pub(super) mod commit;
mod entity;
mod transaction;

use std::{fmt, sync::Arc, time::Duration};
use toa_outbox_mongodb::{
    MongoStore,
    codec::{encode, encode_with_digest},
    error::standalone_error,
};

use bson::{Document, RawDocumentBuf};
use mongodb::{ClientSession, Collection, Database};
use toa_outbox_core::{
    error::{BoxError, Error, Result},
    model::{
        canonical,
        event::EventData,
        raw_event::RawEvent,
        row::{Row, RowId, Sequence, now_millis, random_lane},
    },
    operations::Operations,
    routing::tenant::TENANT_HEADER,
    routing::{component::Component, routes::Routes},
    settings::Settings,
    store::Store,
    util::clock::millis,
};
use toa_outbox_relay::{
    admin::Admin,
    pipeline::{in_flight::HoldGuard, stats::DetachedStatsWriter, worker::Worker},
    relay::{AttachedOutbox, Relay, ShutdownReport},
};
use tokio::sync::OnceCell;
use tokio_util::sync::DropGuard;

use super::{
    backlog::{BacklogLimiter, LimitMode},
    event::{Content, Event, trace_and_redact},
    health::HealthReport,
    key::ordering_key,
    subscription::{self, Subscription, SubscriptionHub},
};

pub use transaction::Transaction;

/// MongoDB's document size limit, minus 16 KiB for the delivery state that the relay adds.
/// <https://www.mongodb.com/docs/manual/reference/limits/#bson-documents>
const MAX_ROW_BYTES: usize = 16 * 1024 * 1024 - 16 * 1024;

/// Writes the events of one [`Component`] transactionally and relays them to its sinks.
///
/// Cheap to clone. Dropping the last clone drains the relay in the background for up to
/// [`Settings::shutdown_timeout`]. Call [`shutdown`](Self::shutdown) to wait for that.
///
/// Without a broker or another sink, events are stored and wait for a relay, and
/// [`health`](Self::health) reports an error.
///
/// To store no events, set the component's list in [`Settings::events`] to be empty. Transactions
/// then write no rows while no instance has registered a sink for the component. Writing starts a
/// few seconds after one does, and goes on until an operator removes the sink. A
/// [writer](Self::writer), which leaves delivery to a sidecar, always writes rows.
///
/// # Standalone servers
///
/// A standalone MongoDB has no transactions, so no rows are written and [`open`](Self::open) logs
/// a warning. Each operation publishes inline and waits for the sinks. A crash can lose events.
#[derive(Clone)]
pub struct Outbox {
    pub(super) inner: Arc<Inner>,
}

impl fmt::Debug for Outbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outbox")
            .field("component", &self.inner.component)
            .finish_non_exhaustive()
    }
}

pub(super) struct Inner {
    pub(super) component: Component,
    pub(super) settings: Settings,
    pub(super) database: Database,
    pub(super) entities: Collection<Document>,
    /// Set after the first attempt to create the entity collection.
    pub(super) entities_created: OnceCell<()>,
    pub(super) store: MongoStore,
    /// The longest possible transaction. Read from the server at the first cancellation.
    pub(super) cancel_margin: OnceCell<Duration>,
    pub(super) routes: Arc<Routes>,
    pub(super) mode: Mode,
    /// Whether it is a writer only because no sink is configured.
    pub(super) lacks_sink: bool,
    /// `None` if the backlog is unlimited.
    pub(super) limiter: Option<BacklogLimiter>,
    pub(super) subscriptions: SubscriptionHub,
    pub(super) admin: Admin,
}

pub(super) enum Mode {
    /// Events are committed as rows and delivered by the relay.
    Relayed(Box<Relay>, Arc<AttachedOutbox>),
    /// Events are committed as rows, which another process delivers.
    Writer(Operations),
    /// On a standalone server, each operation publishes its own events.
    Inline {
        workers: Vec<Arc<Worker>>,
        stats: DetachedStatsWriter,
        operations: Operations,
        /// Stops the workers on drop.
        _shutdown_guard: DropGuard,
    },
}

impl Outbox {
    /// Writes `event` in the transaction that the caller has started on `session`.
    ///
    /// Prefer [`transaction`](Self::transaction) unless you manage transactions yourself. After the
    /// commit, pass the result to [`publish`](Self::publish). If it is dropped instead, a later
    /// poll delivers the row. Returns `None`, and stores nothing, only if the component's list in
    /// [`Settings::events`] is empty and no sink is registered. Unlike `transaction`, it does not
    /// check again before the commit.
    ///
    /// In an [ordered](Component::ordered) outbox, concurrent transactions on one key conflict.
    /// Retry the transaction if the source of an [`Error::Store`], downcast to
    /// [`mongodb::error::Error`], has the label `TransientTransactionError`.
    ///
    /// # Errors
    ///
    /// Abort the transaction after [`Error::TooLarge`], [`Error::Unencodable`],
    /// [`Error::BacklogFull`] or [`Error::Store`]. It may continue after [`Error::IdTaken`].
    ///
    /// Returns [`Error::Unsupported`] if there is a row to store but `session` has no open
    /// transaction, and on a standalone server, which stores no rows.
    pub async fn append(
        &self,
        session: &mut ClientSession,
        event: impl Into<Event>,
    ) -> Result<Option<StagedRow>> {
        if self.is_inline() {
            let reason = "has no transactions, so `append` cannot store the event";
            return Err(standalone_error(&self.inner.database, reason));
        }
        if !self.has_sinks() {
            return Ok(None);
        }

        self.write_row(session, event.into(), RowId::new(), LimitMode::Enforce)
            .await
            .map(Some)
    }

    /// Starts delivering a row from [`append`](Self::append). Call this after the commit.
    ///
    /// The transaction's write concern is unknown here, so the row is sent in the background, once
    /// a read has shown that a majority has it. A row that is rolled back is never sent. If
    /// replication takes more than about a second, a later poll delivers the row.
    pub fn publish(&self, staged: StagedRow) {
        if let Mode::Relayed(relay, attached) = &self.inner.mode
            && staged.publish_now
        {
            let store = self.inner.store.clone();
            let attached = attached.clone();
            relay.spawn_cancellable(async move {
                match store.wait_durable(&staged.row.to_ref()).await {
                    Ok(true) => staged.send(&attached),
                    Ok(false) => {}
                    Err(error) => tracing::debug!(%error, "leaving the row to a later poll"),
                }
            });
        }
    }

    /// Triggers a poll now instead of at the next interval. Concurrent calls are coalesced.
    pub fn wake(&self) {
        if let Mode::Relayed(_, attached) = &self.inner.mode {
            attached.wake_pumps();
        }
    }

    /// Polls the outbox once, delivers the rows that are due, and waits until the outcomes of all
    /// in-flight deliveries are written.
    ///
    /// The relay polls in the background, so this is mainly useful in tests. A failed delivery is
    /// not an error: the row stays in the outbox. The poll skips:
    ///
    /// - Sinks that are paused or unavailable. See [`Amqp::connected`](crate::Amqp::connected).
    /// - Lanes that this instance does not own. It first waits up to 10 seconds for an assignment,
    ///   which takes three [heartbeats](Settings::heartbeat) for a new sink.
    /// - Rows that are not due yet. With [`Settings::defer`], a row is due when it is committed.
    /// - First attempts to sinks with commit or audit order, which are fed by a change stream.
    ///
    /// It starts the delivery of numbered rows to a sink with key order, but does not wait for it.
    ///
    /// Does nothing in a [writer](Self::writer), on a standalone server or after
    /// [`shutdown`](Self::shutdown).
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the rows cannot be read, and [`Error::Unsupported`] if the relay
    /// has died, as it does with the runtime that opened the outbox.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. Deliveries that have started continue in the background.
    pub async fn run_once(&self) -> Result<()> {
        match &self.inner.mode {
            Mode::Relayed(relay, attached) => relay.run_once(attached).await,
            Mode::Writer(_) | Mode::Inline { .. } => Ok(()),
        }
    }

    /// Subscribes to messages that any writer commits from now on.
    ///
    /// `pattern` matches `<component>.<label or event name>`, with `*` as a wildcard, as in
    /// `tea.pots.*`. Only messages that this outbox sends to a sink are received.
    /// [Scheduled](crate::Event::not_before) events are not.
    ///
    /// Delivery is best effort, which suits live views, and does not wait for the sinks. A slow
    /// subscriber blocks nothing: it keeps the latest 1024 messages and drops older ones.
    ///
    /// All subscriptions of an outbox share one change stream, which needs the `find` and
    /// `changeStream` privileges on the outbox collection.
    ///
    /// ```no_run
    /// # async fn example(pots: toa_outbox::Outbox) -> toa_outbox::Result<()> {
    /// use toa_outbox::SubscriptionEvent;
    ///
    /// let mut created = pots.subscribe("tea.pots.created").await?;
    /// while let Some(event) = created.next().await {
    ///     match event {
    ///         SubscriptionEvent::Message(message) => println!("{}", message.row_id()),
    ///         SubscriptionEvent::Lagged(count) => println!("missed {count} messages"),
    ///         _ => println!("may have missed messages"),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`] if the pattern cannot match or the outbox has no relay,
    /// [`Error::Unsupported`] on a standalone server, and [`Error::Store`] if the change stream
    /// cannot be opened.
    pub async fn subscribe(&self, pattern: &str) -> Result<Subscription> {
        let inner = &self.inner;
        subscription::check_pattern(&inner.component, &inner.routes, pattern)?;

        match &inner.mode {
            Mode::Relayed(relay, outbox) => {
                inner.subscriptions.subscribe(relay, outbox, pattern).await
            }
            Mode::Writer(_) => Err(subscription::no_relay(pattern)),
            Mode::Inline { .. } => {
                let reason = "has no change streams, which subscriptions need";
                Err(standalone_error(&inner.database, reason))
            }
        }
    }

    /// Returns the current issues of this instance's relay. Does no I/O.
    ///
    /// Writes succeed even while nothing is delivered, so include this in the service's own health
    /// check.
    ///
    /// ```no_run
    /// # fn example(pots: toa_outbox::Outbox) {
    /// for issue in pots.health().issues() {
    ///     eprintln!("{}: {issue}", issue.severity());
    /// }
    /// # }
    /// ```
    pub fn health(&self) -> HealthReport {
        let lacks_sink = self.inner.lacks_sink;
        match &self.inner.mode {
            Mode::Relayed(relay, _) => HealthReport::new(relay.observe()),
            Mode::Writer(operations) => HealthReport::without_relay(&[], operations, lacks_sink),
            Mode::Inline {
                workers,
                operations,
                ..
            } => HealthReport::without_relay(workers, operations, lacks_sink),
        }
    }

    /// Returns a handle to list, replay and discard this outbox's deliveries, and to pause sinks.
    ///
    /// A standalone server stores no rows and registers no sinks, so it finds none there.
    pub fn admin(&self) -> Admin {
        self.inner.admin.clone()
    }

    /// Stops the relay gracefully and reports what it left unfinished.
    ///
    /// Waits up to [`Settings::shutdown_timeout`] for in-flight deliveries to be recorded, then up
    /// to a second to release its lanes. Other instances, or the next start, deliver the remaining
    /// rows and any written later.
    ///
    /// If the outbox has only just been opened and has a backlog, up to half of that timeout goes
    /// to its first poll. A program that exits at once thus also sends rows that earlier runs left.
    pub async fn shutdown(&self) -> ShutdownReport {
        match &self.inner.mode {
            Mode::Relayed(relay, attached) => relay.shutdown_after_poll(attached).await,
            Mode::Writer(_) => ShutdownReport::default(),
            Mode::Inline { stats, .. } => {
                stats.shutdown().await;
                ShutdownReport::default()
            }
        }
    }

    /// Returns the component's entity collection.
    pub fn entities(&self) -> &Collection<Document> {
        &self.inner.entities
    }

    fn is_inline(&self) -> bool {
        matches!(self.inner.mode, Mode::Inline { .. })
    }

    /// Returns `true` if events must be stored as rows. Only an empty list of events leaves a relay
    /// without routes, and only such a relay omits rows.
    fn has_sinks(&self) -> bool {
        match &self.inner.mode {
            Mode::Relayed(_, outbox) => outbox.has_consumers(),
            Mode::Writer(_) => true,
            Mode::Inline { .. } => false,
        }
    }

    /// Inserts the row for `event` in the session's transaction, using `id` unless the event has
    /// its own. Returns the existing row if the same event was already written under its own id.
    async fn write_row(
        &self,
        session: &mut ClientSession,
        event: Event,
        id: RowId,
        limit_mode: LimitMode,
    ) -> Result<StagedRow> {
        if let Mode::Relayed(relay, _) = &self.inner.mode {
            // If the relay has crashed, this logs it. The write goes ahead, because another
            // instance or a restart delivers the row.
            let _ = relay.check_alive();
        }
        commit::require_transaction(session, self.inner.database.name()).await?;

        let content = prepare_content(&self.inner.component, event.content)?;
        if let Some(id) = &event.id
            && let Some(existing) = self.find_duplicate(session, id, &content).await?
        {
            return Ok(existing);
        }

        let mut row = self.build_row(content, event.id.unwrap_or(id), event.not_before)?;
        // In an ordered outbox, a row has a key and gets the next sequence number of that key.
        // Check the size before taking the number, or a transaction that continues after the error
        // would leave a gap. The placeholder 1 has the same encoded size as the real number.
        let key = self.key_of(&row)?;
        row.sequence = key.clone().map(|key| Sequence { key, number: 1 });
        let mut document = self.encode_row(&row)?;
        let size = document.as_bytes().len();
        if size > MAX_ROW_BYTES {
            return Err(Error::too_large(
                self.inner.component.id(),
                size,
                MAX_ROW_BYTES,
            ));
        }

        if let Some(limiter) = &self.inner.limiter {
            match limit_mode {
                LimitMode::Enforce => limiter.admit(size).await?,
                LimitMode::CountOnly => limiter.record(size),
            }
        }

        // Take the real number. The key also determines the lane, so that one instance gets all of
        // its rows.
        if let Some(key) = key {
            let (sequence, lane) = self.inner.store.next_sequence(session, key).await?;
            row.sequence = Some(sequence);
            row.lane = lane;
            document = self.encode_row(&row)?;
        }

        // Mark the row as in flight until `guard` is dropped. This process sends it on commit, and
        // its own pump must not send it too.
        let guard = match &self.inner.mode {
            Mode::Relayed(_, attached) => attached.hold(&row),
            Mode::Writer(_) | Mode::Inline { .. } => None,
        };
        self.inner.store.insert(session, &document).await?;
        Ok(StagedRow {
            // Scheduled rows are left to the pump, and so are all rows with the `defer` setting.
            publish_now: row.not_before.is_none() && !self.inner.settings.defer,
            row: Arc::new(row),
            guard,
        })
    }

    /// Looks up a caller-supplied id first, because a duplicate key would abort the transaction.
    async fn find_duplicate(
        &self,
        session: &mut ClientSession,
        id: &RowId,
        event: &EventData,
    ) -> Result<Option<StagedRow>> {
        let store = &self.inner.store;
        let Some(stored) = store.find_by_id(session, id).await? else {
            return Ok(None);
        };

        match stored {
            // The original writer publishes it.
            Ok((row, _)) if is_same_event(&row.event.decoded(), event) => Ok(Some(StagedRow {
                row,
                publish_now: false,
                guard: None,
            })),
            _ => Err(Error::id_taken(id.to_string(), store.name().to_owned())),
        }
    }

    /// Returns the key under which `row` must be numbered, if any.
    fn key_of(&self, row: &Row) -> Result<Option<Arc<str>>> {
        if !self.inner.component.ordered || row.not_before.is_some() {
            return Ok(None);
        }
        ordering_key(&row.event.entity_id(self.inner.component.fields()))
            .map_err(|reason| encode_error(&self.inner.component, "the ordering key", reason))
    }

    fn encode_row(&self, row: &Row) -> Result<RawDocumentBuf> {
        let document = if self.inner.component.integrity {
            encode_with_digest(row)
        } else {
            encode(row)
        };
        document.map_err(|error| encode_error(&self.inner.component, "the event", error))
    }

    /// Builds a row without a sequence number, and chooses its lane and the time it is due.
    ///
    /// A scheduled row is due at `not_before`. One that this process will publish on commit is due
    /// after [`Settings::gap`], so that polls do not send it too. Any other row is due now.
    fn build_row(&self, event: EventData, id: RowId, not_before: Option<i64>) -> Result<Row> {
        let event = RawEvent::encode(&event)
            .map_err(|error| encode_error(&self.inner.component, "the event", error))?;

        let settings = &self.inner.settings;
        let now = now_millis();
        // `pending` is the time at which the row is due, in Unix milliseconds.
        let (lane, pending) = match (&self.inner.mode, not_before) {
            (_, Some(not_before)) => (random_lane(), not_before.max(now)),
            (Mode::Relayed(relay, attached), None) => {
                // The `defer` setting turns off publishing on commit. `can_deliver` is `false` if
                // no sink of this process can accept the event now.
                let publish_now =
                    !settings.defer && attached.can_deliver(&event) && !relay.is_stopping();
                let delay = if publish_now {
                    millis(settings.gap())
                } else {
                    0
                };
                (attached.pick_lane(), now.saturating_add(delay))
            }
            (Mode::Writer(_) | Mode::Inline { .. }, None) => (random_lane(), now),
        };

        Ok(Row {
            id,
            lane,
            pending,
            sequence: None,
            not_before,
            // The stamp tells apart rows that reuse an id. `None` derives it from `pending` and
            // `lane`.
            stamp: None,
            // These two apply only to rows that the Toa framework writes: whether Toa delivers the
            // row itself, and the calls that led to it.
            is_toa_managed: false,
            trail: Vec::new(),
            event,
        })
    }
}

/// Converts an event to BSON, adds the trace context to its headers and applies redactions.
fn prepare_content(component: &Component, content: Result<Content, String>) -> Result<EventData> {
    content
        .map_err(BoxError::from)
        .and_then(Content::into_bson)
        .and_then(|data| trace_and_redact(component, data))
        .map_err(|error| encode_error(component, "the event", error))
}

/// Compares events, ignoring field order and all headers but the tenant. Numbers of different BSON
/// types differ.
fn is_same_event(a: &EventData, b: &EventData) -> bool {
    let encode = canonical::encode_without_headers;
    a.headers().get(TENANT_HEADER) == b.headers().get(TENANT_HEADER)
        && matches!((encode(a), encode(b)), (Ok(a), Ok(b)) if a == b)
}

fn encode_error(component: &Component, subject: &'static str, reason: impl ToString) -> Error {
    Error::unencodable(subject, component.id(), "BSON", reason.to_string())
}

/// A row written by [`Outbox::append`]. Polls in this process skip it while this value exists.
pub struct StagedRow {
    row: Arc<Row>,
    /// `false` for scheduled rows and duplicates, and with [`Settings::defer`].
    publish_now: bool,
    guard: Option<HoldGuard>,
}

impl fmt::Debug for StagedRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StagedRow")
            .field("id", self.id())
            .finish_non_exhaustive()
    }
}

impl StagedRow {
    /// Returns the row id, which together with a label identifies a message.
    pub fn id(&self) -> &RowId {
        &self.row.id
    }

    /// Sends the row without reading it. Its transaction must be majority-committed.
    fn send(self, attached: &AttachedOutbox) {
        if self.publish_now {
            drop(self.guard);
            attached.publish(&self.row);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use toa_outbox_core::error::Result;

    fn assert_spawnable<T: Send + 'static>(_: impl Fn(Outbox) -> T) {}

    #[test]
    fn all_futures_are_send() {
        let noop = |_: &mut Document, _: &mut Document| Ok(());
        assert_spawnable(|outbox| async move { outbox.create(Document::new(), 1).await });
        assert_spawnable(move |outbox| async move { outbox.transit(1, 1, noop).await });
        assert_spawnable(|outbox| async move {
            outbox.assign(Document::new(), Document::new(), 1).await
        });
        assert_spawnable(|outbox| async move { outbox.terminate(1, 1).await });
        assert_spawnable(|outbox| async move { outbox.run_once().await });
        assert_spawnable(|outbox| async move { outbox.shutdown().await });
        assert_spawnable(|outbox| async move {
            let name = String::from("glass");
            let body = async move |tx: &mut Transaction| -> Result<RowId> {
                tx.cancel(&RowId::new()).await?;
                tx.emit(Event::created(bson::doc! { "name": &name })).await
            };
            outbox.transaction(body).await
        });
    }
}

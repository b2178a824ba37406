//! The writer: all an application needs.

mod backlog;
mod builder;
pub(crate) mod commit;
mod entity;
mod event;
mod subscription;
mod transaction;

use std::sync::Arc;

use bson::Document;
use mongodb::{ClientSession, Collection, Database};
use tokio::sync::OnceCell;
use tokio_util::sync::DropGuard;

use crate::{
    error::{Error, Result},
    model::{
        clock::millis,
        row::{EventData, Row, RowId, now_millis},
        settings::Settings,
    },
    relay::{
        AttachedOutbox as Delivered, Relay, ShutdownReport, in_flight::HoldGuard, worker::Worker,
    },
    routing::{component::Component, redact::Redact, routes::Routes},
    store::{Store, encode, encode_with_digest},
    telemetry::trace,
};

use backlog::BacklogLimiter;
use subscription::SubscriptionHub;

pub use builder::Builder;
pub use event::Event;
pub use subscription::{Subscription, SubscriptionEvent};
pub use transaction::Transaction;

/// The most a row may be when it is written, in bytes: what the server takes of a document, less the room
/// that a row needs to say what it owes, what is dead, and when it was done.
/// <https://www.mongodb.com/docs/manual/reference/limits/#bson-documents>
const MAX_ROW_BYTES: usize = 16 * 1024 * 1024 - 16 * 1024;

/// The outbox of one component: writes a row with every state change, and publishes what it wrote.
///
/// Cheap to clone. When the last clone is dropped the relay takes nothing more and drains in the background,
/// for at most [`Settings::grace`]; the rows are in the database, and whoever delivers their lanes next
/// sends what is left. To stop in good order, and know what that is, call
/// [`shutdown`](Self::shutdown).
///
/// # What kind of server
///
/// On a replica set or a sharded cluster rows commit with their entities, and no operation waits for the
/// broker. On a standalone server there are no transactions: that is said once at [`open`](Self::open),
/// no rows are written, and each operation publishes its events itself and waits for that. While no sink wants the events
/// of a component, here or in another replica, it writes no row and does not create the collection; its transactions are
/// transactions all the same. It writes rows some seconds after somebody has registered a sink.
#[derive(Clone)]
pub struct Outbox {
    inner: Arc<Inner>,
}

struct Inner {
    component: Component,
    settings: Settings,
    database: Database,
    entities: Collection<Document>,
    /// Set after the first attempt to create the entity collection.
    entities_created: OnceCell<()>,
    store: Store,
    routes: Arc<Routes>,
    /// Whether the server has transactions.
    is_transactional: bool,
    mode: Mode,
    /// `None` if the backlog is unlimited.
    limiter: Option<BacklogLimiter>,
    subscriptions: SubscriptionHub,
}

/// What becomes of an event.
enum Mode {
    /// It commits as a row, and the relay publishes it.
    Relayed(Box<Relay>, Arc<Delivered>),
    /// A standalone server: the operation publishes it to these sinks.
    Inline {
        workers: Vec<Arc<Worker>>,
        /// Ends them when it is dropped.
        _shutdown_guard: DropGuard,
    },
}

impl Outbox {
    /// Opens the outbox of `component` in `database` with a connection to the broker of its own.
    ///
    /// Creates the outbox collection and its indexes where they are missing, and starts the relay. A
    /// broker that cannot be reached is no error. Must be called within a tokio runtime.
    ///
    /// # Errors
    ///
    /// [`Error::Component`] and [`Error::Setting`] for what cannot be used, [`Error::Store`] if MongoDB
    /// cannot be reached or refuses, for example because the user lacks a privilege.
    pub async fn open(
        database: &Database,
        component: Component,
        settings: Settings,
    ) -> Result<Self> {
        Self::builder(database, component, settings).open().await
    }

    /// To open the outbox of `component` in `database` with sinks of the application's own beside the broker, or instead of
    /// it.
    ///
    /// ```no_run
    /// # use toa_outbox::{BoxError, Component, Message, Outbox, Result, Settings, Sink, Verdict};
    /// # struct Search;
    /// # impl Sink for Search {
    /// #     async fn deliver(&self, batch: &[Message]) -> std::result::Result<Vec<Verdict>, BoxError> {
    /// #         Ok(vec![Verdict::Accepted; batch.len()])
    /// #     }
    /// # }
    /// # async fn example(database: mongodb::Database) -> Result<()> {
    /// let pots = Component::new("tea", "pots");
    /// let pots = Outbox::builder(&database, pots, Settings::from_env()?)
    ///     .sink("search", ["tea.pots.*"], Search)
    ///     .open()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn builder(database: &Database, component: Component, settings: Settings) -> Builder {
        Builder::new(database, component, settings)
    }

    /// Writes the row of `event` in the caller's own transaction, which `session` must be in. After the
    /// commit, hand what is returned to [`publish`](Self::publish); dropped instead, the row is sent
    /// when rows that wait are looked for. None where no rows are written.
    ///
    /// For services that run their own transactions; [`transaction`](Self::transaction) does all of it.
    ///
    /// # Errors
    ///
    /// [`Error::TooLarge`], [`Error::Unencodable`] and [`Error::Ceiling`] before anything is sent, [`Error::Store`] after;
    /// the caller aborts the transaction. [`Error::IdTaken`] if there is another event under the id that was chosen; the
    /// transaction may go on.
    pub async fn append(
        &self,
        session: &mut ClientSession,
        event: impl Into<Event>,
    ) -> Result<Option<StagedRow>> {
        self.write_row(session, event.into(), RowId::new(), false)
            .await
    }

    /// Publishes a row that [`append`](Self::append) wrote, once its transaction has committed. Does not
    /// wait.
    pub fn publish(&self, staged: StagedRow) {
        if let Mode::Relayed(_, collection) = &self.inner.mode
            && !self.inner.settings.defer
            && staged.publish_now
        {
            drop(staged.guard);
            collection.dispatcher.publish(staged.row);
        }
    }

    /// Looks for rows that wait at once, instead of after the interval. Calls coalesce.
    pub fn wake(&self) {
        if let Mode::Relayed(_, collection) = &self.inner.mode {
            collection.dispatcher.timer.wake();
        }
    }

    /// Polls the outbox once, delivers the rows that are due, and waits until the outcomes of all
    /// in-flight deliveries are written.
    ///
    /// The relay polls in the background, so this is mainly useful in tests. A failed delivery is
    /// not an error: the row stays in the outbox. The poll skips:
    ///
    /// - Sinks that are paused or unavailable. See [`Amqp::up`](crate::Amqp::up).
    /// - Lanes that this instance does not own. The first instance owns none for three
    ///   [heartbeats](Settings::heartbeat), unless [`Settings::slot`] is `0/1`.
    /// - Rows that are not due yet. With [`Settings::defer`], a row is due when it is committed.
    /// - First attempts to ordered sinks, which are fed by a change stream.
    ///
    /// Does nothing on a standalone server or after [`shutdown`](Self::shutdown).
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the rows cannot be read.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. Deliveries that have started continue in the background.
    pub async fn run_once(&self) -> Result<()> {
        match &self.inner.mode {
            Mode::Relayed(relay, collection) => relay.run_once(collection).await,
            Mode::Inline { .. } => Ok(()),
        }
    }

    /// Hears every message that is committed from now on and whose label or name, with the component before it,
    /// fits `pattern`: `tea.pots.created`, or with `*` for anything: `tea.pots.*`. Whoever writes the row, and whether
    /// the broker is there or not; but only what this outbox delivers to some sink.
    ///
    /// Delivery is best effort, which suits live views. A slow subscriber never blocks commits or
    /// delivery: it keeps the latest 1024 messages and is told how many it missed. A message may
    /// arrive here before it reaches a sink.
    ///
    /// All subscriptions of an outbox share one change stream, which the user has to be allowed to open: `find` and
    /// `changeStream` on the collection of the rows.
    ///
    /// ```no_run
    /// # async fn example(pots: toa_outbox::Outbox) -> toa_outbox::Result<()> {
    /// use toa_outbox::Heard;
    ///
    /// let mut created = pots.subscribe("tea.pots.created").await?;
    /// while let Some(heard) = created.next().await {
    ///     match heard {
    ///         Heard::Message(message) => println!("{} {}", message.label(), message.row()),
    ///         Heard::Missed(count) => println!("{count} more"),
    ///         _ => println!("and perhaps more"),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Setting`] if the pattern fits nothing that is published here, [`Error::Unfit`] on a standalone server,
    /// [`Error::Store`] if the change stream cannot be opened.
    pub async fn subscribe(&self, pattern: &str) -> Result<Subscription> {
        let inner = &self.inner;
        let invalid = |expected: &str| Error::setting("pattern", "subscribe", pattern, expected);
        if let Some(problem) = inner.component.pattern_error(pattern) {
            return Err(invalid(&problem));
        }
        if inner.routes.list.is_empty() {
            return Err(invalid("nothing of the component is consumed here"));
        }
        let relay = match &inner.mode {
            Mode::Relayed(relay, _) => relay,
            Mode::Inline { .. } => {
                let reason = "has no change streams to hear of rows by";
                return Err(Error::standalone(&inner.database, reason));
            }
        };
        inner.subscriptions.subscribe(inner, pattern, relay).await
    }

    /// Stops: takes nothing more, waits for what is in flight and for its marks, at most
    /// [`Settings::grace`], leaves its lanes to other replicas, within a second more, and says what was left behind. Rows written after it are left to
    /// whoever delivers next.
    pub async fn shutdown(&self) -> ShutdownReport {
        match &self.inner.mode {
            Mode::Relayed(relay, _) => relay.shutdown().await,
            Mode::Inline { .. } => ShutdownReport::default(),
        }
    }

    /// The collection of the entities.
    pub fn entities(&self) -> &Collection<Document> {
        &self.inner.entities
    }

    /// Builds the row, holds it so that no sweep of this process takes it early, and inserts it. `id` is for events that have none.
    /// If it `makes_room`, the ceiling does not refuse it.
    async fn write_row(
        &self,
        session: &mut ClientSession,
        event: Event,
        id: RowId,
        bypass_limit: bool,
    ) -> Result<Option<StagedRow>> {
        let collection = match &self.inner.mode {
            Mode::Relayed(_, collection) if collection.dispatcher.has_consumers() => collection,
            _ => return Ok(None),
        };
        let not_before = event.delayed_until();
        let content = self.prepare_content(event.content)?;
        if let Some(id) = &event.id {
            let existing = self.find_duplicate(session, id, &content).await?;
            if existing.is_some() {
                return Ok(existing);
            }
        }
        let row = self.build_row(content, event.id.unwrap_or(id), not_before);
        let document = if self.inner.component.integrity {
            encode_with_digest(&row)
        } else {
            encode(&row)
        };
        let document = document.map_err(|error| self.encode_error("the event", error))?;
        let size = document.as_bytes().len();
        if size > MAX_ROW_BYTES {
            return Err(Error::TooLarge {
                component: self.inner.component.id(),
                size,
                limit: MAX_ROW_BYTES,
            });
        }
        match &self.inner.limiter {
            Some(limiter) if bypass_limit => limiter.record(size),
            Some(limiter) => limiter.admit(size).await?,
            None => {}
        }
        // Known before the insert, so that no sweep of this process takes it for a stranger's.
        let guard = collection.dispatcher.in_flight.hold(&row);
        self.inner.store.insert(session, &document).await?;
        Ok(Some(StagedRow {
            // One that is to be published later is found by a sweep then.
            publish_now: not_before.is_none(),
            row,
            guard,
        }))
    }

    /// What of an event is stored and published, the current trace among its headers.
    fn prepare_content(&self, content: Result<EventData, String>) -> Result<EventData> {
        let mut content = content.map_err(|reason| self.encode_error("the event", reason))?;
        trace::inject(content.headers_mut());
        Redact::apply(&self.inner.component.redactions, content)
            .map_err(|error| self.encode_error("the event", error))
    }

    fn encode_error(&self, subject: &'static str, reason: impl ToString) -> Error {
        Error::Unencodable {
            field: subject,
            component: self.inner.component.id(),
            reason: reason.to_string(),
        }
    }

    /// One that this process will publish itself is due a gap from now, and any other at once. Or `later`, where that is wanted.
    fn build_row(&self, event: EventData, id: RowId, not_before: Option<i64>) -> Row {
        let settings = &self.inner.settings;
        let gap = millis(settings.gap());
        let (lane, gap) = match &self.inner.mode {
            Mode::Relayed(relay, collection) => {
                let dispatcher = &collection.dispatcher;
                let publish_now =
                    !settings.defer && dispatcher.can_deliver(&event) && !relay.is_stopping();
                (
                    dispatcher.lanes.pick_lane(),
                    if publish_now { gap } else { 0 },
                )
            }
            // It is not kept.
            Mode::Inline { .. } => (0, gap),
        };
        Row {
            id,
            lane,
            pending: not_before.unwrap_or_else(|| now_millis().saturating_add(gap)),
            event,
        }
    }
}

/// A row that was written in a transaction that has not committed yet. While it exists, this process
/// sends the row by no other way.
pub struct StagedRow {
    row: Row,
    /// Whether it is to be published from here, at once.
    publish_now: bool,
    guard: Option<HoldGuard>,
}

impl StagedRow {
    /// The id of the row, and with the label that of each of its messages.
    pub fn id(&self) -> &RowId {
        &self.row.id
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Result;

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
            let body = async move |tx: &mut Transaction| -> Result<()> {
                tx.emit(Event::created(bson::doc! { "name": &name })).await
            };
            outbox.transaction(body).await
        });
    }
}

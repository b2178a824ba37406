//! [`SqlOutbox`], which writes events in the caller's sqlx transaction.
//!
//! A *writer* is an outbox without a relay: it only inserts rows, which another process delivers.
//!
//! See the [glossary](toa_outbox_core::glossary) for *registry*.

mod endpoints;
mod inbox;

use std::{fmt, marker::PhantomData, sync::Arc};

use bson::{Bson, Document};
use sqlx::{Pool, Transaction};
use toa_outbox_core::{
    error::{BoxError, Error, Result},
    model::{event::EventData, row::RowId},
    operations::Operations,
    routing::component::Component,
    settings::Settings,
    store::{DatabaseRef, StoreOptions, StoreRef},
};
use toa_outbox_relay::{admin::Admin, relay::ShutdownReport};
use toa_outbox_sql::{NewPayload, NewRow, SqlDriver, SqlHandle, StoredRow, TableName, Writer};

use super::{
    backlog::BacklogLimiter,
    builder::{Builder, StartedRelay},
    event::{Cancellation, Event, trace_and_redact},
    health::HealthReport,
    key::ordering_key,
    subscription::{Subscription, SubscriptionHub, check_pattern, no_relay},
    value::Value,
};

pub use endpoints::SqlEndpoints;
pub use inbox::SqlInbox;

/// A sqlx driver that can hold an outbox: `Postgres`, `MySql` or `Sqlite`. This trait is sealed.
pub trait SqlDatabase: SqlDriver {}

impl<DB: SqlDriver> SqlDatabase for DB {}

#[derive(PartialEq, Eq)]
enum Role {
    /// Also delivers the rows, if there is a sink.
    Relay,
    /// Only inserts rows.
    Writer,
}

/// Writes [named events](Event::named) to a SQL table, and relays them to its sinks.
///
/// The table is the component's [outbox](Component::outbox): by default the one that has its name,
/// or else `<namespace>_<name>_outbox`. Except on SQLite, it may be qualified with a schema. The
/// relays of one pool together open up to [`Settings::max_connections`] connections of their own,
/// with the options that the pool has at that time. Those may lead to a transaction pooler.
///
/// Cheap to clone. Dropping the last clone drains the relay in the background.
///
/// ```no_run
/// # #[cfg(feature = "postgres")]
/// # async fn example(pool: sqlx::PgPool) -> Result<(), toa_outbox::BoxError> {
/// use toa_outbox::{Component, Event, Settings, SqlOutbox};
///
/// let orders = Component::new("shop", "orders");
/// let outbox = SqlOutbox::open(&pool, orders, Settings::from_env()?).await?;
///
/// let mut tx = pool.begin().await?;
/// sqlx::query("INSERT INTO orders (id) VALUES (7)").execute(&mut *tx).await?;
/// outbox.emit(&mut tx, Event::named("placed", serde_json::json!({ "id": 7 }))).await?;
/// tx.commit().await?;
/// outbox.nudge();
/// # Ok(()) }
/// ```
pub struct SqlOutbox<DB> {
    inner: Arc<Inner>,
    driver: PhantomData<fn() -> DB>,
}

impl<DB> fmt::Debug for SqlOutbox<DB> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SqlOutbox")
            .field("component", &self.inner.component)
            .finish_non_exhaustive()
    }
}

struct Inner {
    component: Component,
    writer: Writer,
    limiter: Option<BacklogLimiter>,
    /// `None` if this process only writes.
    started: Option<StartedRelay>,
    /// Whether it only writes because no sink is configured.
    lacks_sink: bool,
    /// Those of the relay, if there is one.
    operations: Operations,
    subscriptions: SubscriptionHub,
    admin: Admin,
}

impl<DB> Clone for SqlOutbox<DB> {
    fn clone(&self) -> Self {
        Self {
            inner: self.inner.clone(),
            driver: PhantomData,
        }
    }
}

impl<DB: SqlDatabase> Builder<Pool<DB>> {
    /// Creates the tables if needed, and starts the relay. Returns once the sinks are active.
    ///
    /// Without a broker or another sink, it opens a [writer](SqlOutbox::writer) whose
    /// [health](SqlOutbox::health) reports an error. Its events wait for a relay.
    ///
    /// # Errors
    ///
    /// - [`Error::Component`] or [`Error::Setting`] if the configuration is invalid.
    /// - [`Error::Unsupported`] if a table has a different schema, if it is missing and
    ///   [`Settings::auto_migrate`] is off, or if the SQLite file has another relay.
    /// - [`Error::Store`] if the database is unreachable or the user lacks a privilege.
    pub async fn open(self) -> Result<SqlOutbox<DB>> {
        self.open_as(Role::Relay).await
    }

    /// Opens the outbox, and creates its table if `auto_migrate` is set.
    async fn open_as(mut self, role: Role) -> Result<SqlOutbox<DB>> {
        let mut schema = None;
        if self.component.names_outbox() {
            // A configured table name may be `schema.table`. Split it, because the registry is in
            // the same schema and refers to the table by its unqualified name.
            let name = TableName::parse(&self.component.outbox_name())?;
            self.component = self.component.outbox(name.table);
            schema = name.schema;
        }

        // Reject an invalid configuration before connecting.
        self.routes()?;

        // Use separate connections, so that the application's pool cannot starve a heartbeat.
        let max_connections = self.settings.max_connections;
        let handle = SqlHandle::beside(&self.database, schema.as_deref(), max_connections)?;
        let database: DatabaseRef = Arc::new(handle.clone());
        // `locate` looks up the outbox's table in the registry and updates `self.component`, so the
        // routes are built again.
        let snapshot = self.locate(&database).await?;
        let routes = self.routes()?;
        let has_relay =
            role == Role::Relay && !routes.list.is_empty() && !self.detect_missing_sink(&routes);

        let table = self.component.outbox_name();
        let options = StoreOptions {
            name: Some(self.component.id()),
            ..StoreOptions::default()
        };
        let store = database.store(&table, options);

        if self.settings.auto_migrate {
            let is_ordered = self.component.ordered;
            let mut result = handle.ensure_outbox(&table, is_ordered).await;
            // `declare` stores the outbox's name and retention in the registry. A relay does that
            // itself when it starts.
            if !has_relay && result.is_ok() {
                result = self.declare(&database, &*store, &snapshot).await;
            }

            if let Err(error) = result {
                // A writer needs only `INSERT` on an outbox that an administrator has created. So
                // ignore its lack of privileges, provided that the table is ready for rows.
                let is_optional = !has_relay && error.is_unauthorized();
                if !is_optional || !handle.accepts_rows(&table, is_ordered).await? {
                    return Err(error);
                }
                tracing::debug!(%error, "skipping migration for lack of privileges");
            }
        }
        // `consume_once` handlers need the inbox table, which opening the inbox prepares.
        if self.needs_inbox {
            SqlInbox::open(&self.database).await?;
        }

        let mut started = None;
        if has_relay {
            let relay = self.start_relay(&database, store.clone(), routes).await?;
            // Wait until every instance knows the sinks, so that none of them misses a later row.
            relay.activation.wait().await;
            started = Some(relay);
        }
        self.finish(&database, store, &TableName { schema, table }, started)
    }

    /// Assembles the outbox, once its relay has `started`, if it has one.
    fn finish(
        mut self,
        database: &DatabaseRef,
        store: StoreRef,
        table: &TableName,
        started: Option<StartedRelay>,
    ) -> Result<SqlOutbox<DB>> {
        // There is one worker per sink, and none without a relay. `operations` tracks failing
        // background requests for the health report.
        let (routes, workers, operations) = match &started {
            Some(StartedRelay { relay, routes, .. }) => {
                (routes.clone(), relay.workers(), relay.operations().clone())
            }
            None => (Arc::new(self.routes()?), &[][..], Operations::default()),
        };
        let limiter = BacklogLimiter::new(&self.settings, store, &operations);

        let inner = Inner {
            admin: Admin::new(database, &self.component, routes, workers),
            component: self.component,
            writer: Writer::new(DB::DIALECT, table),
            limiter,
            started,
            lacks_sink: self.lacks_sink,
            operations,
            subscriptions: SubscriptionHub::default(),
        };
        Ok(SqlOutbox {
            inner: Arc::new(inner),
            driver: PhantomData,
        })
    }
}

impl<DB: SqlDatabase> SqlOutbox<DB> {
    /// Opens the outbox of `component`, with a relay that publishes to RabbitMQ.
    ///
    /// # Errors
    ///
    /// The same as the `open` method of the [`builder`](Self::builder).
    pub async fn open(pool: &Pool<DB>, component: Component, settings: Settings) -> Result<Self> {
        Self::builder(pool, component, settings).open().await
    }

    /// Returns a builder for an outbox with custom sinks or handlers.
    pub fn builder(pool: &Pool<DB>, component: Component, settings: Settings) -> Builder<Pool<DB>> {
        Builder::new(pool, component, settings)
    }

    /// Opens the outbox without a relay, because a sidecar or another process delivers its rows.
    ///
    /// A user who may not read `outbox_meta` cannot look the table up by the component's name. Set
    /// [`Component::outbox`] then, unless the table has the default name.
    ///
    /// # Errors
    ///
    /// See [`open`](Self::open).
    pub async fn writer(pool: &Pool<DB>, component: Component, settings: Settings) -> Result<Self> {
        Self::builder(pool, component, settings)
            .open_as(Role::Writer)
            .await
    }

    /// Writes `event` in `transaction` and returns its id, as [`RowId::Text`].
    ///
    /// The payload and the headers are stored as [JSON](Event::named), and the key as text.
    /// With [commit order](crate::SinkOptions::commit_order), update the entity before emitting.
    ///
    /// End the transaction through its methods. sqlx does not notice a raw `COMMIT` or `ROLLBACK`,
    /// after which PostgreSQL commits each statement on its own, including this one.
    ///
    /// # Errors
    ///
    /// The transaction can continue after any of these except [`Error::Store`].
    ///
    /// - [`Error::Unsupported`] for an entity change.
    /// - [`Error::Unencodable`], or [`Error::TooLarge`] above 16 MiB.
    /// - [`Error::BacklogFull`] at [`Settings::backlog_limit`], or at SQLite's size limit.
    /// - [`Error::IdTaken`] if a different event has the same [id](Event::id).
    /// - [`Error::Store`] if the database fails. Its source is a [`sqlx::Error`].
    pub async fn emit(&self, transaction: &mut Transaction<'_, DB>, event: Event) -> Result<RowId> {
        let writer = &self.inner.writer;
        let connection = DB::erase(transaction);
        if let Some(started) = &self.inner.started {
            // If the relay has crashed, this logs it. The write goes ahead, because another
            // instance or a restart delivers the row.
            let _ = started.relay.check_alive();
        }

        let row = self.inner.build_row(event)?;
        let admission = match &self.inner.limiter {
            Some(limiter) => limiter.admit(row.size()).await,
            None => Ok(()),
        };
        // `is_stored` is `true` if the row was inserted, or if the same event already has its id.
        let is_stored = match admission {
            Ok(()) => writer.write_row(connection, &row).await?,
            // The backlog is full, but a duplicate of a stored event needs no capacity. Only an id
            // that the caller chose can be stored already. `compare` returns whether the stored
            // event is the same, or `None` if there is none.
            Err(full) if row.has_own_id => writer
                .compare(connection, &row, StoredRow::Possible)
                .await?
                .ok_or(full)?,
            Err(full) => return Err(full),
        };

        // The id is stored, but for a different event.
        if !is_stored {
            return Err(Error::id_taken(row.id, writer.name.clone()));
        }
        Ok(RowId::Text(row.id))
    }

    /// Deletes the [scheduled](Event::not_before) event with this id, unless it is due.
    ///
    /// If the event becomes due before `transaction` ends, the relay waits for the outcome, and
    /// other scheduled events and ordered sinks may wait too. A cancelled id can be emitted again.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the database fails.
    pub async fn cancel(
        &self,
        transaction: &mut Transaction<'_, DB>,
        id: &RowId,
    ) -> Result<Cancellation> {
        let writer = &self.inner.writer;
        let connection = DB::erase(transaction);
        let id = id.to_string();
        Ok(if writer.delete_scheduled(connection, &id).await? {
            Cancellation::Cancelled
        } else {
            Cancellation::MayBeDelivered
        })
    }

    /// Makes this instance look for new rows in its lanes now, which saves up to 100 ms after a
    /// commit. Delivery does not depend on it. Does nothing with [`Settings::defer`].
    pub fn nudge(&self) {
        if let Some(started) = &self.inner.started
            && !started.relay.settings().defer
        {
            started.outbox.notify_new_rows();
        }
    }

    /// Triggers a full poll now instead of at the next interval.
    pub fn wake(&self) {
        if let Some(started) = &self.inner.started {
            started.outbox.wake_pumps();
        }
    }

    /// Polls once and waits for the outcomes, like [`Outbox::run_once`](crate::Outbox::run_once).
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the rows cannot be read, and [`Error::Unsupported`] if the relay
    /// has died, as it does with the runtime that opened the outbox.
    pub async fn run_once(&self) -> Result<()> {
        let Some(started) = &self.inner.started else {
            return Ok(());
        };
        started.relay.run_once(&started.outbox).await
    }

    /// Subscribes to the rows that are inserted from now on, like
    /// [`Outbox::subscribe`](crate::Outbox::subscribe). Polls every 100 ms, and can miss the rows
    /// of a long or large transaction that others overtake.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`] if the pattern cannot match or the outbox has no relay, and
    /// [`Error::Store`] if the table cannot be read.
    pub async fn subscribe(&self, pattern: &str) -> Result<Subscription> {
        let started = self
            .inner
            .started
            .as_ref()
            .ok_or_else(|| no_relay(pattern))?;
        check_pattern(&self.inner.component, &started.routes, pattern)?;
        self.inner
            .subscriptions
            .subscribe(&started.relay, &started.outbox, pattern)
            .await
    }

    /// Returns the current issues of this instance's relay, like
    /// [`Outbox::health`](crate::Outbox::health). A [writer](Self::writer) reports only that it
    /// cannot enforce its backlog limit.
    pub fn health(&self) -> HealthReport {
        match &self.inner.started {
            Some(started) => HealthReport::new(started.relay.observe()),
            None => HealthReport::without_relay(&[], &self.inner.operations, self.inner.lacks_sink),
        }
    }

    /// Returns a handle to list, replay and discard this outbox's deliveries, and to pause sinks.
    ///
    /// It uses the relay's connections. A [writer](Self::writer) opens some on demand, and needs
    /// the privileges of a relay for it.
    pub fn admin(&self) -> Admin {
        self.inner.admin.clone()
    }

    /// Stops the relay gracefully, like [`Outbox::shutdown`](crate::Outbox::shutdown).
    pub async fn shutdown(&self) -> ShutdownReport {
        match &self.inner.started {
            Some(started) => started.relay.shutdown_after_poll(&started.outbox).await,
            None => ShutdownReport::default(),
        }
    }
}

impl Inner {
    /// Redacts `event`, converts it to JSON, and checks that the table can hold it.
    fn build_row(&self, event: Event) -> Result<NewRow> {
        let component = &self.component;
        // Building an `Event` cannot fail, so a serialization error is kept until now.
        let content = event
            .content
            .map_err(|reason| encode_error(component, "the event", reason))?;
        // Add the current trace context, and remove the fields that the component redacts.
        let data = trace_and_redact(component, content.data)
            .map_err(|reason| encode_error(component, "the event", reason))?;
        // The other kind of event is an entity change, which only MongoDB supports.
        let EventData::Named(named) = data else {
            let problem = "a SQL outbox holds only named events; use `Event::named`";
            return Err(Error::unsupported(&self.writer.name, problem));
        };

        // `Event::named` keeps its payload in `content.payload`, and `Event::binary` in
        // `named.payload`. This encodes whichever is set.
        let payload = encode_payload(
            component,
            content.payload,
            named.payload,
            named.content_type,
        )
        .map_err(|reason| encode_error(component, "the payload", reason))?;
        let key = ordering_key(&named.key)
            .map_err(|reason| encode_error(component, "the key", reason))?;
        let headers = encode_headers(named.headers)
            .map_err(|reason| encode_error(component, "the headers", reason))?;

        let row = NewRow {
            has_own_id: event.id.is_some(),
            // The default id is a new UUIDv7.
            id: event.id.unwrap_or_default().to_string(),
            name: named.name,
            key: key.map(|key| key.to_string()),
            payload,
            headers,
            not_before: event.not_before,
            // With `integrity`, the row stores a checksum of the event, to detect corruption.
            has_digest: component.integrity,
        };

        if row.size() > NewRow::MAX_BYTES {
            return Err(Error::too_large(
                component.id(),
                row.size(),
                NewRow::MAX_BYTES,
            ));
        }
        row.validate()
            .map_err(|reason| encode_error(component, "the event", reason))?;
        Ok(row)
    }
}

/// Encodes the `value` of [`Event::named`], or else the `binary` payload of [`Event::binary`].
fn encode_payload(
    component: &Component,
    value: Option<Value>,
    binary: Bson,
    content_type: Option<String>,
) -> Result<NewPayload, BoxError> {
    if let Some(mut value) = value {
        value.redact(&component.redactions)?;
        value.require_finite("payload")?;
        return Ok(NewPayload::Json(value.to_json()?));
    }

    match (binary, content_type) {
        (Bson::Binary(binary), Some(content_type)) => Ok(NewPayload::Binary {
            content_type,
            data: binary.bytes.into(),
        }),
        // It was redacted as a whole.
        (replacement, _) => Ok(NewPayload::Json(Value::new(replacement)?.to_json()?)),
    }
}

fn encode_headers(headers: Document) -> Result<Option<String>, BoxError> {
    if headers.is_empty() {
        return Ok(None);
    }
    Value::new(headers)?.to_json().map(Some)
}

fn encode_error(component: &Component, field: &'static str, reason: impl ToString) -> Error {
    Error::unencodable(field, component.id(), "a SQL row", reason.to_string())
}

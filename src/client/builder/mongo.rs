//! Starts an [`Outbox`], with its transactional handlers.

use std::sync::{
    Arc, Weak,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use futures::future::BoxFuture;
use mongodb::Database;
use toa_outbox_core::{
    error::{BoxError, Error, Result},
    model::sink::Order,
    operations::Operations,
    routing::{component::Component, message::Message, routes::Routes},
    settings::Settings,
    sink::BatchError,
    store::{DatabaseRef, RelayRole, Schema, StoreOptions},
};
use toa_outbox_mongodb::{MongoDatabase, MongoStore, error::standalone_error};
use toa_outbox_relay::{
    admin::Admin, pipeline::stats::StatsWriter, relay::attach::registration::Activation,
};
use tokio::sync::{OnceCell, watch};

use super::Builder;
use crate::client::{
    backlog::{BacklogLimiter, LimitMode},
    dedup::dedup_key,
    inbox::Inbox,
    outbox::{Inner, Mode, Outbox, Transaction, commit::transient_label},
    subscription::SubscriptionHub,
};

/// Passes the opened outbox to `consume_once` handlers. Weak, because the outbox owns them.
#[derive(Default)]
pub(super) struct HandlerContext(watch::Sender<Option<(Weak<Inner>, Inbox)>>);

impl Outbox {
    /// Opens the outbox of `component` in `database`, with its own RabbitMQ connection.
    ///
    /// Shorthand for [`builder`](Self::builder) followed by [`Builder::open`].
    ///
    /// # Errors
    ///
    /// See [`Builder::open`].
    pub async fn open(
        database: &Database,
        component: Component,
        settings: Settings,
    ) -> Result<Self> {
        Self::builder(database, component, settings).open().await
    }

    /// Returns a builder for an outbox with custom sinks, handlers or a shared RabbitMQ connection.
    ///
    /// ```no_run
    /// # use toa_outbox::{BatchError, Component, Message, Outbox, Outcome, Result, Settings, Sink};
    /// # struct Search;
    /// # impl Sink for Search {
    /// #     async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
    /// #         Ok(vec![Outcome::Delivered; batch.len()])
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
    pub fn builder(
        database: &Database,
        component: Component,
        settings: Settings,
    ) -> Builder<Database> {
        Builder::new(database, component, settings)
    }

    /// Opens the outbox without a relay, because a sidecar or another process delivers its rows.
    ///
    /// A writer stores every event, even before a relay has started. It takes no lanes, runs no
    /// background task, and ignores the RabbitMQ settings. Labels and sinks are the relay's to
    /// configure.
    ///
    /// It needs the `insert` privilege on the outbox, and `find` for events with their own id. An
    /// [ordered](Component::ordered) outbox also updates its counters. A user who may not read
    /// `outbox_sinks` cannot look the collection up by the component's name, so set
    /// [`Component::outbox`] then, unless the collection has the default name.
    ///
    /// ```no_run
    /// # use toa_outbox::{Component, Event, Outbox, Result, Settings, bson::doc};
    /// # async fn example(shop: mongodb::Database) -> Result<()> {
    /// let orders = Component::new("shop", "orders");
    /// let orders = Outbox::writer(&shop, orders, Settings::from_env()?).await?;
    ///
    /// let placed = Event::named("placed", doc! { "order": 7 });
    /// orders.transaction(async move |tx| tx.emit(placed.clone()).await).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// See [`Builder::open`]. Returns [`Error::Unsupported`] on a standalone server.
    pub async fn writer(
        database: &Database,
        component: Component,
        settings: Settings,
    ) -> Result<Self> {
        Self::builder(database, component, settings)
            .open_writer()
            .await
    }
}

impl Builder<Database> {
    /// Adds a handler like [`consume`](Self::consume) whose database writes take effect only once.
    ///
    /// Its writes and events commit together with an [`Inbox`] record of the message. Write
    /// conflicts are retried. Failing to commit within
    /// [`transaction_timeout`](crate::Settings::transaction_timeout) counts as a failed attempt,
    /// unless MongoDB is unreachable.
    ///
    /// ```no_run
    /// # use toa_outbox::{Component, Event, Outbox, Result, Settings};
    /// # async fn example(shop: mongodb::Database) -> Result<()> {
    /// let bills = shop.collection::<bson::Document>("bills");
    /// let orders = Component::new("shop", "orders");
    /// let orders = Outbox::builder(&shop, orders, Settings::from_env()?)
    ///     .consume_once("billing", "shop.orders.placed", move |tx, message| {
    ///         let bills = bills.clone();
    ///         Box::pin(async move {
    ///             let bill = bson::doc! { "order": message.entity_id() };
    ///             bills.insert_one(&bill).session(tx.session()).await?;
    ///             tx.emit(Event::named("billed", bill)).await?;
    ///             Ok(())
    ///         })
    ///     })
    ///     .open()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn consume_once(
        self,
        name: impl Into<String>,
        pattern: impl Into<String>,
        handler: impl for<'a> Fn(&'a mut Transaction, Message) -> BoxFuture<'a, Result<(), BoxError>>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        let name = name.into();
        let handler = Arc::new(handler);
        // The outbox and the inbox do not exist yet. `open` sends them through this channel.
        let context = self.context.0.subscribe();

        self.consume(name.clone(), pattern, move |message| {
            let consumer = name.clone();
            let handler = handler.clone();
            let context = context.clone();
            async move {
                let Some((outbox, inbox)) = wait_until_open(context).await else {
                    return Err(BatchError::unavailable("the outbox is closed").into());
                };

                // Whether the handler was called, as opposed to the transaction failing before it.
                let has_run = Arc::new(AtomicBool::new(false));
                let body = {
                    let inbox = inbox.clone();
                    let has_run = has_run.clone();
                    async move |tx: &mut Transaction| -> Result<(), BoxError> {
                        let key = dedup_key(&consumer, &message)?;
                        // A duplicate has been handled before, so acknowledge it.
                        if !inbox.insert_key(tx.session(), &key).await? {
                            return Ok(());
                        }

                        has_run.store(true, Relaxed);
                        // Let the handler emit even at the backlog limit. Otherwise a full backlog
                        // would fail the very deliveries that drain it.
                        tx.limit_mode = LimitMode::CountOnly;
                        handler(tx, message.clone()).await
                    }
                };
                let Err(error) = outbox.transaction(body).await else {
                    return Ok(());
                };

                // `is_handler_error` may wait for MongoDB. Release our handle first, so that it
                // does not keep the relay alive after the application has dropped the outbox.
                drop(outbox);

                // An ordinary error uses up one of the message's delivery attempts, and
                // `unavailable` does not. The latter is for failures that are not specific to this
                // message: an unknown commit outcome, or a transient error that the handler did not
                // cause.
                if is_handler_error(&error, has_run.load(Relaxed), &inbox).await {
                    Err(error)
                } else {
                    Err(BatchError::unavailable(error).into())
                }
            }
        })
    }

    /// Creates the outbox collection and indexes if needed, and starts the relay.
    ///
    /// Returns once the sinks are active: from then on, no instance completes or omits a row
    /// without knowing them. That is immediate, unless a sink is new and the outbox has had an
    /// instance without sinks, which gets up to 6 seconds to notice.
    ///
    /// Must be called within a Tokio runtime that outlives the outbox. An unreachable broker is
    /// retried in the background.
    ///
    /// Without a broker or another sink, it opens a [writer](Outbox::writer) whose
    /// [health](Outbox::health) reports an error. Its events wait for a relay.
    ///
    /// # Errors
    ///
    /// - [`Error::Component`] or [`Error::Setting`] if the configuration is invalid. A standalone
    ///   server cannot store events, so it needs a sink.
    /// - [`Error::Unsupported`] for an ordered sink or `consume_once` on a standalone server,
    ///   for a shard key other than `_id`, and for commit or audit order on a sharded outbox. Also
    ///   if the outbox has the format of a newer release.
    /// - [`Error::Store`] if MongoDB is unreachable or the user lacks a privilege.
    pub async fn open(mut self) -> Result<Outbox> {
        // Reject an invalid configuration before connecting.
        let routes = self.routes()?;

        let (database, has_transactions) = self.connect().await?;
        if has_transactions && self.detect_missing_sink(&routes) {
            return self.start_writer(&database).await;
        }

        // `locate` looks up the outbox's collection in the registry and updates `self.component`,
        // so the routes are built again. A standalone server stores no rows, and needs no lookup.
        if has_transactions {
            self.locate(&database).await?;
        }
        let routes = self.routes()?;

        // Each `consume_once` handler waits on the `context` channel for the outbox and an inbox.
        // Without such a handler, no inbox is needed.
        let context = self.context.0.clone();
        let inbox = match context.receiver_count() {
            0 => None,
            _ => Some(Inbox::open(&self.database).await?),
        };

        let store = self.store();
        let (routes, mode, activation) = if has_transactions {
            let started = self
                .start_relay(&database, Arc::new(store.clone()), routes)
                .await?;
            let mode = Mode::Relayed(Box::new(started.relay), started.outbox);
            (started.routes, mode, started.activation)
        } else {
            // Without transactions, each operation publishes its events directly.
            let mode = self.start_inline(&database, &routes)?;
            (Arc::new(routes), mode, Activation::default())
        };

        let outbox = self.finish(&database, store, routes, mode);
        if let Some(inbox) = inbox {
            // The outbox owns its handlers, so they get a weak reference to avoid a cycle.
            context.send_replace(Some((Arc::downgrade(&outbox.inner), inbox)));
        }

        activation.wait().await;
        Ok(outbox)
    }

    /// Opens an outbox that only inserts rows, for another process to deliver.
    async fn open_writer(mut self) -> Result<Outbox> {
        // Reject an invalid configuration before connecting.
        self.routes()?;

        let (database, has_transactions) = self.connect().await?;
        if !has_transactions {
            let reason = "has no transactions, which a writer needs";
            return Err(standalone_error(&self.database, reason));
        }
        self.start_writer(&database).await
    }

    /// Prepares the outbox for inserts, on a server that has transactions.
    async fn start_writer(mut self, database: &DatabaseRef) -> Result<Outbox> {
        // `locate` looks up the outbox's collection in the registry and updates `self.component`,
        // so the routes are built again.
        let snapshot = self.locate(database).await?;
        let routes = Arc::new(self.routes()?);
        let store = self.store();
        // An ordered outbox numbers the rows of each key, and needs a collection for the counters.
        // `ensure_keys` checks access to it, and creates it only with `auto_migrate`.
        if self.component.ordered {
            store.ensure_keys(&self.settings).await?;
        }

        if self.settings.auto_migrate {
            // Create the collection and its indexes. `declare` then stores the outbox's name and
            // retention in the registry, for the relays to read.
            store
                .ensure_schema(self.settings.auto_migrate, RelayRole::Embedded)
                .await?;
            match self.declare(database, &store, &snapshot).await {
                // A writer needs only `insert` on an outbox that an administrator has created.
                Err(error) if error.is_unauthorized() => {
                    tracing::debug!(%error, "skipping migration for lack of privileges");
                }
                result => result?,
            }
        }

        let mode = Mode::Writer(Operations::default());
        Ok(self.finish(database, store, routes, mode))
    }

    /// Returns the database, and whether its server supports transactions.
    async fn connect(&self) -> Result<(DatabaseRef, bool)> {
        let database = MongoDatabase::new(&self.database);
        let has_transactions = database.topology().await?.supports_transactions();
        Ok((Arc::new(database), has_transactions))
    }

    fn store(&self) -> MongoStore {
        let options = StoreOptions {
            name: Some(self.component.id()),
            gap: self.settings.gap(),
            takes_over: self.component.was_taken_over,
            ..StoreOptions::default()
        };
        MongoStore::new(&self.database, &self.component.outbox_name()).with_options(options)
    }

    /// Assembles the outbox, once `mode` has started.
    fn finish(
        self,
        database: &DatabaseRef,
        store: MongoStore,
        routes: Arc<Routes>,
        mode: Mode,
    ) -> Outbox {
        // `operations` tracks failing background requests for the health report. There is one
        // worker per sink, and none in a writer, which only inserts rows.
        let (operations, workers) = match &mode {
            Mode::Relayed(relay, _) => (relay.operations(), relay.workers()),
            Mode::Writer(operations) => (operations, &[][..]),
            Mode::Inline {
                operations,
                workers,
                ..
            } => (operations, &workers[..]),
        };
        let admin = Admin::new(database, &self.component, routes.clone(), workers);
        let limiter = BacklogLimiter::new(&self.settings, Arc::new(store.clone()), operations);

        let inner = Inner {
            admin,
            limiter,
            entities: self
                .database
                .collection(&self.component.entity_collection()),
            // Both cells are filled on first use: when the entity collection is first created, and
            // when cancelling an event first needs the server's longest transaction time.
            entities_created: OnceCell::new(),
            cancel_margin: OnceCell::new(),
            store,
            component: self.component,
            database: self.database,
            routes,
            settings: self.settings,
            mode,
            lacks_sink: self.lacks_sink,
            subscriptions: SubscriptionHub::default(),
        };
        Outbox {
            inner: Arc::new(inner),
        }
    }

    /// Starts the sinks for a standalone server, where each operation publishes its own events.
    fn start_inline(&mut self, database: &DatabaseRef, routes: &Routes) -> Result<Mode> {
        let workers = self.build_workers(routes)?;
        let operations = Operations::default();
        let stats = StatsWriter::new(database, workers.stats.clone(), &operations);
        // There is no relay to supervise the workers, so they run until this guard is dropped.
        let (workers, _shutdown_guard) = workers.detach();

        if let Some(worker) = workers
            .iter()
            .find(|worker| worker.options.order != Order::None)
        {
            let reason = format!(
                "has no change streams, which the ordered sink {:?} needs",
                worker.name
            );
            return Err(standalone_error(&self.database, &reason));
        }

        tracing::warn!(
            outbox = self.component.id(),
            "standalone server has no transactions, so events are published inline and a crash can \
             lose them; run MongoDB as a replica set (one member is enough)"
        );

        Ok(Mode::Inline {
            workers,
            stats: stats.detach(),
            operations,
            _shutdown_guard,
        })
    }
}

/// Waits for the outbox of a handler to open. Returns `None` if it failed to, or has been dropped.
async fn wait_until_open(
    mut context: watch::Receiver<Option<(Weak<Inner>, Inbox)>>,
) -> Option<(Outbox, Inbox)> {
    let (outbox, inbox) = context.wait_for(Option::is_some).await.ok()?.clone()?;
    let inner = outbox.upgrade()?;
    Some((Outbox { inner }, inbox))
}

/// Returns `true` if the failure is specific to this message rather than a database outage.
async fn is_handler_error(error: &BoxError, has_run: bool, inbox: &Inbox) -> bool {
    // Safe to retry: if the commit succeeded, the inbox skips the redelivery.
    if matches!(error.downcast_ref(), Some(Error::OutcomeUnknown { .. })) {
        return false;
    }

    // Persistent transient errors with MongoDB reachable mean that the handler swallows a driver
    // error, or conflicts with its own write outside the transaction.
    let is_transient = transient_label(error.as_ref()) == Some(true);
    !is_transient || (has_run && inbox.is_reachable().await)
}

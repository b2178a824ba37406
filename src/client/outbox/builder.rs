//! Configures sinks and handlers, and starts an [`Outbox`].

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use futures::{FutureExt, future::BoxFuture};
use mongodb::Database;
use tokio::sync::{OnceCell, watch};

use super::{
    Inner, Mode, Outbox, Transaction, backlog::BacklogLimiter, commit::transient_label,
    subscription::SubscriptionHub,
};
#[cfg(feature = "amqp")]
use crate::sink::amqp::Amqp;
use crate::{
    client::inbox::Inbox,
    error::{BoxError, Error, Result},
    model::{
        retry::{RetryPolicy, SinkOptions},
        settings::Settings,
        sink::{AMQP, Order, SinkKind},
    },
    relay::{
        AttachedOutbox, Relay, create_cursors,
        lease::Membership,
        ordered_sinks,
        registry::{
            RegistryCache, omit_window,
            startup::{self, Activation},
        },
        stats::StatsWriter,
        worker::Workers,
    },
    routing::{component::Component, message::Message, routes::Routes},
    sink::{BatchError, Consumer, DynSink, Handler, Sink, name_error},
    store::{
        DatabaseRef, RelayRole, StoreOptions, StoreRef,
        mongo::{MongoDatabase, MongoStore, keys::KeyCounters},
        registry::{Author, Registry, RegistrySnapshot},
    },
    telemetry::metrics,
};

const MAX_HANDLER_ATTEMPTS: u32 = 10;

/// Configures an [`Outbox`]; see [`Outbox::builder`]. Sinks cannot be changed after opening.
pub struct Builder<D = Database> {
    pub(in crate::client) database: D,
    pub(in crate::client) component: Component,
    pub(in crate::client) settings: Settings,
    #[cfg(feature = "amqp")]
    amqp: Option<Amqp>,
    #[cfg(feature = "amqp")]
    amqp_options: Option<SinkOptions>,
    #[cfg(feature = "sql")]
    pub(in crate::client) needs_inbox: bool,
    sinks: Vec<SinkSpec>,
    handlers: Vec<HandlerSpec>,
    handler_options: HashMap<String, SinkOptions>,
    /// Passes the opened outbox to `consume_once` handlers. Weak, because the outbox owns them.
    context: watch::Sender<Option<(Weak<Inner>, Inbox)>>,
}

struct HandlerSpec {
    name: Arc<str>,
    pattern: String,
    handler: Handler,
}

struct SinkSpec {
    name: Arc<str>,
    patterns: Vec<String>,
    sink: Arc<dyn DynSink>,
    options: SinkOptions,
}

pub(in crate::client) struct StartedRelay {
    pub(in crate::client) relay: Relay,
    pub(in crate::client) outbox: Arc<AttachedOutbox>,
    pub(in crate::client) routes: Arc<Routes>,
    /// Wait for this before returning the outbox to the application.
    pub(in crate::client) activation: Activation,
}

impl<D> Builder<D> {
    pub(in crate::client) fn new(database: &D, component: Component, settings: Settings) -> Self
    where
        D: Clone,
    {
        Self {
            database: database.clone(),
            component,
            settings,
            #[cfg(feature = "amqp")]
            amqp: None,
            #[cfg(feature = "amqp")]
            amqp_options: None,
            #[cfg(feature = "sql")]
            needs_inbox: false,
            sinks: Vec::new(),
            handlers: Vec::new(),
            handler_options: HashMap::new(),
            context: watch::Sender::new(None),
        }
    }

    /// Sets the connection of the default sink, `amqp`. Outboxes can share one.
    ///
    /// By default the outbox opens its own, unless it has other sinks and no [`Settings::amqp`].
    /// To publish to a second broker, pass its [`Amqp`] to [`sink_with`](Self::sink_with).
    #[cfg(feature = "amqp")]
    pub fn amqp(mut self, amqp: &Amqp) -> Self {
        self.amqp = Some(amqp.clone());
        self
    }

    /// Sets the options of the default sink, `amqp`, which is otherwise unordered and uses
    /// [`RetryPolicy::forever`]. Note that [`SinkOptions::new`] has a different retry policy.
    #[cfg(feature = "amqp")]
    pub fn amqp_options(mut self, options: SinkOptions) -> Self {
        self.amqp_options = Some(options);
        self
    }

    /// Adds a sink for the messages that match any of `patterns`, as in [`Outbox::subscribe`].
    ///
    /// `name` is 1 to 100 ASCII letters, digits or `. _ - @`. Delivery state is stored under it, so
    /// renaming a sink creates a new one. [`Settings::events`] does not apply.
    ///
    /// [Opening](Self::open) registers the sink. From then on, rows are kept for it even while no
    /// instance serves it.
    ///
    /// Instances deliver concurrently and in no order, with up to [`Settings::max_in_flight`] rows
    /// and [`Settings::max_in_flight_bytes`] in flight per sink.
    pub fn sink(
        self,
        name: impl Into<String>,
        patterns: impl IntoIterator<Item = impl Into<String>>,
        sink: impl Sink,
    ) -> Self {
        self.sink_with(name, patterns, sink, SinkOptions::default())
    }

    /// Adds a sink like [`sink`](Self::sink), with options such as a retry policy or ordering.
    pub fn sink_with(
        mut self,
        name: impl Into<String>,
        patterns: impl IntoIterator<Item = impl Into<String>>,
        sink: impl Sink,
        options: SinkOptions,
    ) -> Self {
        self.sinks.push(SinkSpec {
            name: name.into().into(),
            patterns: patterns.into_iter().map(Into::into).collect(),
            sink: Arc::new(sink),
            options,
        });
        self
    }

    /// Adds an in-process handler for the messages that match `pattern`.
    ///
    /// Handlers with the same `name` form one sink and must not share a label. If several match a
    /// [named event](crate::Event::named), the first one receives it. Each name handles up to 100
    /// messages concurrently and in no order, so handlers must not block the thread.
    ///
    /// If a handler fails, panics or exceeds [`Settings::sink_timeout`], only that message is
    /// retried, and it is dead-lettered after 10 attempts. Messages may be redelivered; use
    /// [`consume_once`](Self::consume_once) to deduplicate them. To change the order or the retry
    /// policy, use [`handler_options`](Self::handler_options).
    ///
    /// If no instance runs the handler for [`Settings::consumer_grace`], it is unregistered and its
    /// outstanding messages are dead-lettered. If it returns, older messages need a replay.
    ///
    /// ```no_run
    /// # use toa_outbox::{Component, Outbox, Result, Settings};
    /// # async fn bill(_: &str) -> Result<(), std::io::Error> { Ok(()) }
    /// # async fn example(database: mongodb::Database) -> Result<()> {
    /// let pots = Component::new("tea", "pots");
    /// let pots = Outbox::builder(&database, pots, Settings::from_env()?)
    ///     .consume("billing", "tea.pots.created", async |message| {
    ///         bill(message.row_id()).await?;
    ///         Ok(())
    ///     })
    ///     .open()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn consume<F>(
        mut self,
        name: impl Into<String>,
        pattern: impl Into<String>,
        handler: impl Fn(Message) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        self.handlers.push(HandlerSpec {
            name: name.into().into(),
            pattern: pattern.into(),
            handler: Box::new(move |message| handler(message).boxed()),
        });
        self
    }

    /// Sets the options of the [handlers](Self::consume) called `name`, such as
    /// [key order](SinkOptions::key_order) or a retry policy.
    ///
    /// The retry policy of `options` replaces the handlers' default of 10 attempts.
    /// [Opening](Self::open) fails if no handler has this name, or if `options` asks for commit or
    /// audit order.
    ///
    /// ```no_run
    /// # use toa_outbox::{Component, Outbox, Result, RetryPolicy, Settings, SinkOptions};
    /// # async fn example(database: mongodb::Database) -> Result<()> {
    /// let orders = Component::new("shop", "orders").ordered(true);
    /// let orders = Outbox::builder(&database, orders, Settings::from_env()?)
    ///     .consume("billing", "shop.orders.*", async |message| {
    ///         println!("{} {}", message.entity_id(), message.label());
    ///         Ok(())
    ///     })
    ///     .handler_options("billing", SinkOptions::key_order().retry(RetryPolicy::forever()))
    ///     .open()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn handler_options(mut self, name: impl Into<String>, options: SinkOptions) -> Self {
        self.handler_options.insert(name.into(), options);
        self
    }

    /// Validates the configuration and returns the routes. Call this once, before starting.
    pub(in crate::client) fn routes(&mut self) -> Result<Routes> {
        self.settings.validate("builder")?;
        self.group_handlers()?;
        self.build_routes()
    }

    /// Combines the handlers that share a name into one sink.
    fn group_handlers(&mut self) -> Result<()> {
        let component = &self.component;
        let mut consumers: Vec<(Arc<str>, Consumer)> = Vec::new();
        for spec in self.handlers.drain(..) {
            let HandlerSpec {
                name,
                pattern,
                handler,
            } = spec;
            let labels = |pattern: &String| -> Vec<Arc<str>> {
                let routes = component.sink_routes(&name, std::slice::from_ref(pattern));
                routes.into_iter().map(|route| route.id.label).collect()
            };
            let new_labels = labels(&pattern);
            let index = consumers.iter().position(|(other, _)| *other == name);
            let index = index.unwrap_or_else(|| {
                consumers.push((name.clone(), Consumer::default()));
                consumers.len() - 1
            });
            let handlers = &mut consumers[index].1.handlers;
            let overlaps = |(existing, _): &&(String, Handler)| {
                labels(existing)
                    .iter()
                    .any(|label| new_labels.contains(label))
            };
            if let Some((existing, _)) = handlers.iter().find(overlaps) {
                let expected = format!(
                    "overlaps the pattern {existing:?} of another handler with the same name"
                );
                let setting = format!("consumer.{name}.pattern");
                return Err(Error::setting(setting, "builder", pattern, expected));
            }
            handlers.push((pattern, handler));
        }
        let invalid =
            |name: &str, problem: &str| Error::setting("handler_options", "builder", name, problem);
        for (name, consumer) in consumers {
            let options = self.handler_options.remove(&*name).unwrap_or_else(|| {
                SinkOptions::new().retry(RetryPolicy::backoff().max_attempts(MAX_HANDLER_ATTEMPTS))
            });
            if matches!(options.order, Order::Commit | Order::Audit) {
                let problem = "handlers support only key order; for commit or audit order, \
                               implement `Sink`";
                return Err(invalid(&name, problem));
            }
            let patterns = consumer.handlers.iter().map(|(pattern, _)| pattern);
            self.sinks.push(SinkSpec {
                name,
                patterns: patterns.cloned().collect(),
                sink: Arc::new(consumer),
                options: SinkOptions {
                    kind: SinkKind::Consumer,
                    grace: Some(self.settings.consumer_grace),
                    ..options
                },
            });
        }
        match self.handler_options.keys().min() {
            Some(name) => Err(invalid(
                name,
                "expected the name of a handler added with `consume` or `consume_once`",
            )),
            None => Ok(()),
        }
    }

    /// Lists the default sink's routes first, then those of the other sinks.
    fn build_routes(&self) -> Result<Routes> {
        self.validate()?;
        let has_broker = !self.settings.amqp.is_empty();
        #[cfg(feature = "amqp")]
        let has_broker = has_broker || self.amqp.is_some() || self.amqp_options.is_some();
        let consumed = if has_broker || self.sinks.is_empty() {
            self.settings.events.get(&self.component.events_env_var())
        } else {
            Some(&Vec::new())
        };
        let mut routes = self.component.broker_routes(consumed.map(Vec::as_slice))?;
        for sink in &self.sinks {
            let sink_routes = self.component.sink_routes(&sink.name, &sink.patterns);
            routes.list.extend(sink_routes);
        }
        routes.check_limit(self.component.id())?;
        Ok(routes)
    }

    fn validate(&self) -> Result<()> {
        let mut names = HashSet::new();
        for SinkSpec { name, patterns, .. } in &self.sinks {
            let problem = match name_error(name) {
                Some(problem) => Some(problem),
                None if !names.insert(name) => Some("duplicate sink name"),
                None if patterns.is_empty() => Some("expected at least one event pattern"),
                None => None,
            };
            if let Some(problem) = problem {
                return Err(Error::setting("sink", "builder", &**name, problem));
            }
            for pattern in patterns {
                if let Some(problem) = self.component.pattern_error(pattern) {
                    let setting = format!("sink.{name}.patterns");
                    return Err(Error::setting(setting, "builder", pattern, problem));
                }
            }
        }
        Ok(())
    }

    fn build_workers(&mut self, routes: &Routes) -> Result<Workers> {
        let mut workers = Workers::default();
        if !routes.for_sink(AMQP).is_empty() {
            #[cfg(feature = "amqp")]
            {
                let amqp = match &self.amqp {
                    Some(amqp) => amqp.clone(),
                    None => Amqp::start(&self.settings)?,
                };
                let forever = || SinkOptions::new().retry(RetryPolicy::forever());
                let options = self.amqp_options.take().unwrap_or_else(forever);
                workers.add(AMQP, Arc::new(amqp), options, &self.settings);
            }
            #[cfg(not(feature = "amqp"))]
            return Err(Error::setting(
                "amqp",
                "builder",
                "…",
                "RabbitMQ needs the `amqp` feature; enable it, or unset `amqp` and add another sink",
            ));
        }
        for spec in self.sinks.drain(..) {
            workers.add(&spec.name, spec.sink, spec.options, &self.settings);
        }
        Ok(workers)
    }

    /// Points the component at its outbox, and returns the registry as far as the user can read it.
    /// Fails if the outbox has the format of a newer release.
    pub(in crate::client) async fn locate(
        &mut self,
        database: &DatabaseRef,
    ) -> Result<RegistrySnapshot> {
        let registry = Registry::new(database);
        let snapshot = registry.load_optional().await?;
        self.component = registry.locate(self.component.clone(), &snapshot).await?;
        snapshot.check_format(&self.component.outbox_collection())?;
        Ok(snapshot)
    }

    /// Registers the routes and starts the relay. A widened pattern also serves its earlier routes.
    ///
    /// `always_listens` is for writers without a commit hook. It has no effect with `defer`.
    pub(in crate::client) async fn start_relay(
        &mut self,
        database: &DatabaseRef,
        store: StoreRef,
        mut routes: Routes,
        always_listens: bool,
    ) -> Result<StartedRelay> {
        let (collection, registry) = (store.collection(), Registry::new(database));
        store.schema().check_access(RelayRole::Embedded).await?;
        let guard = database
            .prepare_relay(&self.settings, RelayRole::Embedded)
            .await?;
        // Also without sinks, because writing starts as soon as another instance registers one.
        if self.component.ordered {
            store.schema().ensure_keys(&self.settings).await?;
        }
        let cache = RegistryCache::open(registry.clone()).await?;
        let (snapshot, workers) = (cache.snapshot(), self.build_workers(&routes)?);
        let settings = &self.settings;
        startup::complete_routes(&mut routes, collection, &snapshot, &workers.workers);
        let requests = startup::declared_requests(collection, &routes, &workers.workers, settings);
        startup::check_orders(&requests, &snapshot)?;
        if database.is_sharded() && !requests.is_empty() {
            let ordered = ordered_sinks(&routes, &workers.workers);
            store
                .schema()
                .check_sharding(ordered.first().copied())
                .await?;
        }
        let id = self.component.id();
        let author = Author::Declaration(&id);
        if !requests.is_empty() || snapshot.has_sinks(collection) {
            store
                .schema()
                .ensure_schema(settings, RelayRole::Embedded)
                .await?;
            registry
                .attach(&*store, &snapshot, author, settings)
                .await?;
        } else {
            let manifest = registry.write_manifest(&*store, &snapshot, author, settings.retention);
            manifest.await?;
            tracing::info!(
                component = self.component.id(),
                "no sink is registered, so no rows are written until one is"
            );
        }
        if requests.is_empty() {
            let window = omit_window(settings.interval);
            registry.allow_omitting(collection, window).await?;
        } else {
            registry.embed(&store, &snapshot).await?;
        }
        let starting = startup::starting_now(&requests, Some(collection), &snapshot);
        create_cursors(&store, &routes, &workers.workers, &starting).await?;
        let activation = startup::register(&cache, &requests, std::slice::from_ref(&store)).await?;
        let routes = Arc::new(routes);
        if self.settings.defer {
            tracing::info!(
                component = self.component.id(),
                "TOA_OUTBOX_DEFER is set, so rows are delivered by polling instead of on commit"
            );
        }
        metrics::describe();
        let membership = Membership::new(settings, database);
        let relay = Relay::start(database, settings, membership, workers, cache, guard);
        if !requests.is_empty() {
            relay.start_gauges(false);
        }
        relay.renew(requests);
        relay.start_registry();
        let mut collections = relay.attach(vec![(store, routes.clone())]);
        // Only a lane's owner sends to a key-ordered sink, so it has to see other instances' rows.
        let is_keyed = routes.list.iter().any(|route| route.order == Order::Key);
        if !settings.defer && (always_listens || is_keyed) {
            relay.start_listener(&Arc::default(), false);
        }
        Ok(StartedRelay {
            relay,
            outbox: collections.swap_remove(0),
            routes,
            activation,
        })
    }
}

impl Builder<Database> {
    /// Adds a handler like [`consume`](Self::consume) whose database writes take effect only once.
    ///
    /// Its writes and events commit together with an [`Inbox`] record of the message. Write
    /// conflicts are retried. Failing to commit within [`Settings::transaction_timeout`] counts as
    /// a failed attempt, unless MongoDB is unreachable.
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
        let (name, handler, context) = (name.into(), Arc::new(handler), self.context.subscribe());
        let consumer = name.clone();
        self.consume(name, pattern, move |message| {
            let (consumer, handler) = (consumer.clone(), handler.clone());
            let mut context = context.clone();
            async move {
                let context = context.wait_for(Option::is_some).await;
                let context = context.ok().and_then(|context| context.clone());
                let context = context.and_then(|(outbox, inbox)| Some((outbox.upgrade()?, inbox)));
                let Some((inner, inbox)) = context else {
                    return Err(BatchError::unavailable("the outbox is closed").into());
                };
                let has_run = Arc::new(AtomicBool::new(false));
                let (tx_inbox, ran) = (inbox.clone(), has_run.clone());
                let body = async move |tx: &mut Transaction| -> Result<(), BoxError> {
                    let is_new = tx_inbox.mark_handled(tx.session(), &consumer, &message);
                    if !is_new.await? {
                        return Ok(());
                    }
                    ran.store(true, Relaxed);
                    tx.bypass_limit = true;
                    handler(tx, message.clone()).await
                };
                let Err(error) = Outbox { inner }.transaction(body).await else {
                    return Ok(());
                };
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
    /// without knowing them. That is immediate, unless a sink is new and the outbox has had a
    /// writer without sinks, which gets up to 6 seconds to notice.
    ///
    /// Must be called within a Tokio runtime. An unreachable broker is retried in the background.
    ///
    /// # Errors
    ///
    /// - [`Error::Component`] or [`Error::Setting`] if the configuration is invalid.
    /// - [`Error::Unsupported`] for an ordered sink or `consume_once` on a standalone server,
    ///   for a shard key other than `_id`, and for commit or audit order on a sharded outbox. Also
    ///   if the outbox has the format of a newer release.
    /// - [`Error::Store`] if MongoDB is unreachable or the user lacks a privilege.
    pub async fn open(mut self) -> Result<Outbox> {
        // Reject an invalid configuration before connecting.
        self.routes()?;
        let database = MongoDatabase::new(&self.database);
        let has_transactions = database.topology().await?.supports_transactions();
        let database: DatabaseRef = Arc::new(database);
        if has_transactions {
            self.locate(&database).await?;
        }
        let routes = self.routes()?;
        // Only `consume_once` handlers subscribe to the context.
        let inbox = match self.context.receiver_count() {
            0 => None,
            _ => Some(Inbox::open(&self.database).await?),
        };
        let options = StoreOptions {
            gap: self.settings.gap(),
            ..StoreOptions::default()
        };
        let store = MongoStore::new(&self.database, &self.component.outbox_collection())
            .with_options(options);
        let shared: StoreRef = Arc::new(store.clone());
        let (routes, mode, activation) = if has_transactions {
            let started = self
                .start_relay(&database, shared.clone(), routes, false)
                .await?;
            let mode = Mode::Relayed(Box::new(started.relay), started.outbox);
            (started.routes, mode, started.activation)
        } else {
            let (routes, mode) = self.start_inline(&database, routes)?;
            (routes, mode, Activation::default())
        };
        let limit = self.settings.backlog_limit;
        let inner = Arc::new(Inner {
            limiter: limit.map(|limit| BacklogLimiter::new(limit, shared)),
            entities: self
                .database
                .collection(&self.component.entity_collection()),
            entities_created: OnceCell::new(),
            counters: KeyCounters::new(&store),
            cancel_margin: OnceCell::new(),
            store,
            component: self.component,
            database: self.database,
            routes,
            settings: self.settings,
            mode,
            subscriptions: SubscriptionHub::default(),
        });
        if let Some(inbox) = inbox {
            let outbox = Arc::downgrade(&inner);
            self.context.send_replace(Some((outbox, inbox)));
        }
        activation.wait().await;
        Ok(Outbox { inner })
    }

    fn start_inline(
        &mut self,
        database: &DatabaseRef,
        routes: Routes,
    ) -> Result<(Arc<Routes>, Mode)> {
        let workers = self.build_workers(&routes)?;
        let stats = StatsWriter::new(database, workers.stats.clone());
        let (workers, _shutdown_guard) = workers.detach();
        if let Some(worker) = workers.iter().find(|it| it.options.order != Order::None) {
            let reason = format!(
                "has no change streams, which the ordered sink {:?} needs",
                worker.name
            );
            return Err(Error::standalone(&self.database, &reason));
        }
        tracing::warn!(
            component = self.component.id(),
            "standalone server has no transactions, so events are published inline and a crash can \
             lose them; run MongoDB as a replica set (one member is enough)"
        );
        let mode = Mode::Inline {
            workers,
            stats: stats.detach(),
            _shutdown_guard,
        };
        Ok((Arc::new(routes), mode))
    }
}

/// Returns `true` if the failure is specific to this message rather than a database outage.
async fn is_handler_error(error: &BoxError, has_run: bool, inbox: &Inbox) -> bool {
    // Safe to retry: if the commit succeeded, the inbox skips the redelivery.
    if matches!(error.downcast_ref(), Some(Error::OutcomeUnknown { .. })) {
        return false;
    }
    // Persistent transient errors with MongoDB reachable mean that the handler swallows a driver
    // error, or conflicts with its own write outside the transaction.
    transient_label(error.as_ref()) != Some(true) || has_run && inbox.is_reachable().await
}

//! Configures sinks and handlers, and starts the relay of an outbox.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route* and *registry*.

#[cfg(feature = "mongodb")]
mod mongo;

use std::{
    collections::{HashMap, HashSet},
    fmt, mem, slice,
    sync::Arc,
};

use futures::FutureExt;
use toa_outbox_core::{
    error::{BoxError, Error, Result},
    lease::Membership,
    model::sink::Order,
    routing::{
        component::Component,
        message::Message,
        routes::Routes,
        selector::{Selector, build_routes},
    },
    settings::Settings,
    sink::{
        DEFAULT_SINK, DynSink, MANDATORY_REQUIRED, Sink, default_selector, name_error,
        options::{OrderSupport, START_NEEDS_CURSOR, SinkOptions},
    },
    store::{DatabaseRef, RelayRole, Store, StoreRef},
};
use toa_outbox_relay::{
    health::instance::missing_sink,
    pipeline::worker::Workers,
    registry::{Author, Registry, RegistrySnapshot},
    relay::{
        AttachedOutbox, GaugeScope, Relay,
        attach::{self, Attacher, registration::Activation},
    },
};
use toa_outbox_sinks::handler::{Consumer, Handler};

#[cfg(feature = "amqp")]
use toa_outbox_sinks::amqp::Amqp;

const ORDER_REQUIRED: &str = "this sink requires an order, because sharing a partition or a \
    message group does not order events; add it with `sink_with` and `SinkOptions::key_order()` \
    for the order of each key, `commit_order()` for that of the whole outbox, or `new()` if \
    consumers accept any order";

/// Configures an outbox in `D`, a `mongodb::Database` or a sqlx pool; see
/// [`Outbox::builder`](crate::Outbox::builder). Sinks cannot be changed after opening.
pub struct Builder<D> {
    pub(super) database: D,
    pub(super) component: Component,
    pub(super) settings: Settings,
    #[cfg(feature = "amqp")]
    amqp: Option<Amqp>,
    #[cfg(feature = "amqp")]
    amqp_options: Option<SinkOptions>,
    pub(super) needs_inbox: bool,
    /// Set by [`detect_missing_sink`](Self::detect_missing_sink).
    pub(super) lacks_sink: bool,
    sinks: Vec<SinkSpec>,
    handlers: Vec<HandlerSpec>,
    handler_options: HashMap<String, SinkOptions>,
    #[cfg(feature = "mongodb")]
    context: mongo::HandlerContext,
}

impl<D> fmt::Debug for Builder<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("component", &self.component)
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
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
    /// Why the sink cannot have the order of `options`.
    order_error: Option<&'static str>,
}

pub(super) struct StartedRelay {
    pub(super) relay: Relay,
    pub(super) outbox: Arc<AttachedOutbox>,
    pub(super) routes: Arc<Routes>,
    /// Wait for this before returning the outbox to the application.
    pub(super) activation: Activation,
}

impl<D> Builder<D> {
    pub(super) fn new(database: &D, component: Component, settings: Settings) -> Self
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
            needs_inbox: false,
            lacks_sink: false,
            sinks: Vec::new(),
            handlers: Vec::new(),
            handler_options: HashMap::new(),
            #[cfg(feature = "mongodb")]
            context: Default::default(),
        }
    }

    /// Sets the connection and the addressing of the default sink, `amqp`. Outboxes can share a
    /// connection.
    ///
    /// By default the outbox opens its own, if [`Settings::amqp`] is set. To publish to a second
    /// broker, pass its [`Amqp`] to [`sink_with`](Self::sink_with).
    #[cfg(feature = "amqp")]
    pub fn amqp(mut self, amqp: &Amqp) -> Self {
        self.amqp = Some(amqp.clone());
        self
    }

    /// Sets the options of the default sink, `amqp`, which is otherwise unordered.
    #[cfg(feature = "amqp")]
    pub fn amqp_options(mut self, options: SinkOptions) -> Self {
        self.amqp_options = Some(options);
        self
    }

    /// Adds a sink for the messages that match any of `patterns`, as in
    /// [`Outbox::subscribe`](crate::Outbox::subscribe).
    ///
    /// `name` is 1 to 100 ASCII letters, digits or `. _ - @`. Delivery state is stored under it, so
    /// renaming a sink creates a new one. [`Settings::events`] does not apply.
    ///
    /// [Opening](Self::open) registers the sink. From then on, rows are kept for it even while no
    /// instance serves it.
    ///
    /// The sink gets its [default options](Sink::default_options). Instances deliver concurrently
    /// and in no order, with up to [`Settings::max_in_flight`] rows and
    /// [`Settings::max_in_flight_bytes`] in flight per sink.
    pub fn sink(
        self,
        name: impl Into<String>,
        patterns: impl IntoIterator<Item = impl Into<String>>,
        sink: impl Sink,
    ) -> Self {
        let options = sink.default_options();
        self.sink_with(name, patterns, sink, options)
    }

    /// Adds a sink like [`sink`](Self::sink), with options such as a retry policy or ordering.
    pub fn sink_with(
        mut self,
        name: impl Into<String>,
        patterns: impl IntoIterator<Item = impl Into<String>>,
        sink: impl Sink,
        options: SinkOptions,
    ) -> Self {
        let defaults = sink.default_options();
        // Options that leave the choice of an order open are the sink's defaults.
        let is_chosen = options.order_support != OrderSupport::Required;
        let chosen = is_chosen.then_some(options.order);

        self.sinks.push(SinkSpec {
            name: name.into().into(),
            patterns: patterns.into_iter().map(Into::into).collect(),
            order_error: defaults.order_support.error(chosen, ORDER_REQUIRED),
            options: options.or(defaults),
            sink: Arc::new(sink),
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
    /// While no instance runs the handler, its rows wait, until an operator removes it with
    /// `toa-outbox sinks remove`. To limit that wait, set [`Settings::consumer_grace`].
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

    /// Validates the configuration and returns the routes.
    pub(super) fn routes(&mut self) -> Result<Routes> {
        self.settings.validate("builder")?;
        self.group_handlers()?;
        self.validate()?;

        let selectors = self.selectors();
        let sinks = selectors.iter().map(|(name, selector)| (*name, selector));
        let routes = build_routes(&self.component, sinks)?;
        routes.check_limit(self.component.id())?;
        Ok(routes)
    }

    /// Combines the handlers that share a name into one sink.
    fn group_handlers(&mut self) -> Result<()> {
        let mut consumers: Vec<(Arc<str>, Consumer)> = Vec::new();
        for spec in mem::take(&mut self.handlers) {
            match consumers.iter_mut().find(|(name, _)| *name == spec.name) {
                Some((_, consumer)) => {
                    self.check_overlap(&spec, consumer)?;
                    consumer.handlers.push((spec.pattern, spec.handler));
                }
                None => {
                    let handlers = vec![(spec.pattern, spec.handler)];
                    consumers.push((spec.name, Consumer { handlers }));
                }
            }
        }

        for (name, consumer) in consumers {
            self.add_consumer(name, consumer)?;
        }

        // Each consumer has taken its options, so any that remain belong to none.
        if let Some(name) = self.handler_options.keys().min() {
            let problem = "expected the name of a handler added with `consume` or `consume_once`";
            return Err(Error::setting("handler_options", "builder", name, problem));
        }
        Ok(())
    }

    /// Fails if `new` has a matcher that `consumer` already has a handler for.
    fn check_overlap(&self, new: &HandlerSpec, consumer: &Consumer) -> Result<()> {
        let matchers = |pattern: &String| -> HashSet<Arc<str>> {
            let routes = self
                .component
                .sink_routes(&new.name, slice::from_ref(pattern));
            routes.into_iter().map(|route| route.id.matcher).collect()
        };

        let new_matchers = matchers(&new.pattern);
        for (existing, _) in &consumer.handlers {
            if !matchers(existing).is_disjoint(&new_matchers) {
                let setting = format!("consumer.{}.pattern", new.name);
                let problem = format!(
                    "overlaps the pattern {existing:?} of another handler with the same name"
                );
                return Err(Error::setting(setting, "builder", &new.pattern, problem));
            }
        }
        Ok(())
    }

    /// Adds `consumer`, the group of all handlers named `name`, as one sink. Options that the
    /// caller has set for that name override the consumer's defaults.
    fn add_consumer(&mut self, name: Arc<str>, consumer: Consumer) -> Result<()> {
        let mut options = self
            .handler_options
            .remove(&*name)
            .unwrap_or_default()
            .or(consumer.default_options());
        // How long rows wait for these handlers while no instance runs them, as during a deploy.
        options.grace = self.settings.consumer_grace;
        if matches!(options.order, Order::Commit | Order::Audit) {
            let problem =
                "handlers support only key order; for commit or audit order, implement `Sink`";
            return Err(Error::setting(
                "handler_options",
                "builder",
                &*name,
                problem,
            ));
        }

        let patterns = consumer
            .handlers
            .iter()
            .map(|(pattern, _)| pattern.clone())
            .collect();
        self.sinks.push(SinkSpec {
            name,
            patterns,
            sink: Arc::new(consumer),
            options,
            order_error: None,
        });
        Ok(())
    }

    /// Returns `true` if anything configures the default sink.
    fn has_broker(&self) -> bool {
        #[cfg(feature = "amqp")]
        if self.amqp.is_some() || self.amqp_options.is_some() {
            return true;
        }
        !self.settings.amqp.is_empty() || self.settings.amqp_file.is_some()
    }

    /// Returns `true`, and logs a warning, if there are events to publish on `routes`, but neither
    /// a broker nor another sink.
    ///
    /// A missing setting is no decision to drop events. So the outbox then opens as a writer, whose
    /// rows wait for any relay: it registers no sink, and does not keep sidecars away.
    pub(super) fn detect_missing_sink(&mut self, routes: &Routes) -> bool {
        self.lacks_sink = !routes.list.is_empty() && !self.has_broker() && self.sinks.is_empty();
        if self.lacks_sink {
            tracing::warn!(outbox = self.component.id(), "{}", missing_sink());
        }
        self.lacks_sink
    }

    /// Returns the name and the events of each sink. The default sink is one of them if it has a
    /// broker, or if there is no other.
    fn selectors(&self) -> Vec<(&str, Selector)> {
        let mut selectors = Vec::new();
        if self.has_broker() || self.sinks.is_empty() {
            selectors.push((DEFAULT_SINK, default_selector(&self.settings)));
        }
        for sink in &self.sinks {
            selectors.push((&sink.name, Selector::Patterns(sink.patterns.clone())));
        }
        selectors
    }

    /// Checks the name, the patterns and the order of each sink.
    fn validate(&self) -> Result<()> {
        let mut names = HashSet::new();
        for sink in &self.sinks {
            let invalid = |problem| Err(Error::setting("sink", "builder", &*sink.name, problem));
            if let Some(problem) = name_error(&sink.name) {
                return invalid(problem);
            }
            if !names.insert(&sink.name) {
                return invalid("duplicate sink name");
            }
            if sink.patterns.is_empty() {
                return invalid("expected at least one event pattern");
            }
            if let Some(problem) = sink.order_error {
                return invalid(problem);
            }

            for pattern in &sink.patterns {
                if let Some(problem) = self.component.pattern_error(pattern) {
                    let setting = format!("sink.{}.patterns", sink.name);
                    return Err(Error::setting(setting, "builder", pattern, problem));
                }
            }
        }
        Ok(())
    }

    /// Creates a worker for each sink, and checks that the sink's options suit it.
    fn build_workers(&mut self, routes: &Routes) -> Result<Workers> {
        let mut workers = Workers::default();
        if !routes.for_sink(DEFAULT_SINK).is_empty() {
            let (amqp, options) = self.default_sink()?;
            workers.add(DEFAULT_SINK, amqp, options, &self.settings);
        }
        for spec in self.sinks.drain(..) {
            workers.add(&spec.name, spec.sink, spec.options, &self.settings);
        }

        for worker in &workers.workers {
            let name = &*worker.name;
            if worker.options.starts_now && !worker.options.order.has_cursor() {
                return Err(Error::setting("sink", "builder", name, START_NEEDS_CURSOR));
            }

            let options = &worker.options;
            let lacks_choice =
                worker.driver.limits.routes_by_content && options.mandatory.is_none();
            let problem = lacks_choice.then_some(MANDATORY_REQUIRED);
            if let Some(problem) = problem.or(options.mandatory_error(options.kind)) {
                let setting = format!("sink.{name}.mandatory");
                return Err(Error::setting(setting, "builder", "", problem));
            }
        }
        Ok(workers)
    }

    /// Returns the RabbitMQ sink and its options. Starts a connection unless one was given.
    #[cfg(feature = "amqp")]
    fn default_sink(&mut self) -> Result<(Arc<dyn DynSink>, SinkOptions)> {
        let amqp = match &self.amqp {
            Some(amqp) => amqp.clone(),
            None => Amqp::start(&self.settings)?,
        };
        let options = self
            .amqp_options
            .take()
            .unwrap_or_default()
            .or(amqp.default_options());
        Ok((Arc::new(amqp), options))
    }

    #[cfg(not(feature = "amqp"))]
    fn default_sink(&self) -> Result<(Arc<dyn DynSink>, SinkOptions)> {
        let problem =
            "RabbitMQ needs the `amqp` feature; enable it, or unset `amqp` and add another sink";
        Err(Error::setting("amqp", "builder", "…", problem))
    }

    /// Points the component at its outbox, and returns the registry as far as the user can read it.
    /// Fails if the outbox has another name, or the format of a newer release.
    pub(super) async fn locate(&mut self, database: &DatabaseRef) -> Result<RegistrySnapshot> {
        let registry = Registry::new(database);
        let snapshot = registry.load_optional().await?;
        self.component = registry.locate(self.component.clone(), &snapshot).await?;

        let outbox = self.component.outbox_name();
        snapshot.check_format(&outbox)?;
        snapshot.check_name(&outbox, &self.component.id())?;
        Ok(snapshot)
    }

    /// Stores the component's name and retention for the relays of an outbox that only writes.
    pub(super) async fn declare(
        &self,
        database: &DatabaseRef,
        store: &dyn Store,
        snapshot: &RegistrySnapshot,
    ) -> Result<()> {
        let name = self.component.id();
        let author = Author::Declaration(&name);
        Registry::new(database)
            .write_manifest(store, snapshot, author, self.settings.retention)
            .await?;
        Ok(())
    }

    /// Registers the `routes` of the outbox in `store`, and starts a relay inside this process.
    ///
    /// The sinks may not be active yet, so the caller must wait for the returned `activation`.
    pub(super) async fn start_relay(
        &mut self,
        database: &DatabaseRef,
        store: StoreRef,
        routes: Routes,
    ) -> Result<StartedRelay> {
        let role = RelayRole::Embedded;
        // Check this first, so that a user who may write neither the outbox nor the registry gets
        // an error about the outbox.
        store.check_access(role).await?;
        // If the database supports only one relay, `guard` excludes others. `cache` is the
        // registry.
        let (guard, cache) = attach::claim(database, &self.settings, role).await?;

        let workers = self.build_workers(&routes)?;
        let membership = Membership::new(&self.settings, database.clone());
        let attacher = Attacher::new(&self.settings, role, cache, &workers.workers);

        // `plan` validates the routes and adds the settings of their sinks. `prepare_declared` then
        // prepares the outbox's schema and registers them.
        let outbox = attacher.plan(&self.component, store, routes)?;
        let routes = outbox.routes.clone();
        let prepared = attacher.prepare_declared(vec![outbox]).await?;

        if self.settings.defer {
            tracing::info!(
                outbox = self.component.id(),
                "TOA_OUTBOX_DEFER is set, so rows are delivered by polling instead of on commit"
            );
        }

        let relay = Relay::start(&attacher, membership, workers, guard, GaugeScope::Sinks);
        Ok(StartedRelay {
            // Attaching starts the delivery. It returns one entry, for our only outbox.
            outbox: relay.attach(prepared.outboxes).swap_remove(0),
            relay,
            routes,
            activation: prepared.activation,
        })
    }
}

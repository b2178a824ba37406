//! From what is declared to an outbox that runs.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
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
        sink::{AMQP, SinkKind},
    },
    relay::{
        Relay,
        lease::Membership,
        registry::{RegistryCache, register_outbox},
        worker::Workers,
    },
    routing::{component::Component, message::Message, routes::Routes},
    sink::{Consumer, DynSink, Handler, Sink, Unavailable, name_error},
    store::{
        Store,
        access::{self, WriteKind},
        registry::Registry,
        server::Hello,
    },
};

/// After how many attempts a handler is given up on a message.
const MAX_HANDLER_ATTEMPTS: u32 = 10;

/// What an outbox is made of; see [`Outbox::builder`]. Once it is open, its sinks are what they are.
pub struct Builder {
    database: Database,
    component: Component,
    settings: Settings,
    #[cfg(feature = "amqp")]
    amqp: Option<Amqp>,
    sinks: Vec<SinkSpec>,
    handlers: Vec<HandlerSpec>,
    /// Tells each handler that handles a message once what it writes with, when the outbox is open. The outbox has the handler, so the
    /// handler must not have the outbox.
    context: watch::Sender<Option<(Weak<Inner>, Inbox)>>,
}

/// A handler in the service, not started yet.
struct HandlerSpec {
    /// That of its sink.
    name: Arc<str>,
    pattern: String,
    handler: Handler,
}

/// A sink of the application's own, not started yet.
struct SinkSpec {
    name: Arc<str>,
    patterns: Vec<String>,
    sink: Arc<dyn DynSink>,
    options: SinkOptions,
}

impl Builder {
    pub(super) fn new(database: &Database, component: Component, settings: Settings) -> Self {
        Self {
            database: database.clone(),
            component,
            settings,
            #[cfg(feature = "amqp")]
            amqp: None,
            sinks: Vec::new(),
            handlers: Vec::new(),
            context: watch::Sender::new(None),
        }
    }

    /// With a connection to the broker that may be shared by several outboxes. Without, the outbox has one of its own;
    /// or none, where there are other sinks and no broker in its settings.
    #[cfg(feature = "amqp")]
    pub fn amqp(mut self, amqp: &Amqp) -> Self {
        self.amqp = Some(amqp.clone());
        self
    }

    /// With a sink of the application's own under a name of 1 to 100 letters, digits or `. _ - @`, and what it is given: the
    /// messages of those labels that fit one of the patterns, which are as in [`Outbox::subscribe`]. Whether the broker's
    /// consumers want a label too ([`Settings::events`]) is of no meaning here.
    ///
    /// What a row owes to a sink is remembered under its name: under another name it is another sink. Opening registers it: rows
    /// are owed to it from when every live replica has seen that, within an [interval](Settings::interval), whether any replica has it
    /// at the moment or not. It is delivered to by all replicas at once, each in its lanes, in no order. At most [`Settings::max_in_flight`] rows are on
    /// their way to it, whatever the other sinks do.
    pub fn sink(
        self,
        name: impl Into<String>,
        patterns: impl IntoIterator<Item = impl Into<String>>,
        sink: impl Sink,
    ) -> Self {
        self.sink_with(name, patterns, sink, SinkOptions::default())
    }

    /// As [`sink`](Self::sink), to be treated in another way than usual: with another policy, or
    /// [in the order of the commits](SinkOptions::ordered).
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

    /// With a handler in this service, for the messages whose label or [name](crate::Event::named) fits the pattern: a sink under that name. Several
    /// handlers may have one name, for labels of their own; of two whose patterns fit one name, the first gets the message.
    ///
    /// Handlers are isolated from each other: one that fails, panics or takes longer than [`Settings::sink_timeout`] has that
    /// message tried again, and is dead after 10 attempts; all others go on. Up to 100 messages are handled at a time under one name, in no order,
    /// those of one row too. A message may come again; [`consume_once`](Self::consume_once) is for handlers that must not do a thing twice. It must
    /// not block its thread.
    ///
    /// A consumer whose code is gone must not keep rows for ever: when no replica has had it for
    /// [`Settings::consumer_grace`], it is owed nothing more, and what it was owed is dead: it stays in its rows, as any dead letter
    /// does. One that comes back is given what is committed from then on, and the rest by a replay alone.
    ///
    /// ```no_run
    /// # use toa_outbox::{Component, Outbox, Result, Settings};
    /// # async fn bill(_: &str) -> Result<(), std::io::Error> { Ok(()) }
    /// # async fn example(database: mongodb::Database) -> Result<()> {
    /// let pots = Component::new("tea", "pots");
    /// let pots = Outbox::builder(&database, pots, Settings::from_env()?)
    ///     .consume("billing", "tea.pots.created", async |message| {
    ///         bill(message.row()).await?;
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
        let name: String = name.into();
        let handler: Handler = Box::new(move |message| handler(message).boxed());
        self.handlers.push(HandlerSpec {
            name: name.into(),
            pattern: pattern.into(),
            handler,
        });
        self
    }

    /// As [`consume`](Self::consume), with a handler whose effect happens once, whatever comes again. What it writes commits together with the note
    /// that the message is handled, in the [inbox](Inbox) of the database, and so does what it emits.
    /// Handlers that change one and the same record at a time conflict, and are called again a little later. A handler whose transaction
    /// cannot commit within [`Settings::transaction_timeout`] has failed, unless MongoDB is away.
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
    ///             let bill = bson::doc! { "order": message.entity() };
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
                    return Err(Unavailable::new("the outbox is closed").into());
                };
                let has_run = Arc::new(AtomicBool::new(false));
                let (tx_inbox, ran) = (inbox.clone(), has_run.clone());
                let body = async move |tx: &mut Transaction| -> Result<(), BoxError> {
                    if !tx_inbox
                        .mark_handled(tx.session(), &consumer, &message)
                        .await?
                    {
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
                    Err(Unavailable::new(error.to_string()).into())
                }
            }
        })
    }

    /// Opens the outbox: creates the collection of its rows and the indexes where they are missing, and starts the relay. A
    /// broker that cannot be reached is no error. Must be called within a tokio runtime.
    ///
    /// # Errors
    ///
    /// [`Error::Component`] and [`Error::Setting`] for what cannot be used, names and patterns of sinks included,
    /// [`Error::Unfit`] for an [ordered](SinkOptions::ordered) sink on a standalone server,
    /// [`Error::Store`] if MongoDB cannot be reached or refuses, for example because the user lacks
    /// a privilege.
    pub async fn open(mut self) -> Result<Outbox> {
        self.settings.validate("builder")?;
        self.group_handlers()?;
        let routes = self.build_routes()?;
        let is_transactional = Hello::fetch(&self.database).await?.supports_transactions();
        // Only handlers that handle a message once wait to be told.
        let inbox = match self.context.receiver_count() {
            0 => None,
            _ => Some(Inbox::open(&self.database).await?),
        };
        let (routes, mode) = if is_transactional {
            self.start_relay(routes).await?
        } else {
            self.start_inline(routes)?
        };
        Ok(self.build(routes, is_transactional, mode, inbox))
    }

    /// The handlers of one name become one sink.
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
                let consumer = Consumer {
                    handlers: Vec::new(),
                    timeout: self.settings.sink_timeout,
                };
                consumers.push((name.clone(), consumer));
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
                    "expected a pattern of other labels than {existing:?}, which has a handler under this name"
                );
                let setting = format!("consumer {name:?}");
                return Err(Error::setting(setting, "builder", pattern, expected));
            }
            handlers.push((pattern, handler));
        }
        for (name, consumer) in consumers {
            let patterns = consumer.handlers.iter().map(|(pattern, _)| pattern);
            self.sinks.push(SinkSpec {
                name,
                patterns: patterns.cloned().collect(),
                sink: Arc::new(consumer),
                options: SinkOptions {
                    retry: RetryPolicy::backoff().max_attempts(MAX_HANDLER_ATTEMPTS),
                    kind: SinkKind::Consumer,
                    // A second more than its handlers have, so that it can say which one was too late.
                    timeout: Some(
                        self.settings
                            .sink_timeout
                            .saturating_add(Duration::from_secs(1)),
                    ),
                    ..SinkOptions::default()
                },
            });
        }
        Ok(())
    }

    fn store(&self) -> Store {
        Store::new(&self.database, &self.component.outbox_collection())
    }

    /// To the broker first, if there is one, then to each sink.
    fn build_routes(&self) -> Result<Routes> {
        self.validate()?;
        let has_broker = !self.settings.amqp.is_empty();
        #[cfg(feature = "amqp")]
        let has_broker = has_broker || self.amqp.is_some();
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
        routes.check_limit(self.component.id())
    }

    fn validate(&self) -> Result<()> {
        let mut names = HashSet::new();
        for SinkSpec { name, patterns, .. } in &self.sinks {
            let problem = match name_error(name) {
                Some(problem) => Some(problem),
                None if !names.insert(name) => Some("there is another of that name"),
                None if patterns.is_empty() => Some("expected at least one pattern of labels"),
                None => None,
            };
            if let Some(problem) = problem {
                return Err(Error::setting("sink", "builder", &**name, problem));
            }
            for pattern in patterns {
                if let Some(problem) = self.component.pattern_error(pattern) {
                    let setting = format!("sink {name:?}, patterns");
                    return Err(Error::setting(setting, "builder", pattern, problem));
                }
            }
        }
        Ok(())
    }

    /// One for each sink that is owed something.
    fn build_workers(&mut self, routes: &Routes) -> Result<Workers> {
        let mut workers = Workers::default();
        if !routes.for_sink(AMQP).is_empty() {
            #[cfg(feature = "amqp")]
            match &self.amqp {
                Some(amqp) => workers.add_broker(amqp),
                None => workers.add_broker(&Amqp::start(&self.settings)?),
            }
            #[cfg(not(feature = "amqp"))]
            return Err(Error::setting(
                "amqp",
                "builder",
                "…",
                "messages to RabbitMQ need the feature `amqp` of this crate; add it, or name other sinks and no broker",
            ));
        }
        for spec in self.sinks.drain(..) {
            workers.add_sink(&spec.name, spec.sink, spec.options, &self.settings);
        }
        Ok(workers)
    }

    /// Registers the routes and starts the relay. Where a pattern was made wider, the routes that it had before are served too.
    async fn start_relay(&mut self, mut routes: Routes) -> Result<(Arc<Routes>, Mode)> {
        let store = self.store();
        let registry = Registry::new(&self.database);
        access::check(&self.database, store.collection(), WriteKind::Upsert).await?;
        access::check_shared(&self.database).await?;
        let snapshot = registry.load().await?;
        let is_consumed = !routes.list.is_empty() || snapshot.has_sinks(store.collection());
        if !is_consumed {
            tracing::info!(
                component = self.component.id(),
                "no sink wants the events of this component, here or in another replica: the service writes rows some seconds after one is \
                 registered; if `toa-outbox run` is to send them, declare a [[component]] for it there"
            );
        }
        // Whoever delivers the rows sees to their collection.
        if self.settings.auto_migrate && is_consumed {
            store.ensure_schema(self.settings.retention).await?;
        }
        let workers = self.build_workers(&routes)?;
        register_outbox(
            &registry,
            &snapshot,
            &HashMap::new(),
            &store,
            &mut routes,
            &workers.workers,
            &self.settings,
        )
        .await?;
        let routes = Arc::new(routes);
        // After it is registered itself, so that whoever has registered meanwhile is known too.
        let cache = RegistryCache::open(registry).await?;
        if self.settings.defer {
            tracing::info!(
                component = self.component.id(),
                "TOA_OUTBOX_DEFER: nothing is sent as it is committed; rows are looked for once an interval"
            );
        }
        let membership = if routes.list.is_empty() {
            // A member without routes would only make the other replicas share the lanes anew.
            Membership::none()
        } else {
            Membership::for_outbox(
                &self.settings,
                &self.database,
                &self.component.outbox_collection(),
            )
        };
        let has_driver = workers.workers.iter().any(|sink| sink.driver.is_some());
        let relay = Relay::start(&self.settings, membership, workers, cache);
        relay.start_registry();
        if has_driver {
            relay.start_gauges(false);
        }
        let mut collections = relay.attach(vec![(store, routes.clone())]).await;
        // One component, one collection.
        let mode = Mode::Relayed(Box::new(relay), collections.swap_remove(0));
        Ok((routes, mode))
    }

    fn start_inline(&mut self, routes: Routes) -> Result<(Arc<Routes>, Mode)> {
        let mut sinks = self.sinks.iter();
        if let Some(spec) = sinks.find(|spec| spec.options.order.is_some()) {
            let reason = format!(
                "has no change stream, which sink {:?} needs for its order",
                spec.name
            );
            return Err(Error::standalone(&self.database, &reason));
        }
        tracing::warn!(
            component = self.component.id(),
            "a standalone server has no transactions: events are published by the operation itself \
             and are lost if it dies in between; run MongoDB as a replica set, one member is enough"
        );
        let (workers, _shutdown_guard) = self.build_workers(&routes)?.detach();
        Ok((
            Arc::new(routes),
            Mode::Inline {
                workers,
                _shutdown_guard,
            },
        ))
    }

    fn build(
        self,
        routes: Arc<Routes>,
        is_transactional: bool,
        mode: Mode,
        inbox: Option<Inbox>,
    ) -> Outbox {
        let limit = self.settings.backlog_limit;
        let inner = Inner {
            limiter: limit.map(|limit| BacklogLimiter::new(limit, self.store())),
            entities: self
                .database
                .collection(&self.component.entity_collection()),
            entities_created: OnceCell::new(),
            store: self.store(),
            component: self.component,
            database: self.database,
            routes,
            settings: self.settings,
            is_transactional,
            mode,
            subscriptions: SubscriptionHub::default(),
        };
        let inner = Arc::new(inner);
        if let Some(inbox) = inbox {
            let outbox = Arc::downgrade(&inner);
            self.context.send_replace(Some((outbox, inbox)));
        }
        Outbox { inner }
    }
}

/// Whether another message may fare better, where one could not be handled.
async fn is_handler_error(error: &BoxError, has_run: bool, inbox: &Inbox) -> bool {
    // If the transaction did commit, the inbox has its note, and the handler is not called again.
    if matches!(error.downcast_ref(), Some(Error::OutcomeUnknown { .. })) {
        return false;
    }
    // MongoDB ends each transaction of a handler that hides an error of the driver, or that changes a record outside the transaction too.
    transient_label(error.as_ref()) != Some(true) || has_run && inbox.is_reachable().await
}

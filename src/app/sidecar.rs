//! Publishes the rows of services that write them themselves, in any language.
//!
//! One sidecar follows all outbox collections of a database, or those that are declared: one change stream, one membership
//! among the sidecars of that database, one worker for each sink, and for each collection a dispatcher and a settler.

mod preflight;

use std::{
    collections::{HashMap, HashSet},
    mem::{Discriminant, discriminant},
    sync::{Arc, Mutex},
    time::Duration,
};

use bson::DateTime;
use futures::{StreamExt, stream};
use mongodb::Database;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use crate::{
    app::{
        config::{Configuration, sinks::SinkConfig},
        health::Health,
    },
    error::{Error, Result},
    model::lock::locked,
    relay::{
        Left, Relay,
        lease::Membership,
        registry::{RegistryCache, enrol},
        worker::Workers,
    },
    routing::{component::Component, routes::Routes},
    sink::amqp::Amqp,
    store::{
        Found, LeftAlone, Store,
        access::{self, Write},
        found,
        registry::{FirstStart, Known, Registry},
        undeclared,
    },
    telemetry::{log::Reports, metrics},
};
use preflight::check;

/// How many collections are prepared at once.
const AT_ONCE: usize = 16;

/// The least time from one look for new collections to the next.
const PACE: Duration = Duration::from_secs(1);

/// The same database, by connections that do not wait for each other: two hundred sweeps that begin at once would otherwise keep a
/// sign of life waiting for one.
pub(crate) struct Connections {
    pub(crate) rows: Database,
    /// By which the group is kept.
    pub(crate) groups: Database,
    /// For the change streams of ordered sinks, one for each collection.
    pub(crate) streams: Database,
}

pub(crate) struct Sidecar {
    database: Database,
    streams: Database,
    configuration: Arc<Configuration>,
    registry: Registry,
    /// The first start of each `start = "now"` sink, by name. Empty if components are declared.
    first_starts: HashMap<String, FirstStart>,
    relay: Relay,
    /// Told when a row comes of a collection that is not known.
    unknown: Arc<Notify>,
    /// The collections that there is no more to be done about: they are followed, or nothing of them is consumed.
    taken_up: Mutex<HashSet<String>>,
    /// Those that are left alone, with why that was said to be.
    left_alone: Mutex<HashMap<String, Discriminant<LeftAlone>>>,
    health: Health,
}

impl Sidecar {
    /// Follows the components that are declared from now on or, where there are none, every outbox collection of the database. `is_watched` where
    /// someone reads the metrics. A broker that cannot be reached is no error, nor is a collection that was not declared and cannot be
    /// followed.
    pub(crate) async fn open(
        connections: &Connections,
        configuration: Arc<Configuration>,
        broker: Option<Amqp>,
        health: &Health,
        is_watched: bool,
    ) -> Result<Self> {
        let database = &connections.rows;
        let settings = &configuration.settings;
        settings.check("settings")?;
        let all = configuration.components.is_empty();
        check(database, settings).await?;
        let mut workers = Workers::default();
        if let Some(amqp) = &broker {
            workers.broker(amqp);
        }
        for sink in &configuration.sinks {
            let opened = sink.destination.open().await?;
            workers.own(&sink.name, opened, sink.options.clone(), settings);
        }
        let membership = Membership::of_database(settings, &connections.groups);
        let registry = Registry::new(database);
        let cache = RegistryCache::open(registry.clone()).await?;
        // `cache.now()` runs ahead by the latency of the read, which would skip new rows.
        let started_at = DateTime::from_millis(cache.known().read);
        let mut sidecar = Self {
            first_starts: HashMap::new(),
            database: database.clone(),
            streams: connections.streams.clone(),
            relay: Relay::start(settings, membership, workers, cache),
            registry,
            unknown: Arc::default(),
            taken_up: Mutex::default(),
            left_alone: Mutex::default(),
            health: health.clone(),
            configuration,
        };
        sidecar.relay.register();
        match all {
            true => sidecar.begin(started_at).await?,
            false => sidecar.follow().await?,
        }
        match sidecar.configuration.settings.defer {
            true => tracing::info!(
                "TOA_OUTBOX_DEFER: no change stream is followed; rows are looked for once an interval"
            ),
            false => sidecar.relay.follow(database, &sidecar.unknown, all),
        }
        if is_watched {
            sidecar.relay.watch(true);
        }
        Ok(sidecar)
    }

    /// Takes up collections as they appear. Ends only by being dropped.
    pub(crate) async fn run(&self) {
        if !self.configuration.components.is_empty() {
            return std::future::pending().await;
        }
        let mut reports = Reports::default();
        loop {
            sleep(PACE).await;
            // Where nothing is followed there is no tail either, to tell of the first.
            if !self.relay.dispatchers.all().is_empty() {
                let rest = self.configuration.settings.interval.saturating_sub(PACE);
                let _ = timeout(rest, self.unknown.notified()).await;
            }
            let is_taken_up = |name: &str| locked(&self.taken_up).contains(name);
            let mut problems = match found(&self.database, is_taken_up).await {
                Ok(found) => self.take_up(self.filter_followable(found)).await,
                Err(error) => vec![error.to_string()],
            };
            // Restores the records if the registry was deleted. Otherwise this writes nothing.
            for (sink, start) in &self.first_starts {
                if let Err(error) = self.registry.record_start(sink, start).await {
                    problems.push(error.to_string());
                }
            }
            for problem in problems {
                reports.alike(&problem, |times| tracing::error!(times, "{problem}"));
            }
        }
    }

    /// Keeps the lane count and task errors in [`Health`] up to date. Returns if a relay task dies.
    pub(crate) async fn tell(&self) {
        let mut assigned = self.relay.leases.assigned();
        let mut errors = self.relay.errors.subscribe();
        loop {
            let first_error = errors.borrow_and_update().values().next().cloned();
            self.health.set_relay_error(first_error);
            assigned.mark_unchanged();
            let dispatchers = self.relay.dispatchers.all();
            let lanes = dispatchers
                .iter()
                .map(|each| each.lanes.lanes().list().len())
                .max();
            self.health.lanes(match lanes {
                Some(0) => Err("not agreed with the other replicas; the log says why"),
                Some(lanes) => Ok(lanes),
                None => Err("no outbox collection is followed yet"),
            });
            tokio::select! {
                Ok(()) = assigned.changed() => {}
                Ok(()) = errors.changed() => {}
                () = self.relay.dead.cancelled() => return self.health.died("a loop of the relay"),
            }
        }
    }

    /// See [`Outbox::shutdown`](crate::Outbox::shutdown).
    pub(crate) async fn shutdown(&self) -> Left {
        self.relay.shutdown().await
    }

    /// Returns the discovered outboxes that this sidecar may follow. Logs each of the others once.
    fn filter_followable(&self, all: Vec<Found>) -> Vec<Component> {
        let mut new = Vec::new();
        for found in all {
            let Some(alone) = found.left_alone_by_sidecar else {
                new.push(found.component);
                continue;
            };
            let rows = found.component.rows();
            let text = format!("{rows} is left alone: {alone}");
            let why = discriminant(&alone);
            let is_said = locked(&self.left_alone).insert(rows, why) == Some(why);
            match alone {
                _ if is_said => {}
                LeftAlone::OfServiceAway { .. } => tracing::warn!("{text}"),
                _ => tracing::info!("{text}"),
            }
        }
        new
    }

    /// Follows all there is at the start, even if that is nothing.
    async fn begin(&mut self, started_at: DateTime) -> Result<()> {
        let all = found(&self.database, |_| false).await?;
        let non_empty = all.iter().filter(|found| !found.is_empty);
        let start = FirstStart {
            at: started_at,
            non_empty_outboxes: non_empty.map(|found| found.component.rows()).collect(),
        };
        let found = self.filter_followable(all);
        self.fits(&found).await?;
        let sinks = self.configuration.sinks.iter();
        for sink in sinks.filter(|sink| sink.options.is_from_now) {
            let first = self.registry.record_start(&sink.name, &start).await?;
            self.first_starts.insert(sink.name.clone(), first);
        }
        if found.is_empty() {
            tracing::info!("there is no outbox collection yet; they are followed as they appear");
            self.relay.take_up(Vec::new()).await;
        }
        for problem in self.take_up(found).await {
            tracing::error!("{problem}");
        }
        Ok(())
    }

    /// Follows what was declared, all of it or nothing.
    async fn follow(&self) -> Result<()> {
        let declared = &self.configuration.components;
        self.fits(declared).await?;
        let (mut prepared, known) = (Vec::new(), self.registry.look().await?);
        for component in declared {
            prepared.extend(self.prepare(component, &known).await?);
        }
        self.start(prepared).await;
        // Whoever may not look at other collections has none to be told of.
        for rows in undeclared(&self.database, declared)
            .await
            .unwrap_or_default()
        {
            tracing::warn!("{rows} is left alone: {}", LeftAlone::Undeclared);
        }
        Ok(())
    }

    /// Follows these. One that cannot be followed is found again the next time, and keeps no other from it.
    async fn take_up(&self, new: Vec<Component>) -> Vec<String> {
        let (mut problems, mut prepared) = (Vec::new(), Vec::new());
        let known = &match self.registry.look().await {
            Ok(known) => known,
            Err(error) => return vec![error.to_string()],
        };
        let prepare = |component: Component| async move {
            let outcome = self.prepare(&component, known).await;
            (component.rows(), outcome)
        };
        let outcomes: Vec<_> = stream::iter(new)
            .map(prepare)
            .buffered(AT_ONCE)
            .collect()
            .await;
        for (rows, outcome) in outcomes {
            match outcome {
                Ok(new) => {
                    locked(&self.taken_up).insert(rows);
                    prepared.extend(new);
                }
                Err(error) => problems.push(format!(
                    "{rows} is not followed: {error}; `toa-outbox check` tells more, it is tried again"
                )),
            }
        }
        self.start(prepared).await;
        metrics::unfollowed(problems.len());
        let followed = self.relay.dispatchers.all().len();
        self.health.collections(followed, &problems);
        problems
    }

    async fn start(&self, prepared: Vec<(Store, Arc<Routes>)>) {
        if prepared.is_empty() {
            return;
        }
        let names = prepared.iter().map(|(store, _)| store.collection());
        let names: Vec<&str> = names.collect();
        let (count, names) = (names.len(), names.join(" "));
        tracing::info!(count, "follows outbox collections: {names}");
        self.compare(&prepared);
        self.relay.take_up(prepared).await;
    }

    /// Says where two collections go by one name.
    fn compare(&self, prepared: &[(Store, Arc<Routes>)]) {
        let dispatchers = self.relay.dispatchers.all();
        let names = dispatchers.iter().map(|each| each.routes.component());
        let mut names: HashSet<&str> = names.collect();
        for (store, routes) in prepared {
            let component = routes.component();
            if !names.insert(component) {
                tracing::warn!(
                    collection = store.collection(),
                    component,
                    "another collection is of this component too, and their messages go to the same exchanges; declare them \
                     as [[component]] to give each a name"
                );
            }
        }
    }

    /// Refuses a sink that is registered in another order, before anything is changed for its sake in another collection.
    async fn fits(&self, components: &[Component]) -> Result<()> {
        let sinks = &self.configuration.sinks;
        if sinks.is_empty() {
            return Ok(());
        }
        let known = self.registry.look().await?;
        for component in components {
            // Its own trouble is that of this collection alone.
            let Ok(routes) = self.routes(component) else {
                continue;
            };
            let is_owed = |sink: &&SinkConfig| !routes.to(&sink.name).is_empty();
            for sink in sinks.iter().filter(is_owed) {
                let is_ordered = sink.options.order.is_some();
                let fits = known.fits(&component.rows(), &sink.name, is_ordered);
                fits.map_err(|error| self.placed(error))?;
            }
        }
        Ok(())
    }

    /// What is wrong with how a sink is registered, as something the file says.
    fn placed(&self, error: Error) -> Error {
        let Error::Setting {
            value, expected, ..
        } = &error
        else {
            return error;
        };
        let mut sinks = self.configuration.sinks.iter();
        match sinks.find(|sink| sink.name == *value) {
            Some(sink) => {
                let (name, origin) = (format!("sink {value}, order"), sink.order_origin.clone());
                Error::setting(name, origin, value, expected)
            }
            None => error,
        }
    }

    /// Creates what is missing; none where nothing of it is consumed.
    async fn prepare(
        &self,
        component: &Component,
        known: &Known,
    ) -> Result<Option<(Store, Arc<Routes>)>> {
        let (mut routes, settings) = (self.routes(component)?, &self.configuration.settings);
        if routes.all.is_empty() {
            tracing::warn!(
                component = component.id(),
                "no label of it is consumed: its rows are left as they are"
            );
            return Ok(None);
        }
        let store = Store::new(&self.database, &component.rows())
            .followed_by(&self.streams)
            .wanting_digest(component.integrity);
        access::check(&self.database, store.collection(), Write::Update).await?;
        if settings.auto_migrate {
            store.ensure(settings.retention).await?;
        }
        enrol(
            &self.registry,
            known,
            &self.first_starts_for(&component.rows()),
            &store,
            &mut routes,
            &self.relay.dispatchers.workers,
            settings,
        )
        .await
        .map_err(|error| self.placed(error))?;
        Ok(Some((store, Arc::new(routes))))
    }

    /// Returns the first start of each sink that first ran before `outbox` had any rows.
    fn first_starts_for(&self, outbox: &str) -> HashMap<&str, DateTime> {
        self.first_starts
            .iter()
            .filter_map(|(sink, start)| Some((sink.as_str(), start.before_first_row(outbox)?)))
            .collect()
    }

    fn routes(&self, component: &Component) -> Result<Routes> {
        let routes = self.configuration.topology().routes(component)?;
        routes.bounded(component.id())
    }
}

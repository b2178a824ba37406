//! Sidecar configuration.
//!
//! Flags override environment variables, which override the file. An invalid value is an error even
//! if it is overridden.
//!
//! Each of these sources is read into a [`Layer`].
//!
//! See the [glossary](toa_outbox_core::glossary) for *component* and *selector*.

mod component;
mod connection;
mod default_sink;
mod endpoints;
mod expressions;
mod file;
mod process;
pub(crate) mod sinks;
mod tenants;

use serde::Deserialize;
use toa_outbox_core::{
    error::{Error, Result},
    model::event::EventKind,
    routing::{
        component::{Component, Origin},
        routes::{Routes, check_route_count},
        selector::{Selector, build_routes, possible_components},
    },
    settings::{Settings, env, layer::Layer, section::Section},
    sink::{DEFAULT_SINK, default_selector},
    store::{DatabaseRef, RelayRole},
};
use toa_outbox_relay::registry::RegistrySnapshot;
use tokio::sync::OnceCell;

use component::{ComponentTable, Source};
use sinks::SinkConfig;

pub(crate) use process::{ProcessConfig, Token};
pub(crate) use toa_outbox_core::settings::mask_uris;

/// The validated configuration of the sidecar.
pub(crate) struct Config {
    pub(crate) settings: Settings,
    pub(crate) process: ProcessConfig,
    /// Declared components. If there are none, the sidecar discovers outboxes.
    pub(crate) components: Vec<Component>,
    /// The declaration of each entry in `components`.
    pub(crate) sources: Vec<Source>,
    pub(crate) sinks: Vec<SinkConfig>,
    /// The events that the environment lists for each component.
    pub(crate) env_selector: Selector,
    /// Path of the configuration file, if one was read.
    pub(crate) file: Option<String>,
    /// The merged raw values and their origins.
    pub(crate) layer: Layer,
    /// The connection pool, if the process [has only one](crate::app::connect::has_one_pool).
    database: OnceCell<DatabaseRef>,
}

/// The arrays of tables in the file.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Tables {
    component: Vec<ComponentTable>,
    sink: Vec<::config::Value>,
}

impl Config {
    /// Loads the file and the environment, and applies `flags` on top.
    pub(crate) fn load(flags: Layer) -> Result<Self> {
        Self::load_with_env(flags, env::load(std::env::vars_os())?)
    }

    /// Loads the configuration file, applies `env` (the `TOA_*` variables) and then `flags` on top,
    /// and validates the result.
    pub(crate) fn load_with_env(flags: Layer, env: Layer) -> Result<Self> {
        // The flags or the environment may give the file's path.
        let (file, mut layer) = file::read([&flags, &env])?;
        for overrides in [env, flags] {
            // Validate the lower layers first, so that an override cannot hide an invalid value.
            Settings::load(&layer)?;
            layer.deserialize::<ProcessConfig>()?;
            layer.values.extend(overrides.values);
            layer.origins.extend(overrides.origins);
        }

        let settings = Settings::load(&layer)?;
        let tables: Tables = layer.deserialize()?;
        let root = Section::root(&layer);
        let process = ProcessConfig::load(&layer)?;
        // The events that `TOA_EVENTS_*` variables select for each component, by default all.
        let env_selector = default_selector(&settings);
        let (components, sources) = component::build_all(
            &tables.component,
            &root,
            &env_selector,
            &process.entity_fields,
        )?;

        let mut config = Self {
            process,
            sinks: sinks::build_all(tables.sink, &root, &components, &settings)?,
            env_selector,
            settings,
            components,
            sources,
            file,
            layer,
            database: OnceCell::new(),
        };
        config.prepare_for_tenants()?;
        config.declare_endpoint_outboxes();
        Ok(config)
    }

    pub(crate) fn role(&self) -> RelayRole {
        if self.components.is_empty() {
            RelayRole::Discovering
        } else {
            RelayRole::Declaring
        }
    }

    /// Points a registration error at the sink's `order` key in the configuration file.
    pub(crate) fn locate_error(&self, error: Error) -> Error {
        let (value, expected) = match &error {
            Error::Setting {
                name,
                value,
                expected,
                ..
            } if name == "sink" => (value, expected),
            _ => return error,
        };

        match self.sinks.iter().find(|sink| sink.name == *value) {
            Some(sink) => {
                let name = format!("sink {value}, order");
                let origin = sink.order_origin.clone();
                Error::setting(name, origin, value, expected)
            }
            None => error,
        }
    }

    /// Returns the routes of `component`.
    pub(crate) fn routes(&self, component: &Component) -> Result<Routes> {
        let mut component = component.clone();
        if matches!(component.origin, Origin::Discovered) {
            component = component.entity_fields(self.process.entity_fields.clone());
        }

        let mut routes = build_routes(&component, self.selectors())?;
        if let Some(tenant) = &self.process.tenant {
            routes.set_tenant(tenant);
        }
        Ok(routes)
    }

    /// Fails if the sinks need too many routes in a declared outbox, or else in any that could be
    /// discovered. Needs no database, so it does not count the registered sinks.
    pub(crate) fn check_route_limit(&self) -> Result<()> {
        let components = if self.components.is_empty() {
            &possible_components(self.selectors().map(|(_, selector)| selector))
        } else {
            &self.components
        };

        components.iter().try_for_each(|component| {
            let count = self
                .selectors()
                .map(|(sink, selector)| selector.routes(sink, component).len())
                .sum();
            check_route_count(component.id(), count)
        })
    }

    /// Fails if an event of a component that was taken over from Toa would not reach Toa's
    /// receivers, unless its `TOA_EVENTS_*` variable says that nothing consumes it.
    ///
    /// Toa is the framework that published these events before. Its receivers are the services that
    /// still consume them from RabbitMQ.
    pub(crate) fn check_takeovers(&self) -> Result<()> {
        // Only sinks that use Toa's message envelope and exchange names reach those receivers.
        let sinks: Vec<_> = self
            .sinks
            .iter()
            .filter(|sink| sink.target.format().reaches_toa())
            .map(|sink| (&*sink.name, &sink.selector))
            .collect();

        for component in self
            .components
            .iter()
            .filter(|component| component.was_taken_over)
        {
            // Compare the labels that those sinks send with those that `TOA_EVENTS_*` selects. Toa
            // publishes only entity changes, so named events do not matter.
            let sent = build_routes(component, sinks.iter().copied())?.list;
            let consumed = self.env_selector.routes(DEFAULT_SINK, component);
            let unsent: Vec<_> = consumed
                .iter()
                .filter(|id| id.kind() == EventKind::Change)
                .filter(|id| sent.iter().all(|route| route.id.matcher != id.matcher))
                .map(|id| &*id.matcher)
                .collect();

            if !unsent.is_empty() {
                let problem = format!(
                    "Toa's receivers would lose the events {unsent:?}; set `amqp`, or select them \
                     in the `events` of a RabbitMQ sink that has Toa's envelope and the \
                     default `exchange`"
                );
                let component = component.id();
                return Err(Error::component(component, problem));
            }
        }
        Ok(())
    }

    /// Returns a sink with commit or audit order that is configured or registered for `component`.
    pub(crate) fn ordered_sink(
        &self,
        component: &Component,
        registry: &RegistrySnapshot,
    ) -> Result<Option<String>> {
        let routes = self.routes(component)?;

        let records = registry.records(&component.outbox_name());

        let configured = self
            .sinks
            .iter()
            .filter(|sink| sink.options.order.has_cursor())
            .map(|sink| &*sink.name)
            .filter(|sink| !routes.ids_for_sink(sink).is_empty());
        let registered = records
            .iter()
            .filter(|record| record.has_cursor() && !record.is_removed())
            .map(|record| &*record.sink);

        Ok(configured.chain(registered).next().map(str::to_owned))
    }
}

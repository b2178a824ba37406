//! The configured outboxes and sinks, as operator commands see them.

use std::{collections::HashMap, sync::Arc};

use config::{Map, Value as RawValue};
use serde_json::Value;

use crate::{
    error::Result,
    model::{entity_fields::EntityFields, sink::AMQP},
    registry::RegistrySnapshot,
    routing::{
        component::{Component, Origin},
        format::{Filter, Renderer},
        routes::Routes,
    },
    settings::{Settings, layer::Layer, section::Section},
    sink::{
        config::{Context, DEFAULT_KIND, Kind, Target},
        options::SinkOptions,
    },
};

/// A validated `[[sink]]` table.
pub(crate) struct SinkConfig {
    pub(crate) name: String,
    pub(crate) kind: &'static Kind,
    /// `None` for the default sink without `events`, which follows the `TOA_EVENTS_*` variables.
    pub(crate) patterns: Option<Vec<String>>,
    pub(crate) options: SinkOptions,
    pub(crate) target: Arc<dyn Target>,
    /// The path of the table, such as `sink[0]`, for errors about its keys.
    pub(crate) table: String,
    /// Location of the `order` key, for errors about a conflicting registration.
    pub(crate) order_origin: String,
    /// What the `config` command prints. Contains no secrets.
    pub(crate) summary: Value,
}

/// Shows the messages of a sink without starting it.
pub(crate) struct Preview {
    pub(crate) kind: &'static Kind,
    pub(crate) target: Arc<dyn Target>,
    pub(crate) renderer: Renderer,
}

impl Preview {
    fn new(kind: &'static Kind, target: Arc<dyn Target>, filter: Option<Filter>) -> Self {
        let renderer = Renderer {
            format: target.format(),
            filter,
            full_event: false,
        };
        Self {
            kind,
            target,
            renderer,
        }
    }
}

/// The part of the configuration that determines outboxes, their routes and the destinations.
pub(crate) struct Topology<'a> {
    pub(crate) settings: &'a Settings,
    /// Declared components. If there are none, outboxes are discovered.
    pub(crate) components: &'a [Component],
    /// The entity fields of discovered outboxes.
    pub(crate) entity_fields: &'a EntityFields,
    pub(crate) sinks: &'a [SinkConfig],
}

impl Topology<'_> {
    /// Returns `true` if the default sink gets the labels that `TOA_EVENTS_*` selects. Assumed if
    /// no sink is configured.
    pub(crate) fn has_default_routes(&self) -> bool {
        self.sinks.is_empty() || self.sinks.iter().any(|sink| sink.patterns.is_none())
    }

    /// Returns the name and the event patterns of each sink that has patterns.
    pub(crate) fn patterns(&self) -> impl Iterator<Item = (&str, &[String])> {
        let sinks = self.sinks.iter();
        sinks.filter_map(|sink| Some((&*sink.name, sink.patterns.as_deref()?)))
    }

    /// Returns how each configured sink renders its messages. Unless it is configured, the default
    /// sink is assumed to have the default settings.
    pub(crate) fn previews(&self) -> Result<HashMap<String, Preview>> {
        let mut previews = HashMap::new();
        for sink in self.sinks {
            let preview = Preview::new(sink.kind, sink.target.clone(), sink.options.filter.clone());
            previews.insert(sink.name.clone(), preview);
        }
        if !previews.contains_key(AMQP) {
            let layer = Layer::default();
            let context = Context {
                name: AMQP,
                section: &Section::root(&layer),
                settings: &Settings::default(),
            };
            let target = (DEFAULT_KIND.load)(Map::<String, RawValue>::new().into(), &context)?;
            previews.insert(
                AMQP.into(),
                Preview::new(&DEFAULT_KIND, target.into(), None),
            );
        }
        Ok(previews)
    }

    /// Returns the routes of `component`: the default sink's, then those of the other sinks.
    ///
    /// Patterns also match a discovered component under the names that others declared for it.
    pub(crate) fn routes(
        &self,
        component: &Component,
        registry: &RegistrySnapshot,
    ) -> Result<Routes> {
        let mut component = component.clone();
        let mut aliases = Vec::new();
        if matches!(component.origin, Origin::Discovered) {
            aliases = registry.aliases(&component.outbox_collection());
            component = component.entity_fields(self.entity_fields.clone());
        }
        let consumed = if self.has_default_routes() {
            self.settings.events.get(&component.events_env_var())
        } else {
            Some(&Vec::new())
        };
        let mut routes = component.broker_routes(consumed.map(Vec::as_slice))?;
        for (name, patterns) in self.patterns() {
            let sink_routes = component.aliased_routes(&name.into(), patterns, &aliases);
            routes.list.extend(sink_routes);
        }
        Ok(routes)
    }

    /// Returns a sink with commit or audit order that is configured or registered for `component`.
    pub(crate) fn ordered_sink(
        &self,
        component: &Component,
        registry: &RegistrySnapshot,
    ) -> Result<Option<String>> {
        let routes = self.routes(component, registry)?;
        let records = registry.records(&component.outbox_collection());
        let registered = records.iter();
        let registered = registered.filter(|it| it.is_ordered() && !it.is_removed());
        let configured = self.sinks.iter().filter(|it| it.options.order.is_ordered());
        let configured = configured.map(|sink| &*sink.name);
        let configured = configured.filter(|sink| !routes.for_sink(sink).is_empty());
        let mut sinks = configured.chain(registered.map(|it| &*it.sink));
        Ok(sinks.next().map(str::to_owned))
    }
}

//! The configured outboxes and sinks, as operator commands see them.

use std::{collections::HashMap, iter, slice, sync::Arc};

use serde_json::Value;

use crate::{
    admin::preview::Preview,
    error::Result,
    model::entity_fields::EntityFields,
    registry::RegistrySnapshot,
    routing::{
        component::{Component, Origin},
        format::Renderer,
        routes::Routes,
        selector::{Selector, build_routes},
    },
    settings::Settings,
    sink::{
        config::{Kind, Target},
        options::SinkOptions,
    },
};

/// A validated `[[sink]]` table.
pub(crate) struct SinkConfig {
    pub(crate) name: String,
    pub(crate) kind: &'static Kind,
    pub(crate) selector: Selector,
    pub(crate) options: SinkOptions,
    pub(crate) target: Arc<dyn Target>,
    /// The path of the table, such as `sink[0]`, for errors about its keys.
    pub(crate) table: String,
    /// Location of the `order` key, for errors about a conflicting registration.
    pub(crate) order_origin: String,
    /// What the `config` command prints. Contains no secrets.
    pub(crate) summary: Value,
}

impl SinkConfig {
    fn preview(&self) -> Preview {
        let target = self.target.clone();
        Preview {
            renderer: Renderer {
                format: target.format(),
                filter: self.options.filter.clone(),
                full_event: false,
            },
            destination_kind: self.kind.destination,
            properties: Box::new(move |message| target.properties(message)),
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
    /// The sink that services are assumed to use, unless `sinks` says otherwise. It has no address.
    pub(crate) fallback: &'a SinkConfig,
}

impl Topology<'_> {
    /// Returns the configured sinks, or the fallback if there are none.
    pub(crate) fn routed_sinks(&self) -> &[SinkConfig] {
        match self.sinks {
            [] => slice::from_ref(self.fallback),
            sinks => sinks,
        }
    }

    /// Returns how each sink renders its messages. A configured sink replaces the fallback of the
    /// same name.
    pub(crate) fn previews(&self) -> HashMap<String, Preview> {
        let sinks = iter::once(self.fallback).chain(self.sinks);
        sinks.map(|it| (it.name.clone(), it.preview())).collect()
    }

    /// Returns the routes of `component`.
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
        let sinks = self.routed_sinks().iter();
        build_routes(
            &component,
            &aliases,
            sinks.map(|it| (&*it.name, &it.selector)),
        )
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
        let registered = registered.filter(|it| it.has_cursor() && !it.is_removed());
        let configured = self.sinks.iter().filter(|it| it.options.order.has_cursor());
        let configured = configured.map(|sink| &*sink.name);
        let configured = configured.filter(|sink| !routes.for_sink(sink).is_empty());
        let mut sinks = configured.chain(registered.map(|it| &*it.sink));
        Ok(sinks.next().map(str::to_owned))
    }
}

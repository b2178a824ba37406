//! Describes the routes of a sink in outboxes that may not exist yet.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{model::route::RouteId, routing::component::Component};

/// The events that a sink receives from discovered outboxes.
///
/// Discovered components have default settings, so any instance can derive the sink's routes from
/// its selector and the name of an outbox.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(untagged)]
pub(crate) enum Selector {
    /// The sink's event patterns.
    Patterns(Vec<String>),
    /// The default sink receives all events, except as these `TOA_EVENTS_*` variables say.
    Broker(BTreeMap<String, Vec<String>>),
}

impl Selector {
    /// Encodes the selector as a route, under which it is registered, renewed and removed.
    pub(crate) fn to_route(&self, sink: &str) -> RouteId {
        RouteId::new(sink, &serde_json::json!(self).to_string())
    }

    /// Decodes [`to_route`](Self::to_route). An unknown format selects all events.
    pub(crate) fn from_route(route: &RouteId) -> Self {
        serde_json::from_str(&route.label).unwrap_or_else(|_| Self::Patterns(vec!["*".into()]))
    }

    /// Returns the sink's `events`. A missing setting counts as `*`.
    pub(crate) fn patterns(&self) -> Vec<String> {
        match self {
            Self::Patterns(patterns) => patterns.clone(),
            Self::Broker(_) => vec!["*".into()],
        }
    }

    /// Returns the routes of `sink` for a discovered component that is also known as `aliases`.
    pub(crate) fn routes(
        &self,
        sink: &str,
        component: &Component,
        aliases: &[String],
    ) -> Vec<RouteId> {
        let routes = match self {
            Self::Patterns(patterns) => component.aliased_routes(&sink.into(), patterns, aliases),
            Self::Broker(events) => {
                let consumed = events.get(&component.events_env_var());
                component.consumed_routes(consumed.map(Vec::as_slice))
            }
        };
        routes.into_iter().map(|route| route.id).collect()
    }
}

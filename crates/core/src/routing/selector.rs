//! The events that a sink receives, and the routes that follow from them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    error::{Error, Result},
    model::route::RouteId,
    routing::{
        component::Component,
        naming::DEFAULT_OUTBOX,
        routes::{Route, Routes},
    },
    settings::keys::labels_var,
};

/// The events that a sink receives, also from outboxes that do not exist yet.
///
/// Discovered components have default settings, so any instance can derive the sink's routes from
/// its selector and the name of an outbox.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(untagged)]
pub enum Selector {
    /// The sink's event patterns.
    Patterns(Vec<String>),
    /// All events, except that a component with an entry publishes only the
    /// [labels and named events](Component::listed_routes) in it. The key is the component's
    /// [variable](labels_var).
    Labels(BTreeMap<String, Vec<String>>),
}

/// Validates `component`, and returns its routes to `sinks`.
///
/// Routes from a list of labels come first, and the others in the order of their sinks.
pub fn build_routes<'a>(
    component: &Component,
    sinks: impl IntoIterator<Item = (&'a str, &'a Selector)>,
) -> Result<Routes> {
    component.validate()?;

    let mut sinks: Vec<_> = sinks.into_iter().collect();
    sinks.sort_by_key(|(_, selector)| matches!(selector, Selector::Patterns(_)));

    let mut list = Vec::new();
    for (sink, selector) in sinks {
        selector.check_labels(component)?;
        list.extend(selector.select(sink, component));
    }

    Ok(Routes {
        list,
        declaration: component.digest(),
        entity_fields: component.fields().clone(),
    })
}

/// Returns a component for each kind of outbox that `selectors` tell apart, so that their routes
/// can be counted before the outboxes exist. A `*` in its name stands for any other text.
pub fn possible_components<'a>(
    selectors: impl IntoIterator<Item = &'a Selector>,
) -> Vec<Component> {
    let named: BTreeSet<_> = selectors
        .into_iter()
        .flat_map(Selector::component_names)
        .collect();

    // Patterns such as `shop.*` and `*.orders.*` meet in an outbox that neither of them names.
    let mut ids = BTreeSet::from(["*.*".to_owned()]);
    for (namespace, name) in &named {
        ids.insert(format!("{namespace}.{name}"));
        if name.contains('*') {
            let in_any_namespace = named.iter().filter(|(other, _)| other.contains('*'));
            ids.extend(in_any_namespace.map(|(_, name)| format!("{namespace}.{name}")));
        }
    }

    ids.iter()
        .filter_map(|id| Component::discovered(id, DEFAULT_OUTBOX))
        .collect()
}

impl Selector {
    pub fn all() -> Self {
        Self::Patterns(vec!["*".into()])
    }

    /// Encodes the selector as a route, under which it is registered and removed.
    pub fn to_route(&self, sink: &str) -> RouteId {
        RouteId::new(sink, &serde_json::json!(self).to_string())
    }

    /// Decodes [`to_route`](Self::to_route). An unknown format selects all events.
    pub fn from_route(route: &RouteId) -> Self {
        serde_json::from_str(&route.matcher).unwrap_or_else(|_| Self::all())
    }

    /// Returns the patterns as they were written, or `None` for lists of labels.
    pub fn as_patterns(&self) -> Option<&[String]> {
        match self {
            Self::Patterns(patterns) => Some(patterns),
            Self::Labels(_) => None,
        }
    }

    /// Returns the variables that list labels for none of `components`.
    pub fn unused_variables<'a>(
        &self,
        components: impl Iterator<Item = &'a Component>,
    ) -> Vec<String> {
        let Self::Labels(lists) = self else {
            return Vec::new();
        };

        let used: Vec<_> = components
            .map(|component| labels_var(&component.id()))
            .collect();
        lists
            .keys()
            .filter(|variable| !used.contains(variable))
            .cloned()
            .collect()
    }

    /// Returns the patterns as they were written, or the full name of each event that is listed for
    /// one of `components`.
    pub fn full_names<'a>(&self, components: impl Iterator<Item = &'a Component>) -> Vec<String> {
        if let Self::Patterns(patterns) = self {
            return patterns.clone();
        }

        let qualify = |component: &'a Component| {
            let names = self.listed(component).into_iter().flatten();
            names.map(move |name| format!("{}.{name}", component.id()))
        };
        components.flat_map(qualify).collect()
    }

    /// Fails if a name is listed for `component` that cannot select any of its events.
    pub fn check_labels(&self, component: &Component) -> Result<()> {
        for name in self.listed(component).into_iter().flatten() {
            if let Some(problem) = component.listed_name_error(name) {
                let variable = labels_var(&component.id());
                return Err(Error::component(
                    component.id(),
                    format!("{variable} cannot list {name:?}: {problem}"),
                ));
            }
        }
        Ok(())
    }

    /// Returns the namespace and the name in each pattern or variable. Both may have wildcards.
    fn component_names(&self) -> Vec<(String, String)> {
        match self {
            Self::Patterns(patterns) => patterns
                .iter()
                .map(|pattern| {
                    let mut parts = pattern.split('.');
                    let mut next = || parts.next().unwrap_or("*").to_owned();
                    (next(), next())
                })
                .collect(),
            Self::Labels(lists) => {
                let prefix = labels_var("");
                lists
                    .keys()
                    .filter_map(|variable| variable.strip_prefix(&prefix)?.split_once('_'))
                    .map(|(namespace, name)| (namespace.to_lowercase(), name.to_lowercase()))
                    .collect()
            }
        }
    }

    /// Returns the names in the variable of `component`, if it is set.
    fn listed(&self, component: &Component) -> Option<&[String]> {
        match self {
            Self::Patterns(_) => None,
            Self::Labels(lists) => lists.get(&labels_var(&component.id())).map(Vec::as_slice),
        }
    }

    /// Returns the routes of `sink` for a discovered component.
    pub fn routes(&self, sink: &str, component: &Component) -> Vec<RouteId> {
        self.select(sink, component)
            .into_iter()
            .map(|route| route.id)
            .collect()
    }

    fn select(&self, sink: &str, component: &Component) -> Vec<Route> {
        match self {
            Self::Patterns(patterns) => component.sink_routes(&sink.into(), patterns),
            Self::Labels(_) => component.listed_routes(&sink.into(), self.listed(component)),
        }
    }
}

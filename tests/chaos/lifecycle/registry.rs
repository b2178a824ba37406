//! A model of the registry's rules, which tells since when each route has been active.
//!
//! It is driven by the test's own actions and never reads the database.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use crate::lifecycle::config::{Config, Name, RETAINED, Route};

/// Every component that a schedule may use.
const COMPONENTS: [Name; 7] = ["pots", "cups", "jugs", "mugs", "bills", "notes", RETAINED];

/// What `sinks remove` removes from a sink.
#[derive(Clone, Copy, Debug)]
pub enum Removal {
    Sink,
    /// The declaration for one component.
    Component(Name),
    /// One label of a sink that only has declarations.
    Label(Name),
    /// The `events` settings that list this pattern, of a sink that only discovers.
    Pattern(Name),
}

#[derive(Default)]
pub struct Registry {
    /// The `events` settings of each discovering sink.
    discovered: BTreeMap<Name, BTreeSet<Vec<Name>>>,
    /// The declared routes, by component and sink.
    declared: BTreeMap<(Name, Name), BTreeSet<Route>>,
    /// The components that a service relays, with the discovering sinks that still cover them.
    embedded: BTreeMap<Name, BTreeSet<Name>>,
    /// The effective routes, and since when they have been so without interruption.
    active: BTreeMap<Route, Instant>,
    /// The sinks that an operator has removed anything from.
    removed: BTreeSet<Name>,
}

impl Registry {
    pub fn active(&self) -> &BTreeMap<Route, Instant> {
        &self.active
    }

    pub fn was_removed(&self, sink: &str) -> bool {
        self.removed.contains(sink)
    }

    fn is_declared(&self, route: &Route) -> bool {
        self.declared.contains_key(&(route.component, route.sink))
    }

    /// Returns `true` if an instance with this configuration delivers the active `route`.
    pub fn is_served_by(&self, route: &Route, config: &Config) -> bool {
        config.covers(route.component, route.sink)
            && config.is_discovering() != self.is_declared(route)
            && config.routes(route.component, route.sink).contains(route)
    }

    /// Records that an instance is ready. Registering only adds, except that a first declaration
    /// replaces the discovered routes, and that a service with sinks takes its outbox from the
    /// discovering sinks that had not `attached` it.
    pub fn register(&mut self, config: &Config, attached: &BTreeSet<(Name, Name)>) {
        for (&sink, patterns) in &config.sinks {
            if config.is_discovering() {
                self.discovered
                    .entry(sink)
                    .or_default()
                    .insert(patterns.clone());
            }
            for &component in &config.components {
                if config.is_service {
                    let kept = attached.iter().filter(|(other, _)| *other == component);
                    let kept = kept.filter(|key| !self.declared.contains_key(key));
                    let kept = kept.map(|&(_, sink)| sink).collect();
                    self.embedded.entry(component).or_insert(kept);
                }
                let routes = self.declared.entry((component, sink)).or_default();
                routes.extend(config.routes(component, sink));
            }
        }
        self.update();
    }

    /// Records that `sinks remove` has returned, which cancels the deliveries of what it removed.
    pub fn remove(&mut self, sink: Name, removal: Removal) {
        self.removed.insert(sink);
        match removal {
            Removal::Sink => {
                self.discovered.remove(sink);
                self.declared.retain(|&(_, other), _| other != sink);
                for kept in self.embedded.values_mut() {
                    kept.remove(sink);
                }
            }
            Removal::Component(component) => {
                self.declared.remove(&(component, sink));
                // A discovering sink takes the outbox back, but only from now on.
                self.active
                    .retain(|route, _| (route.component, route.sink) != (component, sink));
            }
            Removal::Label(label) => {
                for routes in self.declared.values_mut() {
                    routes.retain(|route| route.sink != sink || route.label != label);
                }
            }
            Removal::Pattern(pattern) => {
                let settings = self.discovered.entry(sink).or_default();
                settings.retain(|patterns| !patterns.contains(&pattern));
            }
        }
        self.update();
    }

    fn update(&mut self) {
        let mut routes: BTreeSet<Route> = self.declared.values().flatten().cloned().collect();
        for (&sink, settings) in &self.discovered {
            let patterns = Vec::from_iter(settings.iter().flatten().copied());
            let config = Config::discovering().sink(sink, &patterns);
            for component in COMPONENTS {
                let kept = self.embedded.get(component);
                if kept.is_none_or(|kept| kept.contains(sink))
                    && !self.declared.contains_key(&(component, sink))
                {
                    routes.extend(config.routes(component, sink));
                }
            }
        }
        self.active.retain(|route, _| routes.contains(route));
        let now = Instant::now();
        for route in routes {
            self.active.entry(route).or_insert(now);
        }
    }
}

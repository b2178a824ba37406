//! A model of the registry's rules, which tells since when each route has been active.
//!
//! It is driven by the test's own actions and never reads the database.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use crate::lifecycle::{
    config::{Config, EVENT_NAMES, Name, RETAINED, Route, selects_name},
    writers::Event,
};

/// Every component that a schedule may use.
const COMPONENTS: [Name; 7] = ["pots", "cups", "jugs", "mugs", "bills", "notes", RETAINED];

/// What `sinks remove` removes from a sink.
#[derive(Clone, Copy, Debug)]
pub enum Removal {
    Sink,
    /// The declaration for one component.
    Component(Name),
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
    /// Since when some active route has selected a named event, by component, sink and name. A
    /// delivery outlives its pattern if another one selects it.
    selected: BTreeMap<(Name, Name, Name), Instant>,
    /// The sinks that an operator has removed or narrowed.
    removed: BTreeSet<Name>,
}

impl Registry {
    pub fn active(&self) -> &BTreeMap<Route, Instant> {
        &self.active
    }

    pub fn was_removed(&self, sink: &str) -> bool {
        self.removed.contains(sink)
    }

    /// Returns since when the sink has selected the message of `event` on an active `route`.
    pub fn selected_since(&self, route: &Route, event: &Event) -> Instant {
        if event.is_named() {
            self.selected[&(route.component, route.sink, event.name)]
        } else {
            self.active[route]
        }
    }

    /// Returns `true` if an instance with this configuration relays the component to the sink.
    pub fn is_relayed_by(&self, component: Name, sink: Name, config: &Config) -> bool {
        config.covers(component, sink)
            && config.is_discovering() != self.declared.contains_key(&(component, sink))
    }

    /// Returns `true` if an instance with this configuration delivers the active `route`.
    pub fn is_served_by(&self, route: &Route, config: &Config) -> bool {
        self.is_relayed_by(route.component, route.sink, config)
            && config.routes(route.component, route.sink).contains(route)
    }

    /// Records that an instance is ready. Registering only adds, except that a service with sinks
    /// takes its outbox from the discovering sinks that had not `attached` it. A first declaration
    /// inherits the discovered routes.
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
                let inherited = self.discovered_routes(component, sink);
                let routes = self.declared.entry((component, sink)).or_insert(inherited);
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
                self.selected
                    .retain(|key, _| (key.0, key.1) != (component, sink));
            }
        }
        self.update();
    }

    /// Records that `sinks narrow` has returned, which drops what none of the sink's `instances`
    /// selects. It leaves alone a declared outbox that none of them has.
    pub fn narrow(&mut self, sink: Name, instances: &[&Config]) {
        self.removed.insert(sink);

        let live: BTreeSet<_> = instances
            .iter()
            .filter(|config| config.is_discovering())
            .map(|config| config.sinks[sink].clone())
            .collect();
        if !live.is_empty() {
            self.discovered.insert(sink, live);
        }

        let mut declared = BTreeMap::<_, BTreeSet<Route>>::new();
        for config in instances {
            for &component in &config.components {
                let routes = declared.entry((component, sink)).or_default();
                routes.extend(config.routes(component, sink));
            }
        }
        self.declared.extend(declared);
        self.update();
    }

    /// Returns the routes that the sink has for the component unless it is declared for it.
    fn discovered_routes(&self, component: Name, sink: Name) -> BTreeSet<Route> {
        let kept = self.embedded.get(component);
        if kept.is_some_and(|kept| !kept.contains(sink)) {
            return BTreeSet::new();
        }

        let settings = self.discovered.get(sink).into_iter().flatten();
        let patterns: Vec<_> = settings.flatten().copied().collect();
        let config = Config::discovering().sink(sink, &patterns);
        config.routes(component, sink)
    }

    fn update(&mut self) {
        let mut routes: BTreeSet<Route> = self.declared.values().flatten().cloned().collect();
        for &sink in self.discovered.keys() {
            for component in COMPONENTS {
                if !self.declared.contains_key(&(component, sink)) {
                    routes.extend(self.discovered_routes(component, sink));
                }
            }
        }

        let mut selected = BTreeSet::new();
        for route in &routes {
            let names = EVENT_NAMES
                .into_iter()
                .filter(|name| selects_name(&route.label, name));
            selected.extend(names.map(|name| (route.component, route.sink, name)));
        }

        keep_only(&mut self.active, routes);
        keep_only(&mut self.selected, selected);
    }
}

/// Leaves `since` with exactly these `keys`. The new ones start now.
fn keep_only<K: Ord>(since: &mut BTreeMap<K, Instant>, keys: BTreeSet<K>) {
    since.retain(|key, _| keys.contains(key));

    let now = Instant::now();
    for key in keys {
        since.entry(key).or_insert(now);
    }
}

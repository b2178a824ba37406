//! The configuration of an instance, and the routes that follow from it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};
use test_support::SECRET;

use crate::lifecycle::writers::Event;

/// The name of an instance, sink, label or component. Component `pots` is `tea.pots`.
pub type Name = &'static str;

/// A sink's options follow from its name, so that all instances agree on them.
pub const STARTS_NOW: Name = "now";
pub const ORDERED: Name = "ordered";
pub const HANDLER: Name = "handler";
/// A handler that is abandoned after [`SHORT_GRACE_SECS`] without an instance.
pub const ABANDONED: Name = "abandoned-handler";
/// Sinks whose `events` change while they have a backlog.
pub const NARROWED: [Name; 2] = ["narrowed", "narrowed-ordered"];

/// The component of [`ABANDONED`]. Its rows are retained for long enough to be replayed.
pub const RETAINED: Name = "tasks";

/// A custom label for the changes whose `size` is at least [`Config::large_from`].
pub const LARGE: Name = "large";

/// The names of the named events that the writers emit.
pub const EVENT_NAMES: [Name; 2] = ["placed", "paid"];

/// The default labels that the writers' changes can match.
const DEFAULT_LABELS: [Name; 2] = ["created", "updated"];

pub const INTERVAL_MS: u64 = 1000;
pub const HEARTBEAT_MS: u64 = 1000;
pub const RETENTION_SECS: u64 = 2;
pub const SHORT_GRACE_SECS: u64 = 8;
pub const MAX_ATTEMPTS: u32 = 2;

/// The component whose outbox has no namespace in its name. Discovery takes that from the
/// database, and a declaration has to look the outbox up.
pub const UNQUALIFIED: Name = "cups";

/// A copy of only the rows of [`UNQUALIFIED`].
pub const ARCHIVE: &str = "archived_outbox";
/// On SQL, a copy that also has the indexes and the related tables.
pub const CLONE: &str = "cloned_outbox";

/// The name that the outbox of [`UNQUALIFIED`] is rotated to.
pub const ROTATED: &str = "cups_old_outbox";

pub fn collection(component: &str) -> String {
    if component == UNQUALIFIED {
        format!("{component}_outbox")
    } else {
        format!("tea_{component}_outbox")
    }
}

/// The inverse of [`collection`].
pub fn component(collection: &str) -> &str {
    let name = collection.trim_start_matches("tea_");
    name.trim_end_matches("_outbox")
}

/// Returns `true` if a route with this label sends the named events called `name`.
pub fn selects_name(route_label: &str, name: &str) -> bool {
    route_label == "*" || route_label.strip_prefix("*:") == Some(name)
}

pub fn is_copy(collection: &str) -> bool {
    [ARCHIVE, CLONE].contains(&collection)
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(bound(deserialize = "'de: 'static"))]
pub struct Config {
    pub is_service: bool,
    /// Empty for a discovering sidecar. A service has exactly one.
    pub components: BTreeSet<Name>,
    pub labels: BTreeSet<Name>,
    pub large_from: i32,
    /// The event patterns of each sink.
    pub sinks: BTreeMap<Name, Vec<Name>>,
    /// The offset of a service's wall clock.
    pub skew_secs: i64,
}

/// One label, or one selection of named events, of one component to one sink.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    pub component: Name,
    pub sink: Name,
    /// As `sinks` prints it: a label, `*` for all named events, or `*:NAME`.
    pub label: String,
}

impl Config {
    pub fn discovering() -> Self {
        Self {
            is_service: false,
            components: BTreeSet::new(),
            labels: DEFAULT_LABELS.into(),
            large_from: 5,
            sinks: BTreeMap::new(),
            skew_secs: 0,
        }
    }

    pub fn declaring(component: Name) -> Self {
        Self {
            components: [component].into(),
            ..Self::discovering()
        }
    }

    pub fn service(component: Name) -> Self {
        Self {
            is_service: true,
            ..Self::declaring(component)
        }
    }

    pub fn sink(mut self, name: Name, patterns: &[Name]) -> Self {
        self.sinks.insert(name, patterns.to_vec());
        self
    }

    pub fn is_discovering(&self) -> bool {
        self.components.is_empty()
    }

    /// Returns `true` if the instance may deliver the component's rows to the sink.
    pub fn covers(&self, component: &str, sink: &str) -> bool {
        self.sinks.contains_key(sink)
            && (self.is_discovering() || self.components.contains(component))
    }

    /// Returns `true` if the instance's patterns select the message of `event` with this label.
    pub fn selects(&self, event: &Event, sink: Name, label: &str) -> bool {
        let mut routes = self.routes(event.component, sink).into_iter();
        self.covers(event.component, sink)
            && routes.any(|route| event.message_label(&route.label) == Some(label))
    }

    /// Returns the routes of one sink for one component.
    pub fn routes(&self, component: Name, sink: Name) -> BTreeSet<Route> {
        let mut labels = BTreeSet::new();
        for pattern in self.sinks.get(sink).into_iter().flatten() {
            // The schedules use only patterns with at most one `*`.
            let matches = |label: &str| {
                let event = format!("tea.{component}.{label}");
                match pattern.split_once('*') {
                    Some((start, end)) => event.starts_with(start) && event.ends_with(end),
                    None => event == *pattern,
                }
            };
            let matching = self.labels.iter().filter(|label| matches(label));
            labels.extend(matching.map(ToString::to_string));
            if EVENT_NAMES.into_iter().all(matches) {
                labels.insert("*".into());
            } else {
                let names = EVENT_NAMES.into_iter().filter(|name| matches(name));
                labels.extend(names.map(|name| format!("*:{name}")));
            }
        }
        let route = |label| Route {
            component,
            sink,
            label,
        };
        labels.into_iter().map(route).collect()
    }

    /// Renders a sidecar's configuration file. Each sink posts to `receiver` plus its name.
    pub fn to_toml(&self, store: &str, receiver: &str, is_batched: bool) -> String {
        let mut toml = format!(
            "store = '{store}'\nlisten = '127.0.0.1:0'\ninterval = '{INTERVAL_MS}ms'\n\
             heartbeat = '{HEARTBEAT_MS}ms'\nretention = '{RETENTION_SECS}s'\n"
        );
        let built_in = Vec::from_iter(self.labels.iter().filter(|label| **label != LARGE));
        for name in &self.components {
            toml += &format!(
                "[[component]]\nnamespace = 'tea'\nname = '{name}'\nlabels = {built_in:?}\n"
            );
            if self.labels.contains(LARGE) {
                let when = format!("state.size >= {}", self.large_from);
                toml += &format!("[[component.label]]\nname = '{LARGE}'\nwhen = '{when}'\n");
            }
        }
        for (name, patterns) in &self.sinks {
            toml += &format!(
                "[[sink]]\nname = '{name}'\nkind = 'http'\nevents = {patterns:?}\n\
                 url = '{receiver}{name}'\nsecret = '{SECRET}'\n\
                 max_attempts = {MAX_ATTEMPTS}\n"
            );
            if is_batched {
                toml += "batch_size = 20\n";
            }
            toml += match *name {
                STARTS_NOW => "order = 'commit'\nstart = 'now'\n",
                name if name.ends_with(ORDERED) => "order = 'commit'\n",
                _ => "",
            };
        }
        toml
    }
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_discovering() {
            return write!(f, "discovering sidecar, sinks {:?}", self.sinks);
        }
        if self.is_service {
            write!(f, "service with clock {:+} s", self.skew_secs)?;
        } else {
            write!(f, "sidecar")?;
        }
        write!(f, " for {:?}, labels {:?}", self.components, self.labels)?;
        if self.labels.contains(LARGE) {
            write!(f, " (large from {})", self.large_from)?;
        }
        write!(f, ", sinks {:?}", self.sinks)
    }
}

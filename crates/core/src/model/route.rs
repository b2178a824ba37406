//! Route identifiers.

use std::{fmt, sync::Arc};

use serde::{Serialize, Serializer, ser::SerializeStruct};

use super::{canonical, event::EventKind};

/// Starts the matcher of a route for named events: `*` matches all names, and `*:<pattern>` some.
/// A label cannot contain it.
pub const NAMED_PREFIX: &str = "*";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RouteId {
    pub sink: Arc<str>,
    pub matcher: Arc<str>,
}

impl RouteId {
    pub fn new(sink: &str, matcher: &str) -> Self {
        Self {
            sink: sink.into(),
            matcher: matcher.into(),
        }
    }

    pub fn kind(&self) -> EventKind {
        if self.matcher.starts_with(NAMED_PREFIX) {
            EventKind::Named
        } else {
            EventKind::Change
        }
    }

    /// Returns the route as it is displayed for a row: an event's `name` replaces the pattern.
    pub fn for_event(&self, name: Option<&str>) -> Self {
        match (self.kind(), name) {
            (EventKind::Named, Some(name)) => Self::new(&self.sink, name),
            _ => self.clone(),
        }
    }

    /// Returns a short, stable hash, by which a row records that it was routed here.
    pub fn fingerprint(&self) -> i32 {
        let [a, b, c, d, ..] = canonical::digest(self.to_string().as_bytes());
        i32::from_be_bytes([a, b, c, d])
    }

    /// Parses `<sink>/<matcher>`. Sink names cannot contain a slash.
    pub fn parse(text: &str) -> Option<Self> {
        let (sink, matcher) = text.split_once('/')?;
        Some(Self::new(sink, matcher))
    }
}

/// Returns the events that a route's `matcher` stands for: a pattern of names, or a label.
pub fn events_of(matcher: &str) -> &str {
    matcher
        .strip_prefix(NAMED_PREFIX)
        .and_then(|rest| rest.strip_prefix(':'))
        .unwrap_or(matcher)
}

/// Removes the `unused` routes from a list that is displayed, unless that would leave none.
pub fn retain_used(routes: &mut Vec<RouteId>, unused: &[RouteId]) {
    if routes.iter().any(|route| !unused.contains(route)) {
        routes.retain(|route| !unused.contains(route));
    }
}

impl fmt::Display for RouteId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.sink, self.matcher)
    }
}

impl Serialize for RouteId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut route = serializer.serialize_struct("RouteId", 2)?;
        route.serialize_field("sink", &*self.sink)?;
        route.serialize_field("label", &*self.matcher)?;
        route.end()
    }
}

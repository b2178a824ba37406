//! The routes of a component that this process serves: each is one label to one sink, or messages by name to one sink.

use std::{fmt, sync::Arc};

use crate::{
    error::{BoxError, Error, Result},
    model::{
        clock::Term,
        route::{NAMES, RouteId},
        row::{Content, Row},
        sink::AMQP,
    },
    routing::{
        label::{Addressing, Label, caught, pattern},
        message::{Message, MessageType},
    },
    telemetry::metrics::Meters,
};

/// Every route of a component, by sink, and the labels of each in declared order.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    pub(crate) all: Vec<Route>,
}

/// What one sink is sent of a component under one label, or by names that fit one pattern.
#[derive(Clone)]
pub(crate) struct Route {
    pub(crate) id: RouteId,
    /// Makes its messages of changes; none where it carries messages by name alone.
    label: Option<Label>,
    /// Where its messages go, if that is RabbitMQ and depends on each of them.
    address: Option<Arc<Addressing>>,
    pub(crate) message_type: Arc<MessageType>,
    /// What was made before is not owed to it, in milliseconds since the epoch.
    pub(crate) from: Option<i64>,
    /// Whether its sink is given its rows in the order of their commits.
    pub(crate) is_ordered: bool,
}

impl fmt::Debug for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Route {}", self.id)
    }
}

/// Returns `true` if the route carries events called `name`.
///
/// Neither `name` nor the pattern in the route's label includes the component. Instances may know
/// one outbox under different component names, and must still agree on the routes of a row.
///
/// Each pattern of a sink is a route of its own. So if a pattern is added, rows owe it at once, also while replicas run that do not know it
/// yet: one route for all names would be done as soon as one of those had sent nothing.
pub(crate) fn carries(route: &RouteId, name: &str) -> bool {
    match route.label.strip_prefix(NAMES) {
        Some("") => true,
        Some(rest) => rest
            .strip_prefix(':')
            .is_some_and(|pattern| pattern::fits(pattern, name)),
        None => false,
    }
}

/// Whether a route carries all messages by name that another one to the same sink does.
fn covers(route: &RouteId, other: &RouteId) -> bool {
    let pattern = other.label.strip_prefix(NAMES);
    let pattern = pattern.and_then(|rest| rest.strip_prefix(':'));
    // The other pattern is read as a name: only a star fits its stars, since no text between two stars has one.
    route.sink == other.sink && pattern.is_some_and(|pattern| carries(route, pattern))
}

impl Route {
    pub(crate) fn new(
        sink: &Arc<str>,
        label: Option<Label>,
        address: Option<&Arc<Addressing>>,
        message_type: MessageType,
    ) -> Self {
        Self {
            id: RouteId {
                sink: sink.clone(),
                label: message_type.label.as_str().into(),
            },
            label,
            address: address.filter(|_| **sink == *AMQP).cloned(),
            message_type: Arc::new(message_type),
            from: None,
            is_ordered: false,
        }
    }

    /// Whether the row was made before anything was owed to this route. An id that the service has chosen may be older than its row.
    pub(crate) fn skips(&self, row: &Row) -> bool {
        self.from
            .is_some_and(|from| row.made() < from && row.pending < from)
    }

    /// The name under which it would publish an event: the label of a change, or the name of a message. None if it has nothing to do with
    /// such events. The label may still make no message of this change.
    pub(crate) fn name_of<'a>(&'a self, event: &'a Content) -> Option<&'a str> {
        match event {
            Content::Change(_) => self.label.as_ref().map(Label::name),
            Content::Named(named) => carries(&self.id, &named.name).then_some(&named.name),
        }
    }

    /// Whether it makes a message of an event.
    fn carries(&self, event: &Content) -> Result<bool, BoxError> {
        match (event, &self.label) {
            (Content::Change(_), Some(label)) => label.holds(event),
            _ => Ok(self.name_of(event).is_some()),
        }
    }

    /// The one place where a message is made of a row, to leave within `term`. There is none where the condition of the label does not hold.
    /// `is_whole` where the sink wants the whole event for a body, whatever the payload of the label.
    pub(crate) fn render(
        &self,
        row: &Arc<Row>,
        is_whole: bool,
        term: &Term,
    ) -> Result<Option<Message>, BoxError> {
        if !self.carries(&row.event)? {
            return Ok(None);
        }
        let payload = match (&row.event, &self.label) {
            (Content::Change(_), Some(label)) if !is_whole => label.payload_of(&row.event)?,
            _ => None,
        };
        let encoding = self.message_type.encoding;
        let body = caught(|| match (&payload, &row.event) {
            (Some(payload), _) => encoding.encode(payload),
            (None, event) if is_whole => encoding.encode_document(&event.clone().into_document()),
            (None, Content::Change(change)) => encoding.encode_document(&change.state),
            (None, Content::Named(named)) => encoding.encode(&named.payload),
        })?;
        let mut message = Message {
            id: row.id.to_string(),
            row: row.clone(),
            payload,
            body,
            route: match &row.event {
                Content::Change(_) => self.message_type.clone(),
                Content::Named(named) => Arc::new(self.message_type.named(&named.name)),
            },
            address: None,
            attempt: 1,
            is_replay: false,
            is_live: true,
            position: None,
            term: term.clone(),
        };
        if let Some(address) = &self.address {
            message.address = Some(Box::new(caught(|| address(&message))?));
        }
        Ok(Some(message))
    }
}

/// A set of a component's routes, a bit each in their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct RouteSet(u128);

impl RouteSet {
    /// The most routes there can be.
    pub(crate) const MOST: usize = u128::BITS as usize;

    /// Whatever there may be.
    pub(crate) fn every() -> Self {
        Self(u128::MAX)
    }

    /// One alone.
    pub(crate) fn of(index: usize) -> Self {
        Self(1 << index)
    }

    pub(crate) fn insert(&mut self, index: usize) {
        self.0 |= 1 << index;
    }

    pub(crate) fn contains(self, index: usize) -> bool {
        self.0 & (1 << index) != 0
    }

    pub(crate) fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(crate) fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub(crate) fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Their numbers, in declared order.
    pub(crate) fn iter(self) -> impl Iterator<Item = usize> {
        let mut left = self.0;
        std::iter::from_fn(move || {
            let next = left.trailing_zeros() as usize;
            left &= left.wrapping_sub(1);
            (next < Self::MOST).then_some(next)
        })
    }
}

/// By their numbers.
impl FromIterator<usize> for RouteSet {
    fn from_iter<I: IntoIterator<Item = usize>>(routes: I) -> Self {
        let mut set = Self::default();
        routes.into_iter().for_each(|route| set.insert(route));
        set
    }
}

impl Routes {
    /// The same, unless there are too many.
    pub(crate) fn bounded(self, component: String) -> Result<Self> {
        match self.all.len() {
            0..=RouteSet::MOST => Ok(self),
            count => Err(Error::Component {
                component,
                problem: format!(
                    "{count} labels to sinks, each counted once a sink; at most {}. A pattern that \
                     starts with `*` can count more than once: spell out the component",
                    RouteSet::MOST
                ),
            }),
        }
    }

    /// Serves those of the `registered` routes too that its own patterns cover: rows may owe them, or have dead letters of them, from before a pattern
    /// was made wider.
    pub(crate) fn adopt<'a>(&mut self, registered: impl Iterator<Item = &'a RouteId>) {
        for route in registered {
            let own = self.all.iter().find(|own| covers(&own.id, route));
            if let Some(own) = own
                && self.find(route).is_none()
                && self.all.len() < RouteSet::MOST
            {
                let adopted = Route {
                    id: route.clone(),
                    label: None,
                    ..own.clone()
                };
                self.all.push(adopted);
            }
        }
    }

    /// Those to one sink, to be changed.
    pub(crate) fn to_mut(&mut self, sink: &str) -> impl Iterator<Item = &mut Route> {
        let all = self.all.iter_mut();
        all.filter(move |route| &*route.id.sink == sink)
    }

    /// Those to one sink.
    pub(crate) fn to(&self, sink: &str) -> RouteSet {
        self.that(|route| &*route.id.sink == sink)
    }

    /// Those that are as `expected`.
    pub(crate) fn that(&self, expected: impl Fn(&Route) -> bool) -> RouteSet {
        let routes = self.all.iter().enumerate();
        let these = routes.filter(|(_, route)| expected(route));
        these.map(|(index, _)| index).collect()
    }

    /// The number of a route; none where it is not served here.
    pub(crate) fn find(&self, id: &RouteId) -> Option<usize> {
        self.all.iter().position(|route| route.id == *id)
    }

    /// Whether a route makes no message of an event, as far as it is known here. What a label makes of a change does not depend on the sink.
    pub(crate) fn makes_nothing(&self, route: &RouteId, event: &Content) -> bool {
        if route.kind() != event.kind() {
            return true;
        }
        match event {
            Content::Named(named) => !carries(route, &named.name),
            Content::Change(_) => {
                let mut alike = self.all.iter().filter(|one| one.id.label == route.label);
                let first = alike.next();
                first.is_some_and(|route| matches!(route.carries(event), Ok(false)))
            }
        }
    }

    /// `<namespace>.<name>`; nothing where there is no route.
    pub(crate) fn component(&self) -> &str {
        let first = self.all.first();
        first.map_or("", |first| &first.message_type.component)
    }

    /// Handles for what becomes of the messages to one sink, the labels numbered as the routes are.
    pub(crate) fn meters(&self, sink: &str) -> Meters {
        let of_sink = |route: &Route| *route.id.sink == *sink;
        let labels = self.all.iter();
        let labels = labels.map(|route| of_sink(route).then_some(&*route.id.label));
        Meters::new(self.component(), sink, labels)
    }

    /// Those that carry changes, or messages by name, whichever an event is: it owes no others. All where there is none of these, so that
    /// somebody sees to an event that nobody wants.
    pub(crate) fn concerning(&self, event: &Content) -> RouteSet {
        let concerned = self.that(|route| route.id.kind() == event.kind());
        match concerned.is_empty() {
            true => RouteSet::every(),
            false => concerned,
        }
    }

    /// Their ids.
    pub(crate) fn ids(&self, these: RouteSet) -> Vec<RouteId> {
        let ids = these.iter().filter_map(|index| self.all.get(index));
        ids.map(|route| route.id.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wider_pattern_covers_a_narrower_one() {
        let covers = |label: &str, other: &str| {
            covers(&RouteId::new("hook", label), &RouteId::new("hook", other))
        };
        assert!(covers("*", "*:placed"));
        assert!(covers("*:p*", "*:placed"));
        assert!(covers("*:order.*d", "*:order.*.pla*d"));
        assert!(!covers("*:placed", "*:p*"));
        assert!(!covers("*:order.*d", "*:order.*"));
        assert!(!covers("*:*.placed", "*"));
        assert!(!covers("*", "placed"), "a change");
    }

    #[test]
    fn a_set_is_listed_in_order() {
        assert_eq!(RouteSet::default().iter().count(), 0);
        let set = RouteSet::from_iter([127, 0, 64]);
        assert_eq!(set.iter().collect::<Vec<_>>(), [0, 64, 127]);
        assert_eq!(RouteSet::every().iter().count(), RouteSet::MOST);
    }
}

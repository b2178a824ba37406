//! The routes that this instance serves for a component.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use crate::{
    error::{BoxError, Error, Result},
    model::{
        canonical::short_digest,
        entity_fields::EntityFields,
        event::EventKind,
        payload::to_shared,
        raw_event::{RawEvent, to_raw},
        route::{NAMED_PREFIX, RouteId},
        row::Row,
        sink::Order,
        transition::Attempt,
    },
    routing::{
        address::Address,
        envelope,
        format::Renderer,
        label::{Label, pattern},
        message::{Message, MessageType},
        tenant::Tenant,
    },
    telemetry::metrics::SinkMetrics,
    util::{clock::LeaseDeadline, panic::catch_panic},
};

/// A component's routes, grouped by sink, with labels in declaration order.
#[derive(Debug, Default)]
pub struct Routes {
    pub list: Vec<Route>,
    /// A digest of the component's declaration, or `None` if the outbox was discovered.
    pub declaration: Option<String>,
    pub entity_fields: EntityFields,
}

/// A route, with what is needed to select and render its events.
#[derive(Clone)]
pub struct Route {
    pub id: RouteId,
    /// `None` for a route of named events.
    label: Option<Label>,
    pub message_type: Arc<MessageType>,
    pub order: Order,
    /// The [digest](Renderer::digest) of the sink's filter and format.
    pub sink_digest: Option<String>,
}

impl fmt::Debug for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Route {}", self.id)
    }
}

/// Returns `true` if the route carries events called `name`.
///
/// Neither `name` nor the pattern in the route's matcher includes the component. Instances may know
/// one outbox under different component names, and must still agree on the routes of a row.
///
/// Each pattern is a separate route, so a new pattern stays outstanding during a rolling deploy.
/// With a shared route, an older instance would complete the delivery without sending anything.
pub fn matches_name(route: &RouteId, name: &str) -> bool {
    &*route.matcher == NAMED_PREFIX
        || name_pattern(route).is_some_and(|pattern| pattern::matches(pattern, name))
}

/// Returns the pattern of a route that carries only some named events.
fn name_pattern(route: &RouteId) -> Option<&str> {
    route.matcher.strip_prefix(NAMED_PREFIX)?.strip_prefix(':')
}

/// Returns `true` if `route` can carry the event called `name`, or else an entity change. Does not
/// evaluate the condition of a label.
pub fn carries(route: &RouteId, name: Option<&str>) -> bool {
    match name {
        Some(name) => matches_name(route, name),
        None => route.kind() == EventKind::Change,
    }
}

/// Returns `true` if `route` carries every named event that `other` carries to the same sink.
pub fn covers(route: &RouteId, other: &RouteId) -> bool {
    // Matching `other`'s pattern as a name is sound, because only a `*` can match a literal `*`.
    route.sink == other.sink
        && name_pattern(other).is_some_and(|pattern| matches_name(route, pattern))
}

impl Route {
    pub(crate) fn new(sink: &Arc<str>, label: Option<Label>, message_type: MessageType) -> Self {
        Self {
            id: RouteId {
                sink: sink.clone(),
                matcher: message_type.event_name.clone(),
            },
            label,
            message_type: Arc::new(message_type),
            order: Order::None,
            sink_digest: None,
        }
    }

    /// Returns the event name that this route would publish `event` under, if any. Does
    /// not evaluate the label's condition.
    pub fn event_name<'a>(&'a self, event: &'a RawEvent) -> Option<&'a str> {
        match event.name() {
            None => self.label.as_ref().map(Label::name),
            Some(name) => matches_name(&self.id, name).then_some(name),
        }
    }

    pub(crate) fn matches(&self, event: &RawEvent) -> Result<bool, BoxError> {
        match (event.kind(), &self.label) {
            (EventKind::Change, Some(label)) => {
                label.matches(event, &self.message_type.entity_fields)
            }
            _ => Ok(self.event_name(event).is_some()),
        }
    }

    /// Renders `row` for the given attempt. A panic is an error.
    pub fn render(
        &self,
        row: &Arc<Row>,
        renderer: &Renderer,
        attempt: Attempt,
        deadline: &LeaseDeadline,
    ) -> Result<Rendering, BoxError> {
        catch_panic(|| {
            if !self.matches(&row.event)? {
                return Ok(Rendering::Unmatched);
            }
            let mut message = self.unaddressed_message(row, renderer, attempt, deadline)?;

            // The filter goes first, because the templates may need fields that it checks for.
            if let Some(filter) = &renderer.filter
                && !filter.matches(&message)?
            {
                return Ok(Rendering::Filtered);
            }

            message.address = renderer.format.address(&message)?;
            if message.has_toa_envelope {
                message.body = envelope::wrap(&message)?;
            }
            Ok(Rendering::Message(message))
        })
    }

    /// Encodes the body of `row`, and returns the message that the sink's filter and templates
    /// are evaluated on. It has no address or envelope yet.
    fn unaddressed_message(
        &self,
        row: &Arc<Row>,
        renderer: &Renderer,
        attempt: Attempt,
        deadline: &LeaseDeadline,
    ) -> Result<Message, BoxError> {
        let event = &row.event;
        let encoding = renderer.format.encoding;

        // A label, such as `created`, can define its own payload for an entity change. That does
        // not apply to named events, or to a sink that wants the whole event (`full_event`).
        let custom_payload = match (event.kind(), &self.label) {
            (EventKind::Change, Some(label)) if !renderer.full_event => {
                label.render_payload(event, &self.message_type.entity_fields)?
            }
            _ => None,
        };
        let payload = custom_payload.as_ref().map(to_raw).transpose()?;

        let body = if let Some(payload) = &payload {
            to_shared(encoding.encode_raw(payload.as_raw_bson_ref())?)
        } else if renderer.full_event {
            to_shared(encoding.encode_full_event(event)?)
        } else {
            encoding.encode_payload(event)?
        };

        // By default, events that come from the Toa framework, or from a component that was
        // migrated from it, keep the envelope that its consumers expect.
        let is_from_toa = row.is_toa_managed || self.message_type.was_taken_over;
        let row_id = row.id.to_string();
        Ok(Message {
            sink: self.id.sink.clone(),
            row_id: match &self.message_type.tenant {
                Some(tenant) => tenant.qualify(&row_id),
                None => row_id,
            },
            row: row.clone(),
            payload: payload.map(Arc::new),
            body,
            is_full_event: renderer.full_event,
            encoding,
            has_toa_envelope: renderer.format.envelope.is_toa(is_from_toa),
            message_type: self.message_type.clone(),
            address: Address::default(),
            partition: None,
            entity: OnceLock::new(),
            // The row counts past attempts, and the message has the number of this one.
            attempt: attempt.attempts.saturating_add(1),
            replays: attempt.replays,
            // Later stages set these fields, as far as they apply to the sink.
            is_ordered: false,
            is_in_run: false,
            is_waiting: false,
            has_had_consumer: false,
            position: None,
            deadline: deadline.clone(),
        })
    }

    /// Renders `row` as for a first attempt, for a message that no sink will send.
    pub fn preview(&self, row: &Arc<Row>, renderer: &Renderer) -> Result<Rendering, BoxError> {
        self.render(row, renderer, Attempt::default(), &LeaseDeadline::Never)
    }
}

/// What a route makes of a row.
#[expect(
    clippy::large_enum_variant,
    reason = "it is never stored, and a box would cost an allocation per message"
)]
pub enum Rendering {
    Message(Message),
    /// The label's condition is false, or the route carries other events.
    Unmatched,
    /// The sink's filter is false.
    Filtered,
}

/// A bit set of indexes into [`Routes::list`]. Only a relay uses it, after [`Routes::check_limit`].
/// Other code works with ids, because it may see an outbox that has too many routes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RouteSet(u128);

impl RouteSet {
    pub const CAPACITY: usize = u128::BITS as usize;

    pub fn all() -> Self {
        Self(u128::MAX)
    }

    pub fn single(index: usize) -> Self {
        Self(1 << index)
    }

    pub fn insert(&mut self, index: usize) {
        self.0 |= 1 << index;
    }

    pub fn contains(self, index: usize) -> bool {
        self.0 & (1 << index) != 0
    }

    pub fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub fn difference(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Yields the indexes in ascending order.
    pub fn iter(self) -> impl Iterator<Item = usize> {
        let mut bits = self.0;
        std::iter::from_fn(move || {
            let next = bits.trailing_zeros() as usize;
            // Clears the lowest set bit.
            bits &= bits.wrapping_sub(1);
            (next < Self::CAPACITY).then_some(next)
        })
    }
}

impl FromIterator<usize> for RouteSet {
    fn from_iter<I: IntoIterator<Item = usize>>(routes: I) -> Self {
        routes.into_iter().map(Self::single).collect()
    }
}

/// Collects the union of the sets.
impl FromIterator<Self> for RouteSet {
    fn from_iter<I: IntoIterator<Item = Self>>(sets: I) -> Self {
        sets.into_iter().fold(Self::default(), Self::union)
    }
}

/// Fails if `count` routes of one outbox are more than a [`RouteSet`] holds.
pub fn check_route_count(component: String, count: usize) -> Result<()> {
    if count <= RouteSet::CAPACITY {
        return Ok(());
    }

    Err(Error::component(
        component,
        format!(
            "its sinks need {count} routes, expected at most {}; a sink needs one for each label \
             and each pattern that it selects, so by default 4; use fewer sinks, or name only the \
             events that each needs in `events`",
            RouteSet::CAPACITY
        ),
    ))
}

impl Routes {
    /// Fails if there are more routes than a [`RouteSet`] holds.
    pub fn check_limit(&self, component: String) -> Result<()> {
        check_route_count(component, self.list.len())
    }

    pub fn for_sink_mut(&mut self, sink: &str) -> impl Iterator<Item = &mut Route> {
        self.list
            .iter_mut()
            .filter(move |route| &*route.id.sink == sink)
    }

    pub fn ids_for_sink(&self, sink: &str) -> Vec<RouteId> {
        self.list
            .iter()
            .filter(|route| &*route.id.sink == sink)
            .map(|route| route.id.clone())
            .collect()
    }

    pub fn for_sink(&self, sink: &str) -> RouteSet {
        self.select(|route| &*route.id.sink == sink)
    }

    pub fn select(&self, predicate: impl Fn(&Route) -> bool) -> RouteSet {
        (0..self.list.len())
            .filter(|&index| predicate(&self.list[index]))
            .collect()
    }

    pub fn index_of(&self, id: &RouteId) -> Option<usize> {
        self.list.iter().position(|route| route.id == *id)
    }

    pub fn is_declared(&self) -> bool {
        self.declaration.is_some()
    }

    /// Returns a digest that differs between instances that would route or identify a row
    /// differently, or `None` for a discovered outbox with the default field names and no tenant.
    pub(crate) fn digest(&self) -> Option<String> {
        let component = if self.is_declared() {
            self.declaration.clone()
        } else {
            let is_renamed = self.entity_fields != EntityFields::default();
            is_renamed.then(|| short_digest(&self.entity_fields.to_string()))
        };

        match self.tenant() {
            Some(tenant) => Some(short_digest(&format!("{component:?}{tenant}"))),
            None => component,
        }
    }

    /// Makes the messages of every route those of `tenant`.
    pub fn set_tenant(&mut self, tenant: &Tenant) {
        for route in &mut self.list {
            Arc::make_mut(&mut route.message_type).tenant = Some(tenant.clone());
        }
    }

    pub fn tenant(&self) -> Option<&Tenant> {
        self.list.first()?.message_type.tenant.as_ref()
    }

    pub fn component(&self) -> &str {
        self.list
            .first()
            .map_or("", |route| &route.message_type.component)
    }

    /// Creates the metric handles for `sink`, indexed like the routes. Labels get counters
    /// only if the store `has_entities`.
    pub fn metrics(&self, sink: &str, has_entities: bool) -> SinkMetrics {
        let has_counters =
            |route: &Route| has_entities && *route.id.sink == *sink && route.label.is_some();
        let labels = self
            .list
            .iter()
            .map(|route| has_counters(route).then_some(&*route.id.matcher));
        SinkMetrics::new(self.component(), sink, labels)
    }

    /// Returns the routes for the event's kind. If there are none, returns all routes, so that an
    /// instance still picks up the row and completes it.
    pub fn candidates(&self, event: &RawEvent) -> RouteSet {
        let routes = self.select(|route| route.id.kind() == event.kind());
        if routes.is_empty() {
            RouteSet::all()
        } else {
            routes
        }
    }

    pub fn ids(&self, set: RouteSet) -> Vec<RouteId> {
        set.iter()
            .filter_map(|index| self.list.get(index))
            .map(|route| route.id.clone())
            .collect()
    }
}

#[cfg(any(test, feature = "test-util"))]
pub mod fixtures;
#[cfg(test)]
mod tests;

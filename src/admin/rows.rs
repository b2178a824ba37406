//! Rows: those that are looked for, all of them or a page, and what became of one.

use std::{collections::BTreeSet, sync::Arc};

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use bson::{Bson, Document, RawDocument};
use futures::{StreamExt, TryStreamExt};
use serde::Serialize;
use serde_json::{Value, json};

use super::{
    Collection, Date, Outboxes,
    diff::{Change, changes},
    sinks::Unserved,
};
use crate::{
    error::Result,
    model::{
        clock::Term,
        route::RouteId,
        row::Row,
        sink::{AMQP, IssueScope},
    },
    routing::message::Message,
    store::{
        Attempt,
        inspect::{Filter, Found, Glance, Merged, RouteState, WINDOW, ids},
        members::snapshot::Census,
        registry::{Known, Registry, Served},
    },
};

/// Streams the rows of `collections` that match `filter`, in time order.
pub(crate) async fn search<'a: 'f, 'f>(
    collections: &'a [Collection],
    known: &Known,
    filter: &'f Filter,
) -> Result<Merged<'f, (&'a Collection, Found)>> {
    let mut streams = Vec::new();
    for collection in collections {
        let feeds_sink = filter.sink.as_ref().is_none_or(|name| {
            known
                .of(collection.name())
                .any(|sink| sink.sink == *name && !sink.is_leaving())
        });
        for stream in collection
            .store
            .query(&collection.component.id(), filter, feeds_sink)
            .await?
        {
            streams.push(stream.map_ok(move |found| (collection, found)).boxed());
        }
    }
    let limit = filter.max_rows().map_or(u64::MAX, u64::from);
    Merged::new(streams, |(_, found)| filter.sort_key(&found.row), limit).await
}

/// How many rows are on a page.
const ON_A_PAGE: usize = 100;

/// How many pages there are at most: each costs as much as all pages before it together.
pub(crate) const PAGES: usize = WINDOW / ON_A_PAGE;

/// One page of a search.
#[derive(Serialize)]
pub(crate) struct Page {
    pub(crate) rows: Vec<Found>,
    /// Whether another page follows.
    pub(crate) more: bool,
}

/// Returns page `number` of the rows that match `filter`. Pages count from zero to [`PAGES`].
pub(crate) async fn page(
    collections: &[Collection],
    known: &Known,
    filter: &Filter,
    number: usize,
) -> Result<Page> {
    let filter = Filter {
        // One extra row shows whether another page follows.
        limit: u32::try_from((number + 1) * ON_A_PAGE + 1).unwrap_or(u32::MAX),
        is_bounded: true,
        ..filter.clone()
    };
    let (mut matches, mut rows) = (search(collections, known, &filter).await?, Vec::new());
    while let Some((_, found)) = matches.next().await? {
        rows.push(found);
    }
    let mut rows = rows.split_off(rows.len().min(number * ON_A_PAGE));
    let more = rows.len() > ON_A_PAGE;
    rows.truncate(ON_A_PAGE);
    Ok(Page { rows, more })
}

/// What became of a row on its way to one sink by one label.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Delivery {
    #[serde(flatten)]
    pub(crate) route: RouteId,
    pub(crate) state: State,
    #[serde(flatten)]
    pub(crate) attempt: Attempt,
    /// When it may be tried next.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) due: Option<Date>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) dead_at: Option<Date>,
    /// Why the last attempt failed, or why it is not owed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
    /// Where no replica serves the label: in how long it is given up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) given_up_in_seconds: Option<u64>,
    /// The trouble that replicas have with the exchange of the message, such as that it has no queue; or, while the message is owed, with its
    /// sink.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) trouble: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum State {
    /// Nothing is owed any more.
    #[serde(rename = "delivered")]
    Done,
    #[serde(rename = "outstanding")]
    Owed,
    Dead,
    /// It never was.
    Skipped,
}

impl State {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Done => "delivered",
            Self::Owed => "outstanding",
            Self::Dead => "dead",
            Self::Skipped => "skipped",
        }
    }
}

const UNMET: &str = "its condition does not hold";
const NEWER: &str = "the row was done before the label was registered";

impl Delivery {
    fn new(route: &RouteId, state: State, attempt: Attempt, error: Option<&str>) -> Self {
        Self {
            route: route.clone(),
            state,
            attempt,
            due: None,
            dead_at: None,
            error: error.map(str::to_owned),
            given_up_in_seconds: None,
            trouble: None,
        }
    }

    fn owed(owed: &crate::store::Owed) -> Self {
        let error = owed.error.as_deref();
        Self {
            due: owed.due.map(Date),
            ..Self::new(&owed.route, State::Owed, owed.attempt, error)
        }
    }

    fn dead(dead: &crate::store::Dead) -> Self {
        Self {
            dead_at: Some(dead.at),
            ..Self::new(&dead.route, State::Dead, dead.attempt, Some(&dead.error))
        }
    }

    /// Why the last attempt failed, and what is wrong where the message goes, if that is not the same.
    pub(crate) fn reasons(&self) -> impl Iterator<Item = &String> {
        let trouble = self.trouble.iter();
        let trouble = trouble.filter(|&trouble| Some(trouble) != self.error.as_ref());
        self.error.iter().chain(trouble)
    }
}

/// A row with all that is known of it.
pub(crate) struct Explained {
    pub(crate) component: String,
    /// `<database>.<collection>`.
    pub(crate) place: String,
    pub(crate) collection: String,
    /// When it was written, by its id.
    pub(crate) written: Option<Date>,
    /// As it is stored.
    pub(crate) row: Value,
    /// Why nobody can publish it.
    pub(crate) problem: Option<String>,
    /// By route: what became of it, and what its message is.
    pub(crate) routes: Vec<(Delivery, Made)>,
}

/// What a label makes of a row.
pub(crate) enum Made {
    Message(Box<Message>),
    Nothing,
    /// It cannot be rendered.
    Failed(String),
    /// The label is not known here.
    Unknown,
    /// It is not to be shown.
    Hidden,
}

/// The rows that may be meant by an id as it is shown.
pub(crate) async fn explain(outboxes: &Outboxes, id: &str) -> Result<Vec<Explained>> {
    let (wanted, database) = (ids(id), &outboxes.database);
    let known = Registry::new(database).look().await?;
    let census = Census::take(database).await?;
    let mut explained = Vec::new();
    for collection in &outboxes.collections {
        for row in collection.store.with_ids(&wanted).await? {
            explained.push(one(collection, &row, &known, &census));
        }
    }
    Ok(explained)
}

fn one(collection: &Collection, raw: &RawDocument, known: &Known, census: &Census) -> Explained {
    let name = collection.name();
    let group = census.group_of(name).unwrap_or_default();
    let decoded = collection.store.decode(raw);
    let decoded = decoded.ok().map(|(row, _)| Arc::new(row));
    let glance = Glance::of(raw);
    let mut became = Vec::new();
    if let Some(row) = &decoded {
        let mut routes = routes(collection, &glance, known);
        routes.retain(|route| route.kind() == row.event.kind());
        for route in routes {
            let made = make(collection, row, &route);
            let served = known.served(name, &route);
            let mut delivery = delivery(&glance, &route, &made, served);
            delivery.trouble = trouble(&delivery, &made, known, name);
            let served = served.filter(|_| delivery.state == State::Owed);
            let unserved = served.and_then(|served| Unserved::of(served, name, &group, census));
            delivery.given_up_in_seconds = unserved.map(|label| label.given_up_in_seconds);
            became.push((delivery, made));
        }
    }
    Explained {
        component: collection.component.id(),
        place: collection.store.name(),
        collection: name.to_owned(),
        written: decoded.as_ref().and_then(|row| row.id.time().map(Date)),
        row: match Document::try_from(raw) {
            Ok(row) => Bson::Document(row).into_relaxed_extjson(),
            Err(error) => Value::String(format!("unreadable BSON: {error}")),
        },
        problem: collection.store.problem(raw),
        routes: became,
    }
}

/// The trouble that replicas have with the exchange or the sink of a message.
fn trouble(delivery: &Delivery, made: &Made, known: &Known, collection: &str) -> Option<String> {
    let is_owed = delivery.state == State::Owed;
    let paused = known.paused.get(&*delivery.route.sink).filter(|_| is_owed);
    if let Some(pause) = paused {
        return Some(format!("it is paused: {}", pause.reason));
    }
    let exchange = match made {
        Made::Message(message) => exchange(delivery, message),
        _ => None,
    };
    let mut troubles = known.troubles(collection, &delivery.route.sink);
    let trouble = troubles.find(|trouble| match &trouble.scope {
        IssueScope::Sink => is_owed,
        IssueScope::Exchange(name) | IssueScope::Dropping(name) => Some(&**name) == exchange,
    })?;
    Some(trouble.reason.clone())
}

/// Every route that the row may be owed to, as far as anybody knows: those that are configured here in declared order, and then the others.
fn routes(collection: &Collection, row: &Glance, known: &Known) -> Vec<RouteId> {
    let registered = known.of(collection.name()).flat_map(|sink| &sink.routes);
    let registered: BTreeSet<&RouteId> = registered.map(|served| &served.route).collect();
    let own = collection.routes.all.iter().map(|route| &route.id);
    // Whoever registers labels knows better than what is configured here.
    let own = own.filter(|route| registered.is_empty() || registered.contains(route));
    let own: Vec<&RouteId> = own.collect();
    let owed = row.owed.iter().flatten().map(|owed| &owed.route);
    let dead = row.dead.iter().map(|dead| &dead.route);
    let others: BTreeSet<&RouteId> = registered.into_iter().chain(owed).chain(dead).collect();
    let others = others.into_iter().filter(|route| !own.contains(route));
    own.iter().copied().chain(others).cloned().collect()
}

/// What a label makes of a row, whichever sink it is for: the same, but for the name of the sink.
pub(super) fn make(collection: &Collection, row: &Arc<Row>, id: &RouteId) -> Made {
    let routes = &collection.routes;
    let named = || routes.all.iter().find(|route| route.id.label == id.label);
    let same = routes.all.iter().find(|route| route.id == *id);
    let Some(route) = same.or_else(named) else {
        return Made::Unknown;
    };
    match route.render(row, false, &Term::Endless) {
        Ok(Some(message)) => Made::Message(Box::new(message)),
        Ok(None) => Made::Nothing,
        Err(unrendered) => Made::Failed(unrendered.to_string()),
    }
}

fn delivery(row: &Glance, route: &RouteId, made: &Made, served: Option<&Served>) -> Delivery {
    let untried = |state, why| Delivery::new(route, state, Attempt::default(), why);
    match row.state(route) {
        RouteState::Dead(dead) => Delivery::dead(dead),
        _ if matches!(made, Made::Nothing) => untried(State::Skipped, Some(UNMET)),
        RouteState::Owed(owed) => Delivery::owed(owed),
        RouteState::Untried => Delivery {
            due: row.pending,
            ..untried(State::Owed, None)
        },
        RouteState::Done => match row.published_at.zip(served) {
            Some((done, served)) if done < served.since.into() => {
                untried(State::Skipped, Some(NEWER))
            }
            _ => untried(State::Done, None),
        },
    }
}

impl Explained {
    /// What the event has changed; none where it is no change of a record.
    pub(crate) fn changes(&self) -> Option<Vec<Change>> {
        let event = self.row.get("event")?;
        let before = event.get("origin").unwrap_or(&Value::Null);
        Some(changes(before, event.get("state")?))
    }

    /// The id of the trace that the event is a part of, as `traceparent` has it.
    pub(crate) fn trace(&self) -> Option<&str> {
        let parent = self.row.get("headers")?.get("traceparent")?.as_str()?;
        parent.split('-').nth(1)
    }

    /// The same without what the event and its messages hold.
    pub(crate) fn without_payloads(mut self) -> Self {
        if let Some(row) = self.row.as_object_mut() {
            row.remove("event");
        }
        for (_, made) in &mut self.routes {
            if matches!(made, Made::Message(_) | Made::Failed(_)) {
                *made = Made::Hidden;
            }
        }
        self
    }

    pub(crate) fn json(&self) -> Value {
        let message = |(delivery, made): &(Delivery, Made)| {
            let mut shown = json!({
                "route": delivery.route.to_string(),
                "delivery": delivery,
            });
            match made {
                Made::Message(message) => {
                    shown["exchange"] = json!(exchange(delivery, message));
                    shown["properties"] = properties(message);
                    shown["body"] = body(message);
                }
                Made::Nothing => shown["skipped"] = json!(UNMET),
                Made::Failed(problem) => shown["problem"] = json!(problem),
                Made::Unknown | Made::Hidden => {}
            }
            shown
        };
        let messages = self.routes.iter().map(message);
        json!({
            "component": self.component,
            "collection": self.collection,
            "row": self.row,
            "problem": self.problem,
            "messages": messages.collect::<Vec<_>>(),
        })
    }
}

/// Where it goes, where that is the broker.
pub(crate) fn exchange<'a>(delivery: &Delivery, message: &'a Message) -> Option<&'a str> {
    (*delivery.route.sink == *AMQP).then_some(&message.route.exchange)
}

/// As AMQP names them.
pub(crate) fn properties(message: &Message) -> Value {
    let (route, address) = (&message.route, message.address.as_deref());
    let headers = message.amqp_headers().unwrap_or_default();
    let headers = Bson::Document(headers).into_relaxed_extjson();
    json!({
        "message_id": message.id,
        "type": route.label,
        "app_id": route.component,
        "content_type": route.encoding.content_type(),
        "timestamp": message.time(),
        "delivery_mode": 2,
        "exchange_type": route.exchange_type.name(),
        "routing_key": address.map_or("", |address| &address.key),
        "priority": address.and_then(|address| address.priority),
        "expiration": address.and_then(|address| address.expiration.map(|wait| wait.as_millis())),
        "headers": headers,
        "mandatory": route.mandatory,
    })
}

/// What it carries; base64 where it is not JSON.
pub(crate) fn body(message: &Message) -> Value {
    serde_json::from_slice(&message.body).unwrap_or_else(|_| BASE64.encode(&message.body).into())
}

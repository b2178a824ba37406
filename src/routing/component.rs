//! What the user declares of a component, and the routes that follow from it.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
    sync::Arc,
};

use crate::{
    error::{BoxError, Error, Result},
    model::{route::NAMED_PREFIX, row::event_name_error, sink::AMQP},
    routing::{
        label::{
            AddressFn, Encoding, Label,
            address::{Address, ExchangeType},
            pattern::{self, Coverage},
        },
        message::{LABEL_PLACEHOLDER, Message, MessageType},
        redact::Redact,
        routes::{Route, Routes},
    },
};

/// The most labels of one component.
const MAX_LABELS: usize = 64;

/// By how many letters the name of a label is misspelt at the most. What differs by more is another name.
const MAX_TYPO_DISTANCE: usize = 2;

/// One entity collection and the events that are published of it.
///
/// ```
/// use toa_outbox::{Component, Label};
///
/// let pots = Component::new("tea", "pots");
/// let boiled = Label::new("boiled").when(|change| Ok(change.state.get_i32("temperature")? >= 100));
/// let only_boiled = Component::new("tea", "pots").labels([boiled]);
/// ```
#[derive(Clone)]
pub struct Component {
    namespace: String,
    name: String,
    collection: Option<String>,
    outbox: Option<String>,
    /// The properties that all messages of the component share, with a template for the name of the exchange.
    message_defaults: MessageType,
    address: Option<Arc<AddressFn>>,
    labels: Vec<Label>,
    pub(crate) integrity: bool,
    pub(crate) redactions: Vec<Redact>,
}

/// As it is shown to operators.
impl fmt::Debug for Component {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Component {}", self.to_json())
    }
}

impl Component {
    /// A component `<namespace>.<name>`, whose changes are published as `created`, `updated` and `deleted` unless
    /// [`labels`](Self::labels) says otherwise. Its entities are in the collection `<namespace>_<name>`.
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
            collection: None,
            outbox: None,
            message_defaults: MessageType {
                exchange: "{namespace}.{name}.{label}".into(),
                ..MessageType::default()
            },
            address: None,
            labels: Label::defaults().into(),
            integrity: false,
            redactions: Vec::new(),
        }
    }

    /// The collection its entities are in. Default `<namespace>_<name>`.
    pub fn collection(mut self, name: impl Into<String>) -> Self {
        self.collection = Some(name.into());
        self
    }

    /// The collection its rows are in. Default `<collection>_outbox`.
    pub fn outbox(mut self, name: impl Into<String>) -> Self {
        self.outbox = Some(name.into());
        self
    }

    /// Publishes changes under these labels, at most 64, each name once. Default [`Label::system`]. Messages that are
    /// [sent by name](crate::Event::named) need none.
    pub fn labels(mut self, labels: impl IntoIterator<Item = Label>) -> Self {
        self.labels = labels.into_iter().collect();
        self
    }

    /// How message bodies are encoded. Default [`Encoding::Json`].
    pub fn encoding(mut self, encoding: Encoding) -> Self {
        self.message_defaults.encoding = encoding;
        self
    }

    /// The name of a label's exchange, with `{namespace}`, `{name}` and `{label}` filled in. Default
    /// `{namespace}.{name}.{label}`.
    pub fn exchange(mut self, template: impl Into<String>) -> Self {
        self.message_defaults.exchange = template.into();
        self
    }

    /// The type of its exchanges. Default [`ExchangeType::Fanout`].
    pub fn exchange_type(mut self, exchange_type: ExchangeType) -> Self {
        self.message_defaults.exchange_type = exchange_type;
        self
    }

    /// The routing key of each message, and the rest of its address. Default an empty key. Where it fails, that message alone waits.
    pub fn address(
        mut self,
        address: impl Fn(&Message) -> Result<Address, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.address = Some(Arc::new(address));
        self
    }

    /// Whether a message that no queue takes counts as not sent, and waits. Default no: an exchange
    /// without a queue accepts.
    pub fn mandatory(mut self, mandatory: bool) -> Self {
        self.message_defaults.mandatory = mandatory;
        self
    }

    /// Adds a header to every message that goes to RabbitMQ. It takes the place of one that the [event](crate::Event::header) has by the same name.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.message_defaults
            .headers
            .insert(name.into(), value.into());
        self
    }

    /// Whether its messages are [CloudEvents](https://cloudevents.io) on RabbitMQ, in the binary mode: the body stays as it is, and headers such as
    /// `cloudEvents:type` describe it. Default no.
    pub fn cloud_events(mut self, cloud_events: bool) -> Self {
        self.message_defaults.cloud_events = cloud_events;
        self
    }

    /// Whether rows are written with a digest of their event, default no. A row whose event was changed since, by whoever, is not sent, nor does it delay another: it is
    /// reported by its id, as one that cannot be read.
    ///
    /// A digest that a row has is checked by whoever reads it, also where this says no. A row that has none is sent all the
    /// same: it was written before, by a replica of an earlier version maybe. In the file of the program, which writes no
    /// rows, `integrity = true` says that it is not sent; so that comes last, once all that write have it and what they wrote before is
    /// published.
    ///
    /// It shows mistakes, not malice: whoever may write the row can write its digest.
    ///
    /// # The digest
    ///
    /// In the row's field `digest`, as binary of subtype 0, stand the 32 bytes of the SHA-256 of the event's canonical form. That is the
    /// [BSON](https://bsonspec.org) of the document `{ input, origin, state, trailers }`, in which
    ///
    /// - all four are there, null where there is nothing, and nothing else is that may stand in the row's `event`; of a message that is sent by
    ///   name it is `{ key, name, payload }`;
    /// - `headers` of the row are there besides, where there are any;
    /// - the keys of every document, at every depth, in arrays and in the scope of code too, are in ascending order of their UTF-8 bytes, and
    ///   each is there once;
    /// - arrays keep their order;
    /// - no value is converted: an int32, an int64, a double and a decimal of the same number are four values, 0.0 and -0.0 are
    ///   two.
    ///
    /// So a writer in another language sorts the keys, encodes with the BSON library it has, and hashes. It has to hash the types that
    /// are stored: a number that its driver stores as an int32 is none of another type.
    ///
    /// The digest of `{ input: "in", origin: null, state: { _id: 1, material: "clay" }, trailers: null }`, where 1 is an int32, is
    /// `192300bca9ac2e0ba0cd0ff75caf0f31eff733a58524c3f3f701cdb05f8d9800`.
    pub fn integrity(mut self, integrity: bool) -> Self {
        self.integrity = integrity;
        self
    }

    /// Adds what of an event is dropped, or replaced by a digest, before its row is written: whatever is then published of it,
    /// at once or later, goes without, and so do conditions and payloads of labels. The entity is stored as it is, and
    /// the entity helpers return it so.
    ///
    /// ```
    /// use toa_outbox::{Component, Redact};
    ///
    /// let orders = Component::new("tea", "orders").redact([
    ///     Redact::dropped("state.card"),
    ///     Redact::digested("state.email").key("a secret of at least 16 bytes"),
    /// ]);
    /// ```
    ///
    /// A path that cannot be used is an [`Error::Component`] when the outbox is opened.
    pub fn redact(mut self, rules: impl IntoIterator<Item = Redact>) -> Self {
        self.redactions.extend(rules);
        self
    }

    /// What the rows in `collection` are of, where nobody has declared it: `tea_pots_outbox` are those of
    /// `tea.pots`, `pots_outbox` in a database `tea` too. None if it is no outbox collection.
    pub(crate) fn from_outbox(database: &str, collection: &str) -> Option<Self> {
        let entities = collection.strip_suffix("_outbox")?;
        let parts = entities.split_once('_');
        let parts = parts.filter(|(namespace, name)| !namespace.is_empty() && !name.is_empty());
        let (namespace, name) = parts.unwrap_or((database, entities));
        (!name.is_empty()).then(|| {
            Self::new(namespace, name)
                .collection(entities)
                .outbox(collection)
        })
    }

    /// What is declared, and what follows from it.
    pub(crate) fn to_json(&self) -> serde_json::Value {
        serde_json::json!({
            "namespace": self.namespace,
            "name": self.name,
            "collection": self.entity_collection(),
            "outbox": self.outbox_collection(),
            "encoding": self.message_defaults.encoding.name(),
            "exchange": self.message_defaults.exchange,
            "exchange_type": self.message_defaults.exchange_type.name(),
            "mandatory": self.message_defaults.mandatory,
            "headers": self.message_defaults.headers,
            "cloud_events": self.message_defaults.cloud_events,
            "integrity": self.integrity,
            "labels": self.labels.iter().map(Label::name).collect::<Vec<_>>(),
        })
    }

    /// `<namespace>.<name>`.
    pub(crate) fn id(&self) -> String {
        format!("{}.{}", self.namespace, self.name)
    }

    /// The environment variable that lists which of the labels something consumes.
    pub(crate) fn events_env_var(&self) -> String {
        let id = format!("TOA_EVENTS_{}_{}", self.namespace, self.name);
        id.to_uppercase().replace(['-', '.'], "_")
    }

    pub(crate) fn entity_collection(&self) -> String {
        let default = || format!("{}_{}", self.namespace, self.name);
        self.collection.clone().unwrap_or_else(default)
    }

    pub(crate) fn outbox_collection(&self) -> String {
        let default = || format!("{}_outbox", self.entity_collection());
        self.outbox.clone().unwrap_or_else(default)
    }

    /// Checks the declaration and works out the routes to the broker of the labels in `consumed`; none: of all. Messages by name are consumed
    /// unless nothing is.
    pub(crate) fn broker_routes(&self, consumed: Option<&[String]>) -> Result<Routes> {
        self.validate(consumed)?;
        let is_selected = |label: &&Label| {
            consumed.is_none_or(|names| names.iter().any(|name| name == label.name()))
        };
        let is_unconsumed = consumed.is_some_and(<[String]>::is_empty);
        let sink = AMQP.into();
        let labels = self.labels.iter().filter(is_selected);
        let labels = labels.map(|label| self.label_route(&sink, label));
        let named_route = (!is_unconsumed).then(|| self.named_route(&sink, NAMED_PREFIX));
        Ok(Routes {
            list: labels.chain(named_route).collect(),
        })
    }

    /// All its routes: those to the broker first, if there is one, and then those to each sink by its patterns. `events` are those of the
    /// [settings](crate::Settings::events).
    pub(crate) fn all_routes<'a>(
        &self,
        has_broker: bool,
        events: &HashMap<String, Vec<String>>,
        sinks: impl IntoIterator<Item = (Arc<str>, &'a [String])>,
    ) -> Result<Routes> {
        let mut routes = self.broker_routes(if has_broker {
            events.get(&self.events_env_var()).map(Vec::as_slice)
        } else {
            Some(&[])
        })?;
        for (name, patterns) in sinks {
            routes.list.extend(self.sink_routes(&name, patterns));
        }
        Ok(routes)
    }

    /// The routes to a sink that wants whatever fits one of the patterns, which are those of [`Outbox::subscribe`].
    /// What is consumed is what the broker's consumers say; a sink says it itself.
    ///
    /// [`Outbox::subscribe`]: crate::Outbox::subscribe
    pub(crate) fn sink_routes(&self, sink: &Arc<str>, patterns: &[String]) -> Vec<Route> {
        let prefix = format!("{}.", self.id());
        let is_selected = |label: &&Label| {
            let name = format!("{prefix}{}", label.name());
            patterns
                .iter()
                .any(|pattern| pattern::matches(pattern, &name))
        };
        let labels = self.labels.iter().filter(is_selected);
        let mut routes: Vec<Route> = labels.map(|label| self.label_route(sink, label)).collect();
        // One that every name fits makes the others superfluous.
        let matches_all = |pattern: &String| pattern::coverage(pattern, &prefix) == Coverage::All;
        if patterns.iter().any(matches_all) {
            routes.push(self.named_route(sink, NAMED_PREFIX));
            return routes;
        }
        let suffixes: BTreeSet<&str> = patterns
            .iter()
            .flat_map(|pattern| pattern::strip_prefix(pattern, &prefix))
            .collect();
        let labels = suffixes
            .iter()
            .map(|pattern| format!("{NAMED_PREFIX}:{pattern}"));
        routes.extend(labels.map(|label| self.named_route(sink, &label)));
        routes
    }

    /// What is wrong with a pattern that is to fit something of this component.
    pub(crate) fn pattern_error(&self, pattern: &str) -> Option<String> {
        let id = self.id();
        if let Some(suggestion) = self.suggest_prefix(pattern) {
            return Some(format!("nothing fits it; did you mean {suggestion}?"));
        }
        let coverage = pattern::coverage(pattern, &format!("{id}."));
        (coverage == Coverage::None).then(|| {
            format!("expected a pattern of what {id} publishes, such as {id}.created or {id}.*")
        })
    }

    /// What a pattern should be that begins with the collection, as in `tea_pots.created`, instead of the component.
    pub(crate) fn suggest_prefix(&self, pattern: &str) -> Option<String> {
        let (id, entities) = (self.id(), self.entity_collection());
        let rest = pattern.strip_prefix(&entities)?.strip_prefix('.')?;
        let is_unmatched = pattern::coverage(pattern, &format!("{id}.")) == Coverage::None;
        is_unmatched.then(|| format!("{id}.{rest}"))
    }

    /// The label that a pattern misspells, perhaps. It may as well be the name of a message.
    pub(crate) fn suggest_label(&self, pattern: &str) -> Option<String> {
        let id = self.id();
        let Coverage::Exact(name) = pattern::coverage(pattern, &format!("{id}.")) else {
            return None;
        };
        let distance = |label: &&str| strsim::damerau_levenshtein(label, name);
        let nearest = self.labels.iter().map(Label::name).min_by_key(distance)?;
        let is_typo = (1..=MAX_TYPO_DISTANCE).contains(&distance(&nearest));
        is_typo.then(|| format!("{id}.{nearest}"))
    }

    fn label_route(&self, sink: &Arc<str>, label: &Label) -> Route {
        let address = label.address.as_ref().or(self.address.as_ref());
        Route::new(
            sink,
            Some(label.clone()),
            address,
            self.label_message_type(label),
        )
    }

    /// A route of messages by name; which those are is [in its label](crate::routing::routes::carries).
    fn named_route(&self, sink: &Arc<str>, label: &str) -> Route {
        let message_type = MessageType {
            label: label.to_owned(),
            ..self.base_message_type(
                &self.message_defaults.exchange,
                self.message_defaults.exchange_type,
            )
        };
        Route::new(sink, None, self.address.as_ref(), message_type)
    }

    fn label_message_type(&self, label: &Label) -> MessageType {
        let exchange = label
            .exchange
            .as_ref()
            .unwrap_or(&self.message_defaults.exchange);
        let exchange_type = label
            .exchange_type
            .unwrap_or(self.message_defaults.exchange_type);
        self.base_message_type(exchange, exchange_type)
            .with_label(label.name())
    }

    /// What its messages have in common, before they have a label.
    fn base_message_type(&self, exchange: &str, exchange_type: ExchangeType) -> MessageType {
        let exchange = exchange.replace("{namespace}", &self.namespace);
        MessageType {
            component: self.id(),
            exchange: exchange.replace("{name}", &self.name),
            exchange_type,
            ..self.message_defaults.clone()
        }
    }

    /// Where an exchange would be of two types, for this component alone or beside those whose exchanges are `known`.
    pub(crate) fn exchange_conflict(
        &self,
        declared: &mut BTreeMap<String, ExchangeType>,
    ) -> Option<String> {
        let named_type = self.base_message_type(
            &self.message_defaults.exchange,
            self.message_defaults.exchange_type,
        );
        let named_type =
            Some(named_type).filter(|named| !named.exchange.contains(LABEL_PLACEHOLDER));
        let types = self
            .labels
            .iter()
            .map(|label| self.label_message_type(label));
        types.chain(named_type).find_map(|message| {
            let (exchange, kind) = (message.exchange, message.exchange_type);
            let existing = *declared.entry(exchange.clone()).or_insert(kind);
            (existing != kind).then(|| {
                format!("exchange {exchange:?} cannot be {existing} for some messages and {kind} for others")
            })
        })
    }

    fn validate(&self, consumed: Option<&[String]>) -> Result<()> {
        let invalid = |problem: String| {
            let component = self.id();
            Err(Error::Component { component, problem })
        };
        if self.namespace.is_empty() || self.name.is_empty() {
            return invalid("namespace and name must not be empty".into());
        }
        for name in [self.entity_collection(), self.outbox_collection()] {
            if let Some(problem) = collection_name_error(&name) {
                return invalid(format!("{name:?} cannot be a collection: {problem}"));
            }
        }
        if self.outbox_collection() == self.entity_collection() {
            return invalid("rows and entities must be in different collections".into());
        }
        let labels = self.labels.iter();
        let overrides = labels.filter_map(|label| label.exchange.as_ref());
        for template in overrides.chain([&self.message_defaults.exchange]) {
            if let Some(problem) = template_error(template) {
                return invalid(format!("exchange {template:?}: {problem}"));
            }
        }
        if let Some(problem) = self.exchange_conflict(&mut BTreeMap::new()) {
            return invalid(problem);
        }
        if self.labels.len() > MAX_LABELS {
            return invalid(format!(
                "{} labels, at most {MAX_LABELS}",
                self.labels.len()
            ));
        }
        if let Some((path, problem)) = Redact::find_invalid(&self.redactions) {
            return invalid(format!("{path:?} cannot be redacted: {problem}"));
        }
        let mut seen = std::collections::HashSet::new();
        for name in self.labels.iter().map(Label::name) {
            if let Some(problem) = event_name_error(name) {
                return invalid(format!("a label cannot be called {name:?}: {problem}"));
            }
            if !seen.insert(name) {
                return invalid(format!("label {name:?} is declared twice"));
            }
        }
        match consumed.and_then(|names| names.iter().find(|name| !seen.contains(name.as_str()))) {
            Some(unknown) => invalid(format!(
                "{} lists {unknown:?}, which is not declared; declared are {:?}",
                self.events_env_var(),
                self.labels.iter().map(Label::name).collect::<Vec<_>>()
            )),
            None => Ok(()),
        }
    }
}

/// Whether something in braces is left as it is, and would become part of a name.
pub(crate) fn template_error(template: &str) -> Option<&'static str> {
    let rest = ["{namespace}", "{name}", "{label}"]
        .iter()
        .fold(template.to_owned(), |rest, part| rest.replace(part, ""));
    match template {
        "" => Some("it is empty"),
        _ if rest.contains(['{', '}']) => {
            Some("expected no braces but {namespace}, {name} and {label}")
        }
        _ if rest.starts_with("amq.") => Some("names that start with amq. belong to the broker"),
        _ => None,
    }
}

/// The server's rules for collection names, as far as they make a name unusable here.
/// <https://www.mongodb.com/docs/manual/reference/limits/#naming-restrictions>
fn collection_name_error(name: &str) -> Option<&'static str> {
    match name {
        "" => Some("it is empty"),
        _ if name.contains(['$', '\0']) => Some("it contains $ or a null character"),
        _ if name.starts_with("system.") => Some("it starts with system."),
        _ if name.starts_with('.') || name.ends_with('.') => Some("it starts or ends with a dot"),
        _ if name.len() > 200 => Some("it is longer than 200 bytes"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{model::route::RouteId, routing::routes::matches_name};

    #[cfg(feature = "sidecar")]
    #[test]
    fn component_is_inferred_from_outbox_name() {
        let id = |collection| Component::from_outbox("tea", collection).map(|pots| pots.id());
        assert_eq!(id("tea_pots_outbox").as_deref(), Some("tea.pots"));
        assert_eq!(id("tea_big_pots_outbox").as_deref(), Some("tea.big_pots"));
        assert_eq!(id("pots_outbox").as_deref(), Some("tea.pots"));
        assert_eq!(id("tea_pots"), None);
        assert_eq!(id("_outbox"), None);
    }

    fn pots() -> Component {
        Component::new("tea", "pots")
    }

    fn error(component: &Component, consumed: Option<&[String]>) -> String {
        component.broker_routes(consumed).unwrap_err().to_string()
    }

    #[test]
    fn default_names_derive_from_component() {
        let routes = pots().broker_routes(None).unwrap();
        assert_eq!(pots().outbox_collection(), "tea_pots_outbox");
        assert_eq!(routes.list[0].message_type.exchange, "tea.pots.created");
        assert_eq!(routes.list[0].id.to_string(), "amqp/created");
        assert_eq!(
            Component::new("my-tea", "old.pots").events_env_var(),
            "TOA_EVENTS_MY_TEA_OLD_POTS"
        );
    }

    #[test]
    fn only_consumed_labels_are_routed() {
        let consumed = ["deleted".to_owned()];
        let routes = pots().broker_routes(Some(&consumed)).unwrap();
        assert_eq!(
            routes.ids(routes.select(|_| true)),
            [RouteId::new("amqp", "deleted"), RouteId::new("amqp", "*")]
        );
        assert!(pots().broker_routes(Some(&[])).unwrap().list.is_empty());
    }

    fn route_labels(patterns: &[&str]) -> Vec<String> {
        let patterns: Vec<String> = patterns.iter().map(|&pattern| pattern.to_owned()).collect();
        let routes = pots().sink_routes(&"hook".into(), &patterns).into_iter();
        routes.map(|route| route.id.label.to_string()).collect()
    }

    #[test]
    fn sink_routes_follow_patterns() {
        let defaults = ["created", "updated", "deleted"];
        assert_eq!(
            route_labels(&["tea.pots.*", "x"]),
            [&defaults[..], &["*"]].concat()
        );
        assert_eq!(
            route_labels(&["*.placed", "tea.cups.*"]),
            ["*:*.placed", "*:placed"]
        );
        let expected = ["created", "*:*.paid", "*:created", "*:paid"];
        assert_eq!(route_labels(&["tea.pots.created", "*.paid"]), expected);
        assert_eq!(route_labels(&["tea_pots.*", "created"]), [""; 0]);
    }

    #[test]
    fn route_label_selects_event_names() {
        let is_match = |label: &str, name: &str| matches_name(&RouteId::new("hook", label), name);
        assert!(is_match("*", "placed"));
        assert!(is_match("*:p*d", "placed"));
        assert!(!is_match("*:paid", "placed"));
        assert!(!is_match("placed", "placed"));
    }

    #[test]
    fn misspelled_pattern_gets_suggestion() {
        let suggest_prefix = |pattern| pots().suggest_prefix(pattern);
        assert_eq!(
            suggest_prefix("tea_pots.created").as_deref(),
            Some("tea.pots.created")
        );
        assert_eq!(suggest_prefix("tea_pots.*").as_deref(), Some("tea.pots.*"));
        let suggest_label = |pattern| pots().suggest_label(pattern);
        for pattern in ["tea.pots.create", "tea.pots.craeted"] {
            assert_eq!(
                suggest_label(pattern).as_deref(),
                Some("tea.pots.created"),
                "{pattern}"
            );
        }
        for pattern in [
            "tea.pots.created",
            "tea.pots.placed",
            "*",
            "tea.cups.created",
        ] {
            assert_eq!(
                (suggest_prefix(pattern), suggest_label(pattern)),
                (None, None),
                "{pattern}"
            );
        }
    }

    #[test]
    fn rejects_invalid_declarations() {
        let unknown = ["boild".to_owned()];
        assert!(error(&pots(), Some(&unknown)).contains("\"boild\""));
        let duplicates = [Label::created(), Label::created()];
        assert!(error(&pots().labels(duplicates), None).contains("twice"));
        for name in ["", "is boiled", "boil*"] {
            let text = error(&pots().labels([Label::new(name)]), None);
            assert!(text.contains("a label cannot be called"), "{text}");
        }
        assert!(error(&pots().outbox("tea_pots"), None).contains("different"));
        for name in ["", "a$b", "system.x", ".a", "a."] {
            assert!(
                error(&pots().outbox(name), None).contains("collection"),
                "{name}"
            );
        }
        for template in ["", "{namespace}.{lable}", "amq.{name}"] {
            let text = error(&pots().exchange(template), None);
            assert!(text.contains("exchange"), "{text}");
        }
        let text = error(&pots().redact([Redact::remove("email")]), None);
        assert!(text.contains("\"email\""), "{text}");
        let labels = (0..65).map(|n| Label::new(format!("label-{n}")));
        assert!(error(&Component::new("a", "b").labels(labels), None).contains("65"));
    }
}

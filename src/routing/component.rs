//! What the user declares of a component, and the routes that follow from it.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
    sync::Arc,
};

use crate::{
    error::{BoxError, Error, Result},
    model::{route::NAMES, row::unusable_name, sink::AMQP},
    routing::{
        label::{
            Addressing, Encoding, Label,
            address::{Address, ExchangeType},
            pattern::{self, Reach},
        },
        message::{LABEL, Message, MessageType},
        redact::Redact,
        routes::{Route, Routes},
    },
};

/// The most labels of one component.
const MOST_LABELS: usize = 64;

/// By how many letters the name of a label is misspelt at the most. What differs by more is another name.
const SLIP: usize = 2;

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
    messages: MessageType,
    address: Option<Arc<Addressing>>,
    labels: Vec<Label>,
    pub(crate) integrity: bool,
    pub(crate) redact: Vec<Redact>,
}

/// As it is shown to operators.
impl fmt::Debug for Component {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Component {}", self.shown())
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
            messages: MessageType {
                exchange: "{namespace}.{name}.{label}".into(),
                ..MessageType::default()
            },
            address: None,
            labels: Label::system().into(),
            integrity: false,
            redact: Vec::new(),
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
        self.messages.encoding = encoding;
        self
    }

    /// The name of a label's exchange, with `{namespace}`, `{name}` and `{label}` filled in. Default
    /// `{namespace}.{name}.{label}`.
    pub fn exchange(mut self, template: impl Into<String>) -> Self {
        self.messages.exchange = template.into();
        self
    }

    /// The type of its exchanges. Default [`ExchangeType::Fanout`].
    pub fn exchange_type(mut self, exchange_type: ExchangeType) -> Self {
        self.messages.exchange_type = exchange_type;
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
        self.messages.mandatory = mandatory;
        self
    }

    /// Adds a header to every message that goes to RabbitMQ. It takes the place of one that the [event](crate::Event::header) has by the same name.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.messages.headers.insert(name.into(), value.into());
        self
    }

    /// Whether its messages are [CloudEvents](https://cloudevents.io) on RabbitMQ, in the binary mode: the body stays as it is, and headers such as
    /// `cloudEvents:type` describe it. Default no.
    pub fn cloud_events(mut self, cloud_events: bool) -> Self {
        self.messages.is_cloud = cloud_events;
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
    pub fn redact(mut self, parts: impl IntoIterator<Item = Redact>) -> Self {
        self.redact.extend(parts);
        self
    }

    /// What the rows in `collection` are of, where nobody has declared it: `tea_pots_outbox` are those of
    /// `tea.pots`, `pots_outbox` in a database `tea` too. None if it is no outbox collection.
    pub(crate) fn of_rows(database: &str, collection: &str) -> Option<Self> {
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
    pub(crate) fn shown(&self) -> serde_json::Value {
        serde_json::json!({
            "namespace": self.namespace,
            "name": self.name,
            "collection": self.entities(),
            "outbox": self.rows(),
            "encoding": self.messages.encoding.name(),
            "exchange": self.messages.exchange,
            "exchange_type": self.messages.exchange_type.name(),
            "mandatory": self.messages.mandatory,
            "headers": self.messages.headers,
            "cloud_events": self.messages.is_cloud,
            "integrity": self.integrity,
            "labels": self.labels.iter().map(Label::name).collect::<Vec<_>>(),
        })
    }

    /// `<namespace>.<name>`.
    pub(crate) fn id(&self) -> String {
        format!("{}.{}", self.namespace, self.name)
    }

    /// The environment variable that lists which of the labels something consumes.
    pub(crate) fn variable(&self) -> String {
        let id = format!("TOA_EVENTS_{}_{}", self.namespace, self.name);
        id.to_uppercase().replace(['-', '.'], "_")
    }

    pub(crate) fn entities(&self) -> String {
        let default = || format!("{}_{}", self.namespace, self.name);
        self.collection.clone().unwrap_or_else(default)
    }

    pub(crate) fn rows(&self) -> String {
        let default = || format!("{}_outbox", self.entities());
        self.outbox.clone().unwrap_or_else(default)
    }

    /// Checks the declaration and works out the routes to the broker of the labels in `consumed`; none: of all. Messages by name are consumed
    /// unless nothing is.
    pub(crate) fn routes(&self, consumed: Option<&[String]>) -> Result<Routes> {
        self.check(consumed)?;
        let is_wanted = |label: &&Label| {
            consumed.is_none_or(|names| names.iter().any(|name| name == label.name()))
        };
        let is_nothing = consumed.is_some_and(<[String]>::is_empty);
        let sink = AMQP.into();
        let labels = self.labels.iter().filter(is_wanted);
        let labels = labels.map(|label| self.of_label(&sink, label));
        let names = (!is_nothing).then(|| self.by_name(&sink, NAMES));
        Ok(Routes {
            all: labels.chain(names).collect(),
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
        let mut routes = self.routes(match has_broker {
            true => events.get(&self.variable()).map(Vec::as_slice),
            false => Some(&[]),
        })?;
        for (name, patterns) in sinks {
            routes.all.extend(self.routes_to(&name, patterns));
        }
        Ok(routes)
    }

    /// The routes to a sink that wants whatever fits one of the patterns, which are those of [`Outbox::subscribe`].
    /// What is consumed is what the broker's consumers say; a sink says it itself.
    ///
    /// [`Outbox::subscribe`]: crate::Outbox::subscribe
    pub(crate) fn routes_to(&self, sink: &Arc<str>, patterns: &[String]) -> Vec<Route> {
        let prefix = format!("{}.", self.id());
        let is_wanted = |label: &&Label| {
            let name = format!("{prefix}{}", label.name());
            patterns.iter().any(|pattern| pattern::fits(pattern, &name))
        };
        let labels = self.labels.iter().filter(is_wanted);
        let mut routes: Vec<Route> = labels.map(|label| self.of_label(sink, label)).collect();
        // One that every name fits makes the others superfluous.
        let is_all = |pattern: &String| pattern::reach(pattern, &prefix) == Reach::All;
        if patterns.iter().any(is_all) {
            routes.push(self.by_name(sink, NAMES));
            return routes;
        }
        let names: BTreeSet<&str> = patterns
            .iter()
            .flat_map(|pattern| pattern::strip_prefix(pattern, &prefix))
            .collect();
        let labels = names.iter().map(|pattern| format!("{NAMES}:{pattern}"));
        routes.extend(labels.map(|label| self.by_name(sink, &label)));
        routes
    }

    /// What is wrong with a pattern that is to fit something of this component.
    pub(crate) fn problem(&self, pattern: &str) -> Option<String> {
        let id = self.id();
        if let Some(meant) = self.meant(pattern) {
            return Some(format!("nothing fits it; did you mean {meant}?"));
        }
        let reach = pattern::reach(pattern, &format!("{id}."));
        (reach == Reach::None).then(|| {
            format!("expected a pattern of what {id} publishes, such as {id}.created or {id}.*")
        })
    }

    /// What a pattern should be that begins with the collection, as in `tea_pots.created`, instead of the component.
    pub(crate) fn meant(&self, pattern: &str) -> Option<String> {
        let (id, entities) = (self.id(), self.entities());
        let rest = pattern.strip_prefix(&entities)?.strip_prefix('.')?;
        let is_strange = pattern::reach(pattern, &format!("{id}.")) == Reach::None;
        is_strange.then(|| format!("{id}.{rest}"))
    }

    /// The label that a pattern misspells, perhaps. It may as well be the name of a message.
    pub(crate) fn misspelt(&self, pattern: &str) -> Option<String> {
        let id = self.id();
        let Reach::One(name) = pattern::reach(pattern, &format!("{id}.")) else {
            return None;
        };
        let distance = |label: &&str| strsim::damerau_levenshtein(label, name);
        let nearest = self.labels.iter().map(Label::name).min_by_key(distance)?;
        let is_slip = (1..=SLIP).contains(&distance(&nearest));
        is_slip.then(|| format!("{id}.{nearest}"))
    }

    fn of_label(&self, sink: &Arc<str>, label: &Label) -> Route {
        let address = label.address.as_ref().or(self.address.as_ref());
        Route::new(sink, Some(label.clone()), address, self.type_of(label))
    }

    /// A route of messages by name; which those are is [in its label](crate::routing::routes::carries).
    fn by_name(&self, sink: &Arc<str>, label: &str) -> Route {
        let message_type = MessageType {
            label: label.to_owned(),
            ..self.message_type(&self.messages.exchange, self.messages.exchange_type)
        };
        Route::new(sink, None, self.address.as_ref(), message_type)
    }

    fn type_of(&self, label: &Label) -> MessageType {
        let exchange = label.exchange.as_ref().unwrap_or(&self.messages.exchange);
        let exchange_type = label.exchange_type.unwrap_or(self.messages.exchange_type);
        self.message_type(exchange, exchange_type)
            .named(label.name())
    }

    /// What its messages have in common, before they have a label.
    fn message_type(&self, exchange: &str, exchange_type: ExchangeType) -> MessageType {
        let exchange = exchange.replace("{namespace}", &self.namespace);
        MessageType {
            component: self.id(),
            exchange: exchange.replace("{name}", &self.name),
            exchange_type,
            ..self.messages.clone()
        }
    }

    /// Where an exchange would be of two types, for this component alone or beside those whose exchanges are `known`.
    pub(crate) fn contradiction(
        &self,
        known: &mut BTreeMap<String, ExchangeType>,
    ) -> Option<String> {
        let of_names = self.message_type(&self.messages.exchange, self.messages.exchange_type);
        let of_names = Some(of_names).filter(|names| !names.exchange.contains(LABEL));
        let types = self.labels.iter().map(|label| self.type_of(label));
        types.chain(of_names).find_map(|message| {
            let (exchange, wanted) = (message.exchange, message.exchange_type);
            let before = *known.entry(exchange.clone()).or_insert(wanted);
            (before != wanted).then(|| {
                format!("exchange {exchange:?} cannot be {before} for some messages and {wanted} for others")
            })
        })
    }

    fn check(&self, consumed: Option<&[String]>) -> Result<()> {
        let wrong = |problem: String| {
            let component = self.id();
            Err(Error::Component { component, problem })
        };
        if self.namespace.is_empty() || self.name.is_empty() {
            return wrong("namespace and name must not be empty".into());
        }
        for name in [self.entities(), self.rows()] {
            if let Some(problem) = unusable_collection(&name) {
                return wrong(format!("{name:?} cannot be a collection: {problem}"));
            }
        }
        if self.rows() == self.entities() {
            return wrong("rows and entities must be in different collections".into());
        }
        let labels = self.labels.iter();
        let own = labels.filter_map(|label| label.exchange.as_ref());
        for template in own.chain([&self.messages.exchange]) {
            if let Some(problem) = unusable_template(template) {
                return wrong(format!("exchange {template:?}: {problem}"));
            }
        }
        if let Some(problem) = self.contradiction(&mut BTreeMap::new()) {
            return wrong(problem);
        }
        if self.labels.len() > MOST_LABELS {
            return wrong(format!(
                "{} labels, at most {MOST_LABELS}",
                self.labels.len()
            ));
        }
        if let Some((path, problem)) = Redact::problem(&self.redact) {
            return wrong(format!("{path:?} cannot be redacted: {problem}"));
        }
        let mut seen = std::collections::HashSet::new();
        for name in self.labels.iter().map(Label::name) {
            if let Some(problem) = unusable_name(name) {
                return wrong(format!("a label cannot be called {name:?}: {problem}"));
            }
            if !seen.insert(name) {
                return wrong(format!("label {name:?} is declared twice"));
            }
        }
        match consumed.and_then(|names| names.iter().find(|name| !seen.contains(name.as_str()))) {
            Some(stranger) => wrong(format!(
                "{} lists {stranger:?}, which is not declared; declared are {:?}",
                self.variable(),
                self.labels.iter().map(Label::name).collect::<Vec<_>>()
            )),
            None => Ok(()),
        }
    }
}

/// Whether something in braces is left as it is, and would become part of a name.
pub(crate) fn unusable_template(template: &str) -> Option<&'static str> {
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
fn unusable_collection(name: &str) -> Option<&'static str> {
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
    use crate::{model::route::RouteId, routing::routes::carries};

    #[cfg(feature = "sidecar")]
    #[test]
    fn an_outbox_collection_tells_whose_it_is() {
        let id = |collection| Component::of_rows("tea", collection).map(|pots| pots.id());
        assert_eq!(id("tea_pots_outbox").as_deref(), Some("tea.pots"));
        assert_eq!(id("tea_big_pots_outbox").as_deref(), Some("tea.big_pots"));
        assert_eq!(id("pots_outbox").as_deref(), Some("tea.pots"));
        assert_eq!(id("tea_pots"), None);
        assert_eq!(id("_outbox"), None);
    }

    fn pots() -> Component {
        Component::new("tea", "pots")
    }

    fn problem(component: &Component, consumed: Option<&[String]>) -> String {
        component.routes(consumed).unwrap_err().to_string()
    }

    #[test]
    fn names_follow_from_the_component() {
        let routes = pots().routes(None).unwrap();
        assert_eq!(pots().rows(), "tea_pots_outbox");
        assert_eq!(routes.all[0].message_type.exchange, "tea.pots.created");
        assert_eq!(routes.all[0].id.to_string(), "amqp/created");
        assert_eq!(
            Component::new("my-tea", "old.pots").variable(),
            "TOA_EVENTS_MY_TEA_OLD_POTS"
        );
    }

    #[test]
    fn only_what_is_consumed_is_a_route() {
        let only = ["deleted".to_owned()];
        let routes = pots().routes(Some(&only)).unwrap();
        assert_eq!(
            routes.ids(routes.that(|_| true)),
            [RouteId::new("amqp", "deleted"), RouteId::new("amqp", "*")]
        );
        assert!(pots().routes(Some(&[])).unwrap().all.is_empty());
    }

    fn wanted(patterns: &[&str]) -> Vec<String> {
        let patterns: Vec<String> = patterns.iter().map(|&pattern| pattern.to_owned()).collect();
        let routes = pots().routes_to(&"hook".into(), &patterns).into_iter();
        routes.map(|route| route.id.label.to_string()).collect()
    }

    #[test]
    fn a_sink_gets_labels_and_names_that_fit_its_patterns() {
        let system = ["created", "updated", "deleted"];
        assert_eq!(wanted(&["tea.pots.*", "x"]), [&system[..], &["*"]].concat());
        assert_eq!(
            wanted(&["*.placed", "tea.cups.*"]),
            ["*:*.placed", "*:placed"]
        );
        let both = ["created", "*:*.paid", "*:created", "*:paid"];
        assert_eq!(wanted(&["tea.pots.created", "*.paid"]), both);
        assert_eq!(wanted(&["tea_pots.*", "created"]), [""; 0]);
    }

    #[test]
    fn which_names_a_route_carries_is_in_its_label() {
        let carried = |label: &str, name: &str| carries(&RouteId::new("hook", label), name);
        assert!(carried("*", "placed"));
        assert!(carried("*:p*d", "placed"));
        assert!(!carried("*:paid", "placed"));
        assert!(!carried("placed", "placed"));
    }

    #[test]
    fn a_misspelt_pattern_is_told_what_was_meant() {
        let meant = |pattern| pots().meant(pattern);
        assert_eq!(
            meant("tea_pots.created").as_deref(),
            Some("tea.pots.created")
        );
        assert_eq!(meant("tea_pots.*").as_deref(), Some("tea.pots.*"));
        let misspelt = |pattern| pots().misspelt(pattern);
        for pattern in ["tea.pots.create", "tea.pots.craeted"] {
            assert_eq!(
                misspelt(pattern).as_deref(),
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
                (meant(pattern), misspelt(pattern)),
                (None, None),
                "{pattern}"
            );
        }
    }

    #[test]
    fn what_contradicts_itself_is_refused() {
        let stranger = ["boild".to_owned()];
        assert!(problem(&pots(), Some(&stranger)).contains("\"boild\""));
        let twice = [Label::created(), Label::created()];
        assert!(problem(&pots().labels(twice), None).contains("twice"));
        for name in ["", "is boiled", "boil*"] {
            let text = problem(&pots().labels([Label::new(name)]), None);
            assert!(text.contains("a label cannot be called"), "{text}");
        }
        assert!(problem(&pots().outbox("tea_pots"), None).contains("different"));
        for name in ["", "a$b", "system.x", ".a", "a."] {
            assert!(
                problem(&pots().outbox(name), None).contains("collection"),
                "{name}"
            );
        }
        for template in ["", "{namespace}.{lable}", "amq.{name}"] {
            let text = problem(&pots().exchange(template), None);
            assert!(text.contains("exchange"), "{text}");
        }
        let text = problem(&pots().redact([Redact::dropped("email")]), None);
        assert!(text.contains("\"email\""), "{text}");
        let many = (0..65).map(|n| Label::new(format!("label-{n}")));
        assert!(problem(&Component::new("a", "b").labels(many), None).contains("65"));
    }
}

//! Component declarations and the routes derived from them.
//!
//! See the [glossary](crate::glossary) for *component*, *label* and *route*.

use std::{
    collections::{BTreeSet, HashSet},
    fmt, slice,
    sync::Arc,
};

use crate::{
    error::{Error, Result},
    model::{
        canonical::short_digest,
        entity_fields::{EntityFields, TOA_FIELDS},
        event::event_name_error,
        route::NAMED_PREFIX,
        sink::endpoint::is_fanout,
    },
    routing::{
        label::{
            Label,
            pattern::{self, Coverage},
        },
        message::MessageType,
        naming,
        redact::Redact,
        routes::Route,
    },
};

const MAX_LABELS: usize = 64;

const MAX_COLLECTION_NAME_BYTES: usize = 200;

const MAX_TYPO_DISTANCE: usize = 2;

/// An entity collection, its outbox, and the events published from it. Each sink decides where
/// they go and in what form.
///
/// ```
/// use toa_outbox::{Component, Label};
///
/// let orders = Component::new("shop", "orders");
/// let paid = Label::new("paid").when(|change| Ok(change.state.get_bool("paid")?));
/// let only_paid = Component::new("shop", "orders").labels([paid]);
/// ```
#[derive(Clone)]
pub struct Component {
    namespace: String,
    name: String,
    collection: Option<String>,
    outbox: Option<String>,
    entity_fields: EntityFields,
    labels: Vec<Label>,
    #[doc(hidden)]
    pub integrity: bool,
    #[doc(hidden)]
    pub ordered: bool,
    #[doc(hidden)]
    pub was_taken_over: bool,
    #[doc(hidden)]
    pub redactions: Vec<Redact>,
    #[doc(hidden)]
    pub origin: Origin,
}

/// How an instance knows a component.
#[derive(Clone)]
pub enum Origin {
    Declared {
        /// The source text of settings that are held only in compiled form. Part of the digest.
        expressions: String,
    },
    Discovered,
}

impl fmt::Debug for Component {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Component {}", self.to_json())
    }
}

impl Component {
    /// Creates the component `<namespace>.<name>` with the [default labels](Label::defaults).
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
            collection: None,
            outbox: None,
            entity_fields: EntityFields::default(),
            labels: Label::defaults().into(),
            integrity: false,
            ordered: false,
            was_taken_over: false,
            redactions: Vec::new(),
            origin: Origin::Declared {
                expressions: String::new(),
            },
        }
    }

    /// Sets the entity collection. Defaults to `<namespace>_<name>`.
    pub fn collection(mut self, name: impl Into<String>) -> Self {
        self.collection = Some(name.into());
        self
    }

    /// Sets the outbox collection. Defaults to `<collection>_outbox`.
    ///
    /// If neither this nor [`collection`](Self::collection) is set, an existing outbox that has the
    /// component's name comes first, such as one created by `toa-outbox init --name`.
    pub fn outbox(mut self, name: impl Into<String>) -> Self {
        self.outbox = Some(name.into());
        self
    }

    /// Sets the names of the entity's identity, version and deletion fields. Defaults to `_id`,
    /// `_version` and `_deleted`.
    ///
    /// Rows do not store the names, so every instance that writes or relays the outbox must use
    /// the same ones.
    pub fn entity_fields(mut self, fields: EntityFields) -> Self {
        self.entity_fields = fields;
        self
    }

    /// Sets the labels for entity changes: at most 64, with unique names.
    ///
    /// Defaults to [`Label::defaults`]. Named events need no label.
    pub fn labels(mut self, labels: impl IntoIterator<Item = Label>) -> Self {
        self.labels = labels.into_iter().collect();
        self
    }

    /// Takes the component over from the [Toa](https://github.com/toa-io/toa) framework.
    ///
    /// - The entity fields become `id`, `VERSION` and `DELETED`.
    /// - The labels become Toa's `created`, `updated`, `deleted` and `sync`, and `custom_events`.
    ///   As in Toa, a deletion is also `updated`. A custom event replaces the label of its name.
    /// - RabbitMQ sinks send [Toa's envelope](crate::routing::envelope::Envelope::Toa), unless they
    ///   have another.
    /// - Rows that wait only for Toa's `events` destination are delivered and finished.
    ///
    /// `custom_events` must have a label for **every** event that the Toa component defines. Rows
    /// do not name their events, so one that is left out is never published.
    ///
    /// ```
    /// use toa_outbox::{Component, Label};
    ///
    /// let boiled = Label::new("boiled").when(|change| Ok(change.state.get_bool("hot")?));
    /// let pots = Component::new("tea", "pots").take_over_from_toa([boiled]);
    /// ```
    pub fn take_over_from_toa(mut self, custom_events: impl IntoIterator<Item = Label>) -> Self {
        let custom: Vec<_> = custom_events.into_iter().collect();
        let mut labels = Vec::from(Label::toa_defaults());
        labels.retain(|default| custom.iter().all(|label| label.name() != default.name()));
        labels.extend(custom);

        self.was_taken_over = true;
        self.entity_fields(TOA_FIELDS.clone()).labels(labels)
    }

    /// Numbers the events of each key in commit order, which sinks with
    /// [key order](crate::sink::options::SinkOptions::key_order) need. Defaults to `false`.
    ///
    /// The key is the `key` of a named event, or the
    /// [identity](EntityFields) of a changed entity, by default its `_id`. It must be a string of 1
    /// to 255 bytes, an ObjectId, a UUID or an integer. Otherwise, emitting fails with
    /// [`Error::Unencodable`]. Keys are compared as text, so `7` and `"7"` are the same. Events
    /// without a key and scheduled events are not numbered.
    ///
    /// Each numbered event costs one more request, which increments the key's counter in the
    /// collection `<outbox>_keys`. Concurrent transactions on one key conflict and are retried.
    /// Never delete a counter: new events would overtake those that are still outstanding.
    ///
    /// The key is stored in the row and sent with its messages, so it is taken after
    /// [redaction](Self::redact). If a rule hashes it, the hash is the key, and all writers must
    /// hash the same BSON value. A rule that removes it is invalid.
    ///
    /// Has no effect on a standalone server, which stores no rows.
    pub fn ordered(mut self, ordered: bool) -> Self {
        self.ordered = ordered;
        self
    }

    /// Stores a digest of the event in each row. Defaults to `false`.
    ///
    /// A row whose event does not match its digest is reported as malformed and is not delivered.
    /// It does not delay other rows. Stored digests are always verified, regardless of this option.
    /// This detects corruption, not tampering: any writer can also update the digest.
    ///
    /// The library still delivers rows without a digest. In the sidecar's configuration file,
    /// `integrity = true` rejects them, so enable it there last, after all writers store digests
    /// and older rows are published.
    ///
    /// # Digest format
    ///
    /// The row's `digest` field (binary subtype 0) is the SHA-256 of this canonical
    /// [BSON](https://bsonspec.org) document:
    ///
    /// - It has exactly `{ input, origin, state, trailers }` for a change, or `{ key, name,
    ///   payload }` for a named event, with null for absent values, plus `headers` if not empty.
    ///   A binary payload has subtype 0, and adds `contentType`.
    /// - Keys are unique and sorted by their UTF-8 bytes at every depth, including inside arrays
    ///   and code scopes. Arrays keep their order.
    /// - Values are not normalized. Equal int32, int64, double and decimal values all differ, as do
    ///   0.0 and -0.0. Writers in other languages must hash the types that their driver stores.
    ///
    /// Test vector, with 1 as an int32:
    /// `{ input: "in", origin: null, state: { _id: 1, material: "clay" }, trailers: null }` gives
    /// `192300bca9ac2e0ba0cd0ff75caf0f31eff733a58524c3f3f701cdb05f8d9800`.
    pub fn integrity(mut self, integrity: bool) -> Self {
        self.integrity = integrity;
        self
    }

    /// Adds rules that remove or hash event fields before the row is written.
    ///
    /// Messages, label conditions and payloads see only the redacted event. The entity itself is
    /// stored and returned unchanged.
    ///
    /// ```
    /// use toa_outbox::{Component, Redact};
    ///
    /// let orders = Component::new("shop", "orders").redact([
    ///     Redact::remove("state.card"),
    ///     Redact::hash("state.email").key("a secret of at least 16 bytes"),
    /// ]);
    /// ```
    ///
    /// Opening the outbox fails with [`Error::Component`] if a rule is invalid.
    pub fn redact(mut self, rules: impl IntoIterator<Item = Redact>) -> Self {
        self.redactions.extend(rules);
        self
    }

    /// Returns the undeclared component `id` of an outbox, or `None` if `id` has no namespace.
    #[doc(hidden)]
    pub fn discovered(id: &str, outbox: &str) -> Option<Self> {
        let (namespace, name) = id.split_once('.')?;
        Some(Self {
            origin: Origin::Discovered,
            collection: naming::entity_collection(outbox).map(str::to_owned),
            ..Self::new(namespace, name).outbox(outbox)
        })
    }

    /// Returns `true` if the declaration determines the outbox, so that it is not looked up.
    #[doc(hidden)]
    pub fn names_outbox(&self) -> bool {
        self.outbox.is_some() || self.collection.is_some()
    }

    #[doc(hidden)]
    pub fn to_json(&self) -> serde_json::Value {
        serde_json::json!({
            "namespace": self.namespace,
            "name": self.name,
            "collection": self.entity_collection(),
            "outbox": self.outbox_name(),
            "entity_fields": self.fields().to_string(),
            "integrity": self.integrity,
            "labels": self.label_names(),
            "taken_over_from_toa": self.was_taken_over,
        })
    }

    #[doc(hidden)]
    pub fn id(&self) -> String {
        format!("{}.{}", self.namespace, self.name)
    }

    #[doc(hidden)]
    pub fn table_and_name(&self) -> (String, String) {
        (self.outbox_name(), self.id())
    }

    #[doc(hidden)]
    pub fn fields(&self) -> &EntityFields {
        &self.entity_fields
    }

    #[doc(hidden)]
    pub fn label_names(&self) -> Vec<&str> {
        self.labels.iter().map(Label::name).collect()
    }

    #[doc(hidden)]
    pub fn entity_collection(&self) -> String {
        let default = || format!("{}_{}", self.namespace, self.name);
        self.collection.clone().unwrap_or_else(default)
    }

    #[doc(hidden)]
    pub fn outbox_name(&self) -> String {
        let default = || format!("{}_outbox", self.entity_collection());
        self.outbox.clone().unwrap_or_else(default)
    }

    /// Returns the routes of the labels and named events in `names`, or all routes if it is `None`.
    /// A list that has nothing but labels does not restrict named events.
    pub(super) fn listed_routes(&self, sink: &Arc<str>, names: Option<&[String]>) -> Vec<Route> {
        if self.is_fanout() {
            return Vec::new();
        }
        let Some(names) = names else {
            return self.routes_for(sink, |_| true, None);
        };
        let names: BTreeSet<_> = names.iter().map(String::as_str).collect();

        let labels = self.label_names();
        let has_only_labels = !names.is_empty() && names.iter().all(|name| labels.contains(name));
        let named = if has_only_labels { None } else { Some(&names) };
        self.routes_for(sink, |label| names.contains(label), named)
    }

    /// Explains why `name` cannot be listed in the component's `TOA_EVENTS_*` variable. The
    /// settings have already checked its syntax.
    pub(super) fn listed_name_error(&self, name: &str) -> Option<String> {
        let labels = self.label_names();
        if labels.contains(&name) {
            return None;
        }

        // Toa has no named events, so this is a custom event that would be lost.
        if self.was_taken_over {
            return Some(format!("it is not one of the labels {labels:?}"));
        }
        let event = name.strip_prefix(&format!("{}.", self.id()))?;
        Some(format!("did you mean {event:?}?"))
    }

    /// Returns a short digest of the declaration, or `None` if the component was discovered.
    pub(super) fn digest(&self) -> Option<String> {
        let Origin::Declared { expressions } = &self.origin else {
            return None;
        };
        let text = format!("{}{expressions}", self.to_json());
        Some(short_digest(&text))
    }

    /// Returns `true` if the rows are deliveries to endpoints, which only their own sink may get.
    #[doc(hidden)]
    pub fn is_fanout(&self) -> bool {
        self.outbox.as_deref().is_some_and(is_fanout)
    }

    /// Returns the routes that match the sink's `patterns`. Only the name of its table selects a
    /// fan-out outbox, and that is no valid pattern for any other sink.
    #[doc(hidden)]
    pub fn sink_routes(&self, sink: &Arc<str>, patterns: &[String]) -> Vec<Route> {
        if self.is_fanout() {
            let is_own = patterns.contains(&self.outbox_name());
            let routes = is_own.then(|| self.routes_for(sink, |_| false, None));
            return routes.unwrap_or_default();
        }

        let prefix = format!("{}.", self.id());
        let is_selected = |label: &str| {
            let name = format!("{prefix}{label}");
            patterns
                .iter()
                .any(|pattern| pattern::matches(pattern, &name))
        };

        // A catch-all pattern makes the other named routes redundant.
        if patterns
            .iter()
            .any(|pattern| pattern::coverage(pattern, &prefix) == Coverage::All)
        {
            return self.routes_for(sink, is_selected, None);
        }

        let named = patterns
            .iter()
            .flat_map(|pattern| pattern::strip_prefix(pattern, &prefix))
            .collect();
        self.routes_for(sink, is_selected, Some(&named))
    }

    /// Builds a route for each label that `is_selected`, and then one for each pattern of `named`
    /// events. If `named` is `None`, a single route carries all named events.
    fn routes_for(
        &self,
        sink: &Arc<str>,
        is_selected: impl Fn(&str) -> bool,
        named: Option<&BTreeSet<&str>>,
    ) -> Vec<Route> {
        let route = |label, name: &str| Route::new(sink, label, self.message_type(name));
        let mut routes: Vec<_> = self
            .labels
            .iter()
            .filter(|label| is_selected(label.name()))
            .map(|label| route(Some(label.clone()), label.name()))
            .collect();

        match named {
            Some(patterns) => {
                for pattern in patterns {
                    routes.push(route(None, &format!("{NAMED_PREFIX}:{pattern}")));
                }
            }
            None => routes.push(route(None, NAMED_PREFIX)),
        }
        routes
    }

    /// Explains why `pattern` matches no event of this component.
    #[doc(hidden)]
    pub fn pattern_error(&self, pattern: &str) -> Option<String> {
        if let Some(problem) = pattern_form_error(pattern, slice::from_ref(self)) {
            return Some(problem);
        }

        let id = self.id();
        let coverage = pattern::coverage(pattern, &format!("{id}."));
        (coverage == Coverage::None).then(|| {
            format!("expected a pattern for the events of {id}, such as {id}.created or {id}.*")
        })
    }

    /// Corrects a pattern that refers to this component in the wrong form, such as
    /// `shop_orders.created`, `orders.created` or `shop.orders`.
    #[doc(hidden)]
    pub fn suggest_prefix(&self, pattern: &str) -> Option<String> {
        let id = self.id();
        if pattern::coverage(pattern, &format!("{id}.")) != Coverage::None {
            return None;
        }

        let mut prefixes = vec![self.entity_collection()];
        // In a well-formed pattern, these may start the name of another outbox.
        if !pattern::is_well_formed(pattern) {
            prefixes.extend([id.clone(), self.name.clone(), self.outbox_name()]);
        }

        let strip = |prefix: &String| match pattern.strip_prefix(prefix)? {
            "" | "." => Some("*"),
            rest => rest.strip_prefix('.'),
        };
        let event = prefixes.iter().find_map(strip)?;
        Some(format!("{id}.{event}"))
    }

    /// Suggests a label for a likely typo. Only a hint, since the pattern may match a named event.
    #[doc(hidden)]
    pub fn suggest_label(&self, pattern: &str) -> Option<String> {
        let id = self.id();
        let Coverage::Exact(name) = pattern::coverage(pattern, &format!("{id}.")) else {
            return None;
        };

        let distance = |label: &&str| strsim::damerau_levenshtein(label, name);
        let nearest = self.labels.iter().map(Label::name).min_by_key(distance)?;
        let is_typo = (1..=MAX_TYPO_DISTANCE).contains(&distance(&nearest));
        is_typo.then(|| format!("{id}.{nearest}"))
    }

    fn message_type(&self, matcher: &str) -> MessageType {
        MessageType {
            component: self.id().into(),
            namespace_len: self.namespace.len(),
            event_name: matcher.into(),
            entity_fields: self.entity_fields.clone(),
            was_taken_over: self.was_taken_over,
            tenant: None,
        }
    }

    /// Checks the declaration, and fails with [`Error::Component`] for the first problem.
    #[doc(hidden)]
    pub fn validate(&self) -> Result<()> {
        let invalid = |problem: String| {
            let component = self.id();
            Err(Error::component(component, problem))
        };

        if self.namespace.is_empty() || self.name.is_empty() {
            return invalid("namespace and name must not be empty".into());
        }

        for name in [self.entity_collection(), self.outbox_name()] {
            if let Some(problem) = collection_name_error(&name) {
                return invalid(format!("invalid collection name {name:?}: {problem}"));
            }
        }
        if self.outbox_name() == self.entity_collection() {
            return invalid("rows and entities must be in different collections".into());
        }

        if self.labels.len() > MAX_LABELS {
            return invalid(format!(
                "found {} labels, expected at most {MAX_LABELS}",
                self.labels.len()
            ));
        }

        // The names of the entity fields that have a special meaning, such as the id.
        let fields = self.fields();
        if !fields.is_valid() {
            let expected = EntityFields::EXPECTED;
            return invalid(format!(
                "invalid entity fields \"{fields}\": expected {expected}"
            ));
        }

        if let Some((path, problem)) = Redact::find_invalid(&self.redactions, fields) {
            return invalid(format!("{path:?} cannot be redacted: {problem}"));
        }
        if self.ordered
            && let Some(path) = Redact::find_key_removal(&self.redactions, fields)
        {
            return invalid(format!(
                "{path:?} cannot be removed: an ordered outbox needs it as the key; hash it instead"
            ));
        }

        let mut seen = HashSet::new();
        for name in self.labels.iter().map(Label::name) {
            if let Some(problem) = event_name_error(name) {
                return invalid(format!("invalid label name {name:?}: {problem}"));
            }
            if !seen.insert(name) {
                return invalid(format!("label {name:?} is declared twice"));
            }
        }

        Ok(())
    }
}

/// Explains why `pattern` can match no event of any outbox, or misspells one of the `known`
/// components. A well-formed pattern for another outbox passes, because that may not exist yet.
pub fn pattern_form_error(pattern: &str, known: &[Component]) -> Option<String> {
    if pattern.contains(',') {
        return Some(format!(
            "{pattern:?} has a comma: give each pattern as a string of its own"
        ));
    }

    let corrected = known
        .iter()
        .find_map(|component| component.suggest_prefix(pattern));
    if corrected.is_none() && pattern::is_well_formed(pattern) {
        return None;
    }

    let qualify = |component: &Component| format!("{}.{pattern}", component.id());
    let suggestion = corrected
        .or_else(|| known.first().map(qualify))
        .filter(|name| pattern::is_well_formed(name) && !name.contains(".."));
    let hint = match suggestion {
        Some(name) => format!("; did you mean {name:?}?"),
        None => r#", such as "shop.orders.placed" or "shop.orders.*""#.to_owned(),
    };

    Some(format!(
        "{pattern:?} matches no event: expected <namespace>.<name>.<event>{hint}"
    ))
}

/// Checks MongoDB's naming restrictions for collections.
/// <https://www.mongodb.com/docs/manual/reference/limits/#naming-restrictions>
fn collection_name_error(name: &str) -> Option<&'static str> {
    if name.is_empty() {
        Some("it is empty")
    } else if name.contains(['$', '\0']) {
        Some("it contains $ or a null character")
    } else if name.starts_with("system.") {
        Some("the prefix `system.` is reserved")
    } else if name.starts_with('.') || name.ends_with('.') {
        Some("it starts or ends with a dot")
    } else if name.len() > MAX_COLLECTION_NAME_BYTES {
        Some("it is longer than 200 bytes")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::route::RouteId,
        routing::{
            routes::{Routes, matches_name},
            selector::{Selector, build_routes},
        },
        settings::keys::labels_var,
    };

    fn pots() -> Component {
        Component::new("tea", "pots")
    }

    fn label_routes(component: &Component, names: Option<&[String]>) -> Result<Routes> {
        let list = names.map(|names| (labels_var(&component.id()), names.to_vec()));
        let selector = Selector::Labels(list.into_iter().collect());
        build_routes(component, [("amqp", &selector)])
    }

    fn error(component: &Component, consumed: Option<&[String]>) -> String {
        label_routes(component, consumed).unwrap_err().to_string()
    }

    #[test]
    fn default_names_derive_from_component() {
        let routes = label_routes(&pots(), None).unwrap();
        assert_eq!(pots().outbox_name(), "tea_pots_outbox");
        assert_eq!(routes.list[0].id.to_string(), "amqp/created");
        assert_eq!(
            labels_var(&Component::new("my-tea", "old.pots").id()),
            "TOA_EVENTS_MY_TEA_OLD_POTS"
        );
    }

    #[test]
    fn only_consumed_labels_are_routed() {
        let consumed = ["deleted".to_owned()];
        let routes = label_routes(&pots(), Some(&consumed)).unwrap();
        assert_eq!(
            routes.ids(routes.select(|_| true)),
            [RouteId::new("amqp", "deleted"), RouteId::new("amqp", "*")]
        );
        assert!(label_routes(&pots(), Some(&[])).unwrap().list.is_empty());
    }

    #[test]
    fn listed_name_selects_label_and_named_event() {
        let matchers = |list: &str| -> Vec<String> {
            let names: Vec<_> = list.split(' ').map(str::to_owned).collect();
            let routes = label_routes(&pots(), Some(&names)).unwrap().list;
            routes
                .iter()
                .map(|route| route.id.matcher.to_string())
                .collect()
        };
        assert_eq!(matchers("placed placed"), ["*:placed"]);
        assert_eq!(
            matchers("placed created"),
            ["created", "*:created", "*:placed"]
        );
    }

    #[test]
    fn rejects_invalid_listed_names() {
        for (component, name, problem) in [
            (pots(), "tea.pots.placed", r#"did you mean "placed"?"#),
            (pots().take_over_from_toa([]), "boiled", "one of the labels"),
        ] {
            let text = error(&component, Some(&[name.to_owned()]));
            assert!(text.contains(problem), "{text}");
        }
    }

    fn route_matchers(patterns: &[&str]) -> Vec<String> {
        let patterns: Vec<String> = patterns.iter().map(|&pattern| pattern.to_owned()).collect();
        let routes = pots().sink_routes(&"hook".into(), &patterns).into_iter();
        routes.map(|route| route.id.matcher.to_string()).collect()
    }

    #[test]
    fn sink_routes_follow_patterns() {
        let defaults = ["created", "updated", "deleted"];
        assert_eq!(
            route_matchers(&["tea.pots.*", "x"]),
            [&defaults[..], &["*"]].concat()
        );
        assert_eq!(
            route_matchers(&["*.placed", "tea.cups.*"]),
            ["*:*.placed", "*:placed"]
        );
        let expected = ["created", "*:*.paid", "*:created", "*:paid"];
        assert_eq!(route_matchers(&["tea.pots.created", "*.paid"]), expected);
        assert_eq!(route_matchers(&["tea_pots.*", "created"]), [""; 0]);
    }

    #[test]
    fn matcher_selects_event_names() {
        let is_match =
            |matcher: &str, name: &str| matches_name(&RouteId::new("hook", matcher), name);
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
    fn malformed_pattern_is_refused_with_the_full_name() {
        let known = [Component::new("tea", "cups"), pots()];
        for (pattern, hint) in [
            ("placed", r#"did you mean "tea.cups.placed"?"#),
            ("pots.placed", r#"did you mean "tea.pots.placed"?"#),
            ("tea_pots.placed", r#"did you mean "tea.pots.placed"?"#),
            ("tea_pots_outbox", r#"did you mean "tea.pots.*"?"#),
            ("tea.pots", r#"did you mean "tea.pots.*"?"#),
            ("tea.pots.", r#"did you mean "tea.pots.*"?"#),
            ("tea.pots.a b", "such as"),
            ("", "such as"),
        ] {
            let problem = pattern_form_error(pattern, &known).unwrap();
            assert!(problem.contains(hint), "{problem}");
            let problem = pattern_form_error(pattern, &[]).unwrap();
            assert!(problem.contains("such as"), "{problem}");
        }

        for pattern in ["*", "*.placed", "tea.urns.placed", "pots.lids.*"] {
            assert_eq!(pattern_form_error(pattern, &known), None);
        }
    }

    #[test]
    fn entity_fields_are_part_of_the_digest() {
        let fields = EntityFields::new("id", "VERSION", "DELETED");
        let digest = |component: &Component| label_routes(component, None).unwrap().digest();
        let discovered = Component::discovered("tea.pots", "tea_pots_outbox").unwrap();

        for default in [pots(), discovered] {
            let renamed = default.clone().entity_fields(fields.clone());
            assert_ne!(digest(&renamed), digest(&default));
        }
    }

    #[test]
    fn redaction_protects_the_configured_entity_fields() {
        let fields = EntityFields::new("id", "VERSION", "DELETED");
        let pots = pots().entity_fields(fields).ordered(true);
        let without = |path: &str| pots.clone().redact([Redact::remove(path)]);

        assert!(error(&without("state.id"), None).contains("hash it instead"));
        assert!(error(&without("state.DELETED"), None).contains("deletion field"));
        for path in ["state._id", "state._deleted"] {
            label_routes(&without(path), None).unwrap();
        }
    }

    #[test]
    fn rejects_invalid_declarations() {
        let duplicates = [Label::created(), Label::created()];
        assert!(error(&pots().labels(duplicates), None).contains("twice"));
        for name in ["", "is boiled", "boil*"] {
            let text = error(&pots().labels([Label::new(name)]), None);
            assert!(text.contains("invalid label name"), "{text}");
        }

        assert!(error(&pots().outbox("tea_pots"), None).contains("different"));
        for name in ["", "a$b", "system.x", ".a", "a."] {
            assert!(
                error(&pots().outbox(name), None).contains("collection"),
                "{name}"
            );
        }

        let text = error(&pots().redact([Redact::remove("email")]), None);
        assert!(text.contains("\"email\""), "{text}");
        for path in ["key", "state._id", "origin._id"] {
            let text = error(&pots().ordered(true).redact([Redact::remove(path)]), None);
            assert!(text.contains("hash it instead"), "{text}");
        }

        let labels = (0..65).map(|n| Label::new(format!("label-{n}")));
        assert!(error(&Component::new("a", "b").labels(labels), None).contains("65"));
    }
}

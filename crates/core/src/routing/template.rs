//! Templates for destinations, keys and headers, such as `orders.{payload.country}`.

use std::{
    borrow::Cow,
    fmt::{self, Display},
    str::FromStr,
    sync::Arc,
};

use bson::Bson;

#[cfg(feature = "cel")]
use super::cel::Expression;
use super::{
    encoding::to_text,
    message::{Message, MessageType},
    tenant::{NO_TENANT, Tenant},
};
use crate::{
    error::{BoxError, Error},
    util::panic::catch_panic,
};

type TemplateFn = dyn Fn(&Message) -> Result<Bson, BoxError> + Send + Sync;

/// A value that is computed for each message, such as a topic, a key or a header.
///
/// Parse one from text, in which braces contain a placeholder or an expression:
///
/// | In braces | Value |
/// | --- | --- |
/// | `namespace`, `name` | The two parts of the [component](Message::component). |
/// | `label` | The [label or event name](Message::label). |
/// | `tenant` | The sidecar's tenant. Rendering fails without one. |
/// | Anything else | A [CEL](https://cel.dev) expression such as `payload.country`, `key`, `headers.tenant` or `id`. Needs the `cel` feature. |
///
/// The result is a string, unless the template is a single expression, which keeps its type. A
/// missing field is an error, and so is null inside a longer text.
///
/// A template must depend only on the message, because another process may evaluate it days later.
/// It runs on the delivery path, so it must be fast.
///
/// ```
/// # fn example() -> toa_outbox::Result<()> {
/// use toa_outbox::{Template, bson::Document};
///
/// let topic: Template = "events.{name}.{label}".parse()?;
/// let key = Template::from_fn(|message| {
///     let order: Document = message.payload()?;
///     Ok(format!("orders.{}", order.get_str("country")?))
/// });
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Template {
    segments: Arc<[Segment]>,
    /// The setting that errors name, if the caller does not add it.
    setting: Option<&'static str>,
}

/// The start of a template's text that does not depend on the event.
pub struct Prefix {
    pub text: String,
    /// `true` if nothing follows it.
    pub is_whole: bool,
}

#[derive(Clone)]
enum Segment {
    Literal(String),
    Namespace,
    Name,
    Label,
    Tenant,
    #[cfg(feature = "cel")]
    Expression(Arc<Expression>),
    Function(Arc<TemplateFn>),
}

impl Template {
    /// Creates a template from a function. An error or a panic fails only that message.
    pub fn from_fn<T: Into<Bson>>(
        function: impl Fn(&Message) -> Result<T, BoxError> + Send + Sync + 'static,
    ) -> Self {
        let function = move |message: &Message| function(message).map(Into::into);
        Self::new(vec![Segment::Function(Arc::new(function))])
    }

    /// Creates a template that yields `text` unchanged, even if it contains braces.
    pub fn literal(text: impl Into<String>) -> Self {
        Self::new(vec![Segment::Literal(text.into())])
    }

    fn new(segments: Vec<Segment>) -> Self {
        Self {
            segments: segments.into(),
            setting: None,
        }
    }

    /// Returns a template that is part of this crate's source.
    #[doc(hidden)]
    pub fn built_in(source: &'static str) -> Self {
        Self::parse(source).expect("built-in templates are valid")
    }

    /// Makes errors start with the name of `setting`.
    #[doc(hidden)]
    pub fn named(mut self, setting: &'static str) -> Self {
        self.setting = Some(setting);
        self
    }

    /// Returns a template that yields `text`, followed by this one's text.
    #[doc(hidden)]
    pub fn prefixed(&self, text: &str) -> Self {
        let prefix = [Segment::Literal(text.into())];
        Self {
            segments: prefix.iter().chain(&*self.segments).cloned().collect(),
            setting: self.setting,
        }
    }

    /// Splits `source` into literals and the parts in braces.
    ///
    /// Rejects an expression without braces, which would otherwise be sent as a literal.
    #[doc(hidden)]
    pub fn parse(source: &str) -> Result<Self, String> {
        #[cfg(feature = "cel")]
        if !source.contains('{') && is_expression(source) {
            return Err(format!(
                "this expression would be sent as a literal; put it in braces: {{{source}}}"
            ));
        }

        let mut segments = Vec::new();
        let mut rest = source;
        while let Some(start) = rest.find(['{', '}']) {
            let (literal, from_brace) = rest.split_at(start);
            if from_brace.starts_with('}') {
                return Err(format!("unmatched }} in {source:?}"));
            }
            let end = find_closing_brace(from_brace)
                .ok_or_else(|| format!("unclosed {{ in {source:?}"))?;

            if !literal.is_empty() {
                segments.push(Segment::Literal(literal.to_owned()));
            }
            segments.push(Segment::parse(from_brace[1..end].trim())?);
            rest = &from_brace[end + 1..];
        }

        // An empty template still gets one segment, the empty literal.
        if !rest.is_empty() || segments.is_empty() {
            segments.push(Segment::Literal(rest.to_owned()));
        }
        Ok(Self::new(segments))
    }

    #[doc(hidden)]
    pub fn as_literal(&self) -> Option<&str> {
        match &self.segments[..] {
            [Segment::Literal(text)] => Some(text),
            _ => None,
        }
    }

    /// Returns `true` if the template is known to have one value for all events with one name.
    #[doc(hidden)]
    pub fn depends_only_on_name(&self) -> bool {
        self.segments.iter().all(|segment| match segment {
            Segment::Literal(_) | Segment::Namespace | Segment::Name | Segment::Label => true,
            #[cfg(feature = "cel")]
            Segment::Expression(expression) => expression.depends_only_on_name(),
            Segment::Tenant | Segment::Function(_) => false,
        })
    }

    /// Returns the template as text, with `{}` for a function.
    #[doc(hidden)]
    pub fn outline(&self) -> String {
        let outline = |segment: &Segment| match segment {
            Segment::Literal(text) => text.clone(),
            Segment::Namespace => "{namespace}".into(),
            Segment::Name => "{name}".into(),
            Segment::Label => "{label}".into(),
            Segment::Tenant => "{tenant}".into(),
            #[cfg(feature = "cel")]
            Segment::Expression(expression) => format!("{{{}}}", expression.source),
            Segment::Function(_) => "{}".into(),
        };
        self.segments.iter().map(outline).collect()
    }

    /// Returns what all messages of a route share. `has_label` is `false` for named events.
    #[doc(hidden)]
    pub fn prefix(&self, route: &MessageType, has_label: bool) -> Prefix {
        let known: Vec<_> = self
            .segments
            .iter()
            .take_while(|segment| has_label || !matches!(segment, Segment::Label))
            .map_while(|segment| segment.constant(route))
            .collect();

        Prefix {
            text: known.concat(),
            is_whole: known.len() == self.segments.len(),
        }
    }

    /// Evaluates to a string, unless the template is a single expression, which keeps its type.
    #[doc(hidden)]
    pub fn eval(&self, message: &Message) -> Result<Bson, BoxError> {
        match &self.segments[..] {
            [segment] => segment.eval(message).map_err(|error| self.error(error)),
            _ => self.render(message).map(Bson::String),
        }
    }

    /// Evaluates to a string. Fails if any expression is null.
    #[doc(hidden)]
    pub fn render(&self, message: &Message) -> Result<String, BoxError> {
        self.render_with(message, |value, text| {
            text.push_str(value);
            Ok(())
        })
    }

    /// Like [`render`](Self::render), but everything in braces is added by `append`.
    #[doc(hidden)]
    pub fn render_with(
        &self,
        message: &Message,
        append: impl Fn(&str, &mut String) -> Result<(), BoxError>,
    ) -> Result<String, BoxError> {
        // Fits the default templates without growing.
        let mut text = String::with_capacity(message.component().len() + message.label().len() + 1);
        for segment in self.segments.iter() {
            if let Segment::Literal(literal) = segment {
                text.push_str(literal);
                continue;
            }

            segment
                .render(message)
                .and_then(|value| append(&value, &mut text))
                .map_err(|error| self.error(error))?;
        }
        Ok(text)
    }

    #[doc(hidden)]
    pub fn error(&self, problem: impl Display) -> BoxError {
        match self.setting {
            Some(setting) => format!("{setting}: {problem}").into(),
            None => problem.to_string().into(),
        }
    }
}

/// Fails with [`Error::Setting`] if a brace is unmatched or an expression is invalid.
impl FromStr for Template {
    type Err = Error;

    fn from_str(source: &str) -> Result<Self, Error> {
        Self::parse(source)
            .map_err(|problem| Error::setting("template", "builder", source, problem))
    }
}

/// Omits the text, which may be a credential.
impl fmt::Debug for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Template").finish_non_exhaustive()
    }
}

impl Segment {
    /// Parses the text between a pair of braces.
    fn parse(source: &str) -> Result<Self, String> {
        match source {
            "namespace" => Ok(Self::Namespace),
            "name" => Ok(Self::Name),
            "label" => Ok(Self::Label),
            "tenant" => Ok(Self::Tenant),
            #[cfg(feature = "cel")]
            _ => Expression::parse(source)
                .map(Arc::new)
                .map(Self::Expression),
            #[cfg(not(feature = "cel"))]
            _ => Err(format!(
                "expected {{namespace}}, {{name}} or {{label}}; for {{{source}}}, enable the `cel` \
                 feature or use `Template::from_fn`"
            )),
        }
    }

    fn constant<'a>(&'a self, route: &'a MessageType) -> Option<&'a str> {
        match self {
            Self::Literal(text) => Some(text),
            Self::Namespace => Some(route.namespace()),
            Self::Name => Some(route.name()),
            Self::Label => Some(&route.event_name),
            Self::Tenant => route.tenant.as_ref().map(Tenant::as_str),
            _ => None,
        }
    }

    /// Returns the text if it needs no evaluation.
    fn text<'a>(&'a self, message: &'a Message) -> Option<&'a str> {
        match self {
            Self::Label => Some(message.label()),
            _ => self.constant(&message.message_type),
        }
    }

    fn eval(&self, message: &Message) -> Result<Bson, BoxError> {
        match self {
            #[cfg(feature = "cel")]
            Self::Expression(expression) => Ok(expression.eval(message)?),
            Self::Function(function) => catch_panic(|| function(message)),
            Self::Tenant => Ok(message.tenant().ok_or(NO_TENANT)?.into()),
            _ => Ok(self.text(message).into()),
        }
    }

    fn render<'a>(&'a self, message: &'a Message) -> Result<Cow<'a, str>, BoxError> {
        if let Some(text) = self.text(message) {
            return Ok(text.into());
        }

        match (self.eval(message)?, self) {
            #[cfg(feature = "cel")]
            (Bson::Null, Self::Expression(expression)) => Err(expression.null_error().into()),
            (Bson::Null, _) => Err("the function returned null; return a default instead".into()),
            (value, _) => Ok(to_text(&value)?.into()),
        }
    }
}

/// Finds the brace that closes the leading one, skipping nested and quoted braces.
fn find_closing_brace(text: &str) -> Option<usize> {
    let mut depth = 0_usize;
    let mut quote = None;
    let mut chars = text.char_indices();

    while let Some((index, c)) = chars.next() {
        if quote.is_none() {
            match c {
                '\'' | '"' => quote = Some(c),
                '{' => depth += 1,
                '}' if depth == 1 => return Some(index),
                '}' => depth -= 1,
                _ => {}
            }
        } else if c == '\\' {
            // Skip the escaped character.
            chars.next();
        } else if quote == Some(c) {
            quote = None;
        }
    }
    None
}

/// Returns `true` if `source` is quoted or references the event. A single word is a literal.
#[cfg(feature = "cel")]
fn is_expression(source: &str) -> bool {
    let is_word = source.chars().all(char::is_alphanumeric);
    !is_word && (source.starts_with(['\'', '"']) || Expression::reads_event(source))
}

#[cfg(feature = "cel")]
#[cfg(test)]
mod tests {
    use bson::doc;

    use super::*;
    use crate::{
        model::{
            event::{Change, EventData, NamedEvent},
            payload::Payload,
            raw_event::RawEvent,
        },
        sink::fixtures::event_message as message,
    };

    fn order() -> Message {
        let order = doc! { "_id": 7, "country": "de", "total": 12.5, "tags": ["a", "b"] };
        message(Change {
            headers: doc! { "trace": "t1" },
            ..Change::created(order)
        })
    }

    #[test]
    fn evaluates_expressions_in_braces() {
        for (source, expected) in [
            ("orders", Bson::from("orders")),
            ("", "".into()),
            ("orders.{state.country}", "orders.de".into()),
            ("{state.country}.{headers.trace}.x", "de.t1.x".into()),
            ("{state.total}", 12.5.into()),
            ("{state.total > 10.0 ? 'big' : 'small'}", "big".into()),
            ("of {state._id}", "of 7".into()),
            ("{ {'a': '}'}.a }", "}".into()),
            ("{state.tags[1]}", "b".into()),
            ("{label}", "created".into()),
            ("{namespace}/{name}", "tea/pots".into()),
            ("state", "state".into()),
            (
                "{label == 'created' ? component + id : ''}",
                "tea.potsa".into(),
            ),
        ] {
            let template = Template::parse(source).unwrap();
            assert_eq!(template.eval(&order()).unwrap(), expected, "{source}");
        }
    }

    #[test]
    fn rejects_expression_without_braces() {
        for source in [
            "state.country",
            "'orders.' + state.country",
            "'orders'",
            "has(state.country) ? state.country : 'none'",
        ] {
            let error = Template::parse(source).err().unwrap();
            assert!(error.contains(&format!("{{{source}}}")), "{error}");
        }
        for source in ["{state.country", "state}", "{stat.country}", "{}"] {
            assert!(Template::parse(source).is_err(), "{source}");
        }
    }

    #[test]
    fn null_cannot_be_rendered_as_text() {
        let null_country = message(Change::created(doc! { "country": null }));
        let template = Template::parse("orders.{state.country}").unwrap();
        assert!(
            template
                .eval(&null_country)
                .unwrap_err()
                .to_string()
                .contains("is null")
        );

        let template = Template::parse("{state.country}").unwrap();
        assert_eq!(template.eval(&null_country).unwrap(), Bson::Null);
        assert!(template.render(&null_country).is_err());
    }

    #[test]
    fn suggested_default_covers_null_and_missing_fields() {
        let messages = [doc! { "a": null }, doc! {}].map(|state| message(Change::created(state)));
        for source in ["{payload.a}", "{key}", "{true ? null : payload.a}"] {
            for failing in &messages {
                let error = Template::parse(source)
                    .unwrap()
                    .render(failing)
                    .unwrap_err()
                    .to_string();
                let suggestion = Template::parse(&error[error.rfind('{').unwrap()..]).unwrap();
                for message in &messages {
                    assert_eq!(suggestion.render(message).unwrap(), "none", "{error}");
                }
            }
        }
    }

    #[test]
    fn renders_changes_and_named_events() {
        let placed = message(EventData::Named(NamedEvent {
            name: "placed".into(),
            payload: doc! { "country": "fr" }.into(),
            content_type: None,
            key: 8.into(),
            headers: doc! {},
        }));

        let template = Template::parse("{payload.country}.{label}.{key}").unwrap();
        assert_eq!(template.render(&placed).unwrap(), "fr.placed.8");
        assert_eq!(template.render(&order()).unwrap(), "de.created.7");

        let template = Template::parse("orders.{state.country}").unwrap();
        let error = template.render(&placed).unwrap_err().to_string();
        assert!(error.contains("{payload.country}"), "{error}");
    }

    #[test]
    fn reading_a_binary_payload_fails() {
        let payload = Payload::binary("application/json", br#"{"a":1}"#.into()).unwrap();
        let placed = message(RawEvent::named("placed", Some("k"), payload, None).unwrap());
        let render = |source| Template::parse(source).unwrap().render(&placed);

        for source in [
            "{payload}",
            "{payload.a}",
            "{payload['a']}",
            "{has(payload.a)}",
            "{'a' in payload}",
            "{payload.?a.orValue(0)}",
            "{payload.a == 1 || true}",
            "{[1].exists(n, has(payload.a))}",
            "{has(payload.a) ? payload.a : 'none'}",
        ] {
            let error = render(source).unwrap_err().to_string();
            assert!(error.contains("the payload is binary"), "{source}: {error}");
        }

        let guarded = "{key}.{has(headers.json) ? payload.a : 'none'}";
        assert_eq!(render(guarded).unwrap(), "k.none");
    }

    #[test]
    fn missing_field_error_suggests_fix() {
        let template = Template::parse("orders.{state.region}").unwrap();
        let error = template.eval(&order()).unwrap_err().to_string();
        assert!(
            error.contains("`state.region` is missing") && error.contains("has(state.region)"),
            "{error}"
        );
    }
}

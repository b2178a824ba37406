//! String templates with CEL expressions in braces, such as `orders.{state.country}`.

use bson::Bson;
use cel::IdedExpr;

use super::{
    expression::{FieldRef, Variables, eval_constant, parse},
    payload::eval_payload,
    scope,
};
use crate::routing::{label::to_text, message::Message};

pub(crate) struct Template(Vec<Segment>);

/// Resolved per message, because the name of a named event is unknown at parse time.
const LABEL: &str = "label";

enum Segment {
    Literal(String),
    Label,
    Expression { source: String, expr: IdedExpr },
}

impl Template {
    /// Substitutes `placeholders` and parses the result.
    ///
    /// Rejects an expression without braces, which would otherwise be sent as a literal.
    pub(crate) fn parse(source: &str, placeholders: &[(&str, &str)]) -> Result<Self, String> {
        if !source.contains('{') && is_expression(source) {
            return Err(format!(
                "this expression would be sent as a literal; put it in braces: {{{source}}}"
            ));
        }
        let mut expanded = source.to_owned();
        for (placeholder, name) in placeholders {
            expanded = expanded.replace(placeholder, name);
        }
        let (mut segments, mut rest) = (Vec::new(), &*expanded);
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
            let inner = from_brace[1..end].trim();
            rest = &from_brace[end + 1..];
            if inner == LABEL {
                segments.push(Segment::Label);
                continue;
            }
            let (source, expr) = (inner.to_owned(), parse(inner)?);
            eval_constant(&expr)?;
            segments.push(Segment::Expression { source, expr });
        }
        if !rest.is_empty() || segments.is_empty() {
            segments.push(Segment::Literal(rest.to_owned()));
        }
        Ok(Self(segments))
    }

    pub(crate) fn as_literal(&self) -> Option<&str> {
        match &self.0[..] {
            [Segment::Literal(text)] => Some(text),
            _ => None,
        }
    }

    /// Evaluates to a string, unless the template is a single expression, which keeps its type.
    pub(crate) fn eval(&self, message: &Message) -> Result<Bson, String> {
        match &self.0[..] {
            [segment] => segment.eval(message),
            _ => self.render(message).map(Bson::String),
        }
    }

    /// Evaluates to a string. Fails if any expression is null.
    pub(crate) fn render(&self, message: &Message) -> Result<String, String> {
        self.0
            .iter()
            .map(|segment| segment.render(message))
            .collect()
    }
}

impl Segment {
    fn eval(&self, message: &Message) -> Result<Bson, String> {
        match self {
            Self::Literal(text) => Ok(text.as_str().into()),
            Self::Label => Ok(message.label().into()),
            Self::Expression { source, expr } => {
                let event = &*message.row.event.decoded();
                let fields = &message.message_type.entity_fields;
                let variables = &Variables { event, fields };
                let result = eval_payload(expr, variables);
                result.map_err(|error| missing_field_hint(source, variables).unwrap_or(error))
            }
        }
    }

    fn render(&self, message: &Message) -> Result<String, String> {
        match (self.eval(message)?, self) {
            (Bson::Null, Self::Expression { source, .. }) => Err(format!(
                "`{source}` is null in this row; write {{{source} != null ? {source} : 'none'}}"
            )),
            (value, _) => to_text(&value).map_err(|error| error.to_string()),
        }
    }
}

fn missing_field_hint(source: &str, variables: &Variables<'_>) -> Option<String> {
    let is_path = |c: char| c.is_alphanumeric() || "_.".contains(c);
    let (variable, path) = source.split_once('.')?;
    if !source.chars().all(is_path) || variable == "payload" && variables.has_binary_payload() {
        return None;
    }
    if FieldRef::from_path(variables, variable).is_none() {
        return Some(format!(
            "`{variable}` is not available in named events; write {{payload.{path}}}, which also works for changes"
        ));
    }
    FieldRef::from_path(variables, source).is_none().then(|| {
        format!("`{source}` is missing in this row; write {{has({source}) ? {source} : 'none'}}")
    })
}

/// Finds the brace that closes the leading one, skipping nested and quoted braces.
fn find_closing_brace(text: &str) -> Option<usize> {
    let (mut depth, mut quote, mut is_escaped) = (0_usize, None, false);
    for (index, c) in text.char_indices() {
        match (quote, c) {
            (Some(_), _) if is_escaped => is_escaped = false,
            (Some(_), '\\') => is_escaped = true,
            (Some(open), c) if open == c => quote = None,
            (Some(_), _) => {}
            (None, '\'' | '"') => quote = Some(c),
            (None, '{') => depth += 1,
            (None, '}') if depth == 1 => return Some(index),
            (None, '}') => depth -= 1,
            (None, _) => {}
        }
    }
    None
}

/// Returns `true` if `source` is quoted or references the event. A single word is a literal.
fn is_expression(source: &str) -> bool {
    let is_word = source.chars().all(char::is_alphanumeric);
    let uses_event = |expr: IdedExpr| scope::references_event(&expr);
    !is_word && (source.starts_with(['\'', '"']) || parse(source).is_ok_and(uses_event))
}

#[cfg(test)]
mod tests {
    use bson::doc;

    use std::sync::Arc;

    use super::*;
    use crate::{
        model::{
            payload::Payload,
            raw_event::RawEvent,
            row::{Change, EventData, NamedEvent},
        },
        sink::fixtures,
    };

    fn message(event: impl Into<RawEvent>) -> Message {
        let mut message = fixtures::message("a", "");
        Arc::make_mut(&mut message.row).event = event.into();
        message
    }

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
        ] {
            let template = Template::parse(source, &[]).unwrap();
            assert_eq!(template.eval(&order()), Ok(expected), "{source}");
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
            let error = Template::parse(source, &[]).err().unwrap();
            assert!(error.contains(&format!("{{{source}}}")), "{error}");
        }
        for source in ["{state.country", "state}", "{stat.country}", "{}"] {
            assert!(Template::parse(source, &[]).is_err(), "{source}");
        }
    }

    #[test]
    fn null_cannot_be_rendered_as_text() {
        let null_country = message(Change::created(doc! { "country": null }));
        let template = Template::parse("orders.{state.country}", &[]).unwrap();
        assert!(
            template
                .eval(&null_country)
                .unwrap_err()
                .contains("is null")
        );
        let template = Template::parse("{state.country}", &[]).unwrap();
        assert_eq!(template.eval(&null_country), Ok(Bson::Null));
        assert!(template.render(&null_country).is_err());
    }

    #[test]
    fn placeholders_are_not_evaluated() {
        let placeholders = [("{name}", "state"), ("{label}", "created")];
        for (source, expected) in [("{name}.{label}", "state.created"), ("state", "state")] {
            let template = Template::parse(source, &placeholders).unwrap();
            assert_eq!(template.eval(&order()), Ok(expected.into()));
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
        let template = Template::parse("{payload.country}.{label}.{key}", &[]).unwrap();
        assert_eq!(template.render(&placed).as_deref(), Ok("fr.created.8"));
        assert_eq!(template.render(&order()).as_deref(), Ok("de.created.7"));
        let template = Template::parse("orders.{state.country}", &[]).unwrap();
        let error = template.render(&placed).unwrap_err();
        assert!(error.contains("{payload.country}"), "{error}");
    }

    #[test]
    fn reading_a_binary_payload_fails() {
        let payload = Payload::binary("application/json", br#"{"a":1}"#.into()).unwrap();
        let placed = message(RawEvent::named("placed", Some("k"), payload, None).unwrap());
        let render = |source| Template::parse(source, &[]).unwrap().render(&placed);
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
            let error = render(source).unwrap_err();
            assert!(error.contains("the payload is binary"), "{source}: {error}");
        }
        let guarded = "{key}.{has(headers.json) ? payload.a : 'none'}";
        assert_eq!(render(guarded).as_deref(), Ok("k.none"));
    }

    #[test]
    fn missing_field_error_suggests_fix() {
        let template = Template::parse("orders.{state.region}", &[]).unwrap();
        let error = template.eval(&order()).unwrap_err();
        assert!(
            error.contains("`state.region` is missing") && error.contains("has(state.region)"),
            "{error}"
        );
    }
}

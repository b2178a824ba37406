//! A text with expressions in braces: `orders.{state.country}`.

use bson::Bson;
use cel::IdedExpr;

use super::{
    expression::{Found, constant, parse},
    payload::fill,
    scope,
};
use crate::{
    model::row::Content,
    routing::{label::text, message::Message},
};

/// A text in which expressions stand in braces. Each is evaluated for the message that is sent.
pub(crate) struct Template(Vec<Part>);

/// Is not known before the message, where that is sent by name.
const LABEL: &str = "label";

enum Part {
    Plain(String),
    /// The label of the message.
    Label,
    Computed {
        written: String,
        parsed: IdedExpr,
    },
}

impl Template {
    /// With `names` filled in where they stand in braces.
    ///
    /// # Errors
    ///
    /// What is wrong with the text, as a phrase. One that is an expression without braces would be sent as it stands, so it is refused.
    pub(crate) fn parse(written: &str, names: &[(&str, &str)]) -> Result<Self, String> {
        if !written.contains('{') && is_expression(written) {
            return Err(format!(
                "this is an expression, and would be sent as it stands; put it in braces: {{{written}}}"
            ));
        }
        let named = names
            .iter()
            .fold(written.to_owned(), |text, (place, name)| {
                text.replace(place, name)
            });
        let (mut parts, mut rest) = (Vec::new(), &*named);
        while let Some(start) = rest.find(['{', '}']) {
            let (plain, from_brace) = rest.split_at(start);
            if from_brace.starts_with('}') {
                return Err(format!("{written:?} has a }} without its {{"));
            }
            let end = closing(from_brace)
                .ok_or_else(|| format!("{written:?} has a {{ without its }}"))?;
            if !plain.is_empty() {
                parts.push(Part::Plain(plain.to_owned()));
            }
            let inner = from_brace[1..end].trim();
            rest = &from_brace[end + 1..];
            if inner == LABEL {
                parts.push(Part::Label);
                continue;
            }
            let (written, parsed) = (inner.to_owned(), parse(inner)?);
            constant(&parsed)?;
            parts.push(Part::Computed { written, parsed });
        }
        if !rest.is_empty() || parts.is_empty() {
            parts.push(Part::Plain(rest.to_owned()));
        }
        Ok(Self(parts))
    }

    /// The text, where it is the same for every message.
    pub(crate) fn fixed(&self) -> Option<&str> {
        match &self.0[..] {
            [Part::Plain(text)] => Some(text),
            _ => None,
        }
    }

    /// One expression alone keeps its type, anything else is a text.
    ///
    /// # Errors
    ///
    /// What is missing or fails in this message, as a phrase.
    pub(crate) fn value(&self, message: &Message) -> Result<Bson, String> {
        match &self.0[..] {
            [part] => part.value(message),
            _ => self.text(message).map(Bson::String),
        }
    }

    /// The same as a text, in which nothing may be missing.
    ///
    /// # Errors
    ///
    /// As [`value`](Self::value), and where a part is null.
    pub(crate) fn text(&self, message: &Message) -> Result<String, String> {
        self.0.iter().map(|part| part.text(message)).collect()
    }
}

impl Part {
    fn value(&self, message: &Message) -> Result<Bson, String> {
        match self {
            Self::Plain(text) => Ok(text.as_str().into()),
            Self::Label => Ok(message.label().into()),
            Self::Computed { written, parsed } => {
                let event = &message.row.event;
                let filled = fill(parsed, event);
                filled.map_err(|problem| missing(written, event).unwrap_or(problem))
            }
        }
    }

    fn text(&self, message: &Message) -> Result<String, String> {
        match (self.value(message)?, self) {
            (Bson::Null, Self::Computed { written, .. }) => Err(format!(
                "`{written}` is null in this row; write {{{written} != null ? {written} : 'none'}}"
            )),
            (value, _) => text(&value).map_err(|error| error.to_string()),
        }
    }
}

/// What to write where a plain path leads nowhere in an event; none if something else is wrong.
fn missing(written: &str, event: &Content) -> Option<String> {
    let is_path = |c: char| c.is_alphanumeric() || "_.".contains(c);
    let (variable, path) = written.split_once('.')?;
    if !written.chars().all(is_path) {
        return None;
    }
    if Found::at(event, variable).is_none() {
        return Some(format!(
            "`{variable}` is part of a change, and this message was sent by name; write {{payload.{path}}}, which is there for both"
        ));
    }
    Found::at(event, written).is_none().then(|| {
        format!("`{written}` is missing in this row; write {{has({written}) ? {written} : 'none'}}")
    })
}

/// Where the brace at the beginning is closed, past those within it and those in quotes.
fn closing(text: &str) -> Option<usize> {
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

/// Whether somebody meant a text to be evaluated: it mentions the event, or is in quotes of its own. A single word may be just that.
fn is_expression(written: &str) -> bool {
    let is_word = written.chars().all(char::is_alphanumeric);
    let mentions = |parsed: IdedExpr| scope::mentions_event(&parsed);
    !is_word && (written.starts_with(['\'', '"']) || parse(written).is_ok_and(mentions))
}

#[cfg(test)]
mod tests {
    use bson::doc;

    use std::sync::Arc;

    use super::*;
    use crate::{
        model::row::{Change, Named},
        sink::fixtures,
    };

    fn message(event: impl Into<Content>) -> Message {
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
    fn what_stands_in_braces_is_computed() {
        for (written, expected) in [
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
            let template = Template::parse(written, &[]).unwrap();
            assert_eq!(template.value(&order()), Ok(expected), "{written}");
        }
    }

    #[test]
    fn an_expression_without_braces_is_refused() {
        for written in [
            "state.country",
            "'orders.' + state.country",
            "'orders'",
            "has(state.country) ? state.country : 'none'",
        ] {
            let problem = Template::parse(written, &[]).err().unwrap();
            assert!(problem.contains(&format!("{{{written}}}")), "{problem}");
        }
        for written in ["{state.country", "state}", "{stat.country}", "{}"] {
            assert!(Template::parse(written, &[]).is_err(), "{written}");
        }
    }

    #[test]
    fn a_null_is_no_part_of_a_text() {
        let nowhere = message(Change::created(doc! { "country": null }));
        let template = Template::parse("orders.{state.country}", &[]).unwrap();
        assert!(template.value(&nowhere).unwrap_err().contains("is null"));
        let template = Template::parse("{state.country}", &[]).unwrap();
        assert_eq!(template.value(&nowhere), Ok(Bson::Null));
        assert!(template.text(&nowhere).is_err());
    }

    #[test]
    fn names_are_filled_in_and_are_no_expressions() {
        let names = [("{name}", "state"), ("{label}", "created")];
        for (written, expected) in [("{name}.{label}", "state.created"), ("state", "state")] {
            let template = Template::parse(written, &names).unwrap();
            assert_eq!(template.value(&order()), Ok(expected.into()));
        }
    }

    #[test]
    fn one_text_serves_changes_and_messages_by_name() {
        let placed = message(Content::Named(Named {
            name: "placed".into(),
            payload: doc! { "country": "fr" }.into(),
            key: 8.into(),
            headers: doc! {},
        }));
        let template = Template::parse("{payload.country}.{label}.{key}", &[]).unwrap();
        assert_eq!(template.text(&placed).as_deref(), Ok("fr.created.8"));
        assert_eq!(template.text(&order()).as_deref(), Ok("de.created.7"));
        let template = Template::parse("orders.{state.country}", &[]).unwrap();
        let problem = template.text(&placed).unwrap_err();
        assert!(problem.contains("{payload.country}"), "{problem}");
    }

    #[test]
    fn what_is_missing_is_named_with_the_remedy() {
        let template = Template::parse("orders.{state.region}", &[]).unwrap();
        let problem = template.value(&order()).unwrap_err();
        assert!(
            problem.contains("`state.region` is missing") && problem.contains("has(state.region)"),
            "{problem}"
        );
    }
}

//! One expression over an event.

use std::{
    sync::{Arc, LazyLock},
    thread,
};

use bson::{Bson, Document};
use cel::{
    Context, Env, IdedExpr, ParseErrors, Value,
    common::{ast::Expr, value::CowVal},
    context::VariableResolver,
};

use super::{scope, value};
use crate::model::row::{Change, Content};

/// The longest text, in bytes, and the most levels of nesting. Parser and evaluation recurse, and the stack of a
/// worker is small: the text is parsed on a stack of its own, and what is nested deeper is never evaluated.
const LONGEST: usize = 8192;
const DEEPEST: usize = 32;
const PARSERS_STACK: usize = 256 << 20;

/// The longest that is repeated of what went wrong: CEL shows whole values.
const TOLD: usize = 200;

/// The standard library of CEL.
pub(super) static STANDARD: LazyLock<Arc<Env>> = LazyLock::new(|| Arc::new(Env::stdlib()));

pub(super) fn parse(text: &str) -> Result<IdedExpr, String> {
    if text.len() > LONGEST {
        return Err(format!("expected at most {LONGEST} bytes"));
    }
    let thread = thread::Builder::new().stack_size(PARSERS_STACK);
    thread::scope(|scope| {
        let parsing = thread.spawn_scoped(scope, || parse_on_this_stack(text));
        let parsing = parsing.map_err(|error| format!("no thread to read it: {error}"))?;
        let parsed = parsing.join();
        parsed.unwrap_or_else(|_| Err("the parser failed on it; write it in another way".into()))
    })
}

fn parse_on_this_stack(text: &str) -> Result<IdedExpr, String> {
    let parsed = STANDARD.parser().parse(text);
    let parsed = parsed.map_err(|errors| told(&errors))?;
    let deep = scope::depth(&parsed);
    if deep > DEEPEST {
        return Err(format!(
            "expected at most {DEEPEST} levels, these are {deep}"
        ));
    }
    scope::check(&parsed)?;
    Ok(parsed)
}

/// What an expression makes, if that does not depend on the event; none if it does.
pub(super) fn constant(expression: &IdedExpr) -> Result<Option<Bson>, String> {
    if scope::mentions_event(expression) {
        return Ok(None);
    }
    let nothing = Change::created(Document::new());
    evaluate(expression, &nothing.into()).map(Some)
}

pub(super) fn evaluate(expression: &IdedExpr, event: &Content) -> Result<Bson, String> {
    let mut context = Context::with_env(STANDARD.clone());
    context.set_variable_resolver(event);
    let made = Value::resolve_val(expression, &context);
    let made = made.map_err(|error| short(&error.to_string()))?;
    value::to_bson(made.as_ref())
}

/// The event, to CEL. It asks for the longest name first, `state.pot.size` before `state.pot` and `state`, so that only
/// what is mentioned is converted. A name that leads nowhere is left to CEL, which asks for a shorter one and finds
/// out what is missing.
impl VariableResolver for Content {
    fn resolve<'b>(&'b self, name: &str) -> Option<CowVal<'b, 'b>> {
        Some(CowVal::Owned(match Found::at(self, name)? {
            Found::Value(value) => value::of_bson(value),
            Found::Document(document) => value::of_document(document),
        }))
    }
}

/// Something in an event.
pub(super) enum Found<'a> {
    Value(&'a Bson),
    /// A variable that is a document.
    Document(&'a Document),
}

impl<'a> Found<'a> {
    /// What a path with dots leads to, variable first; none where it leads nowhere.
    pub(super) fn at(event: &'a Content, path: &str) -> Option<Self> {
        let mut names = path.split('.');
        let variable = Self::variable(event, names.next()?)?;
        names.try_fold(variable, Self::field)
    }

    /// The same of a path in an expression; none if that is no plain path.
    pub(super) fn by(event: &'a Content, path: &Expr) -> Option<Self> {
        match path {
            Expr::Ident(name) => Self::variable(event, name),
            Expr::Select(select) if !select.test => {
                Self::by(event, &select.operand.expr)?.field(&select.field)
            }
            _ => None,
        }
    }

    fn field(self, name: &str) -> Option<Self> {
        match self {
            Self::Document(document) | Self::Value(Bson::Document(document)) => {
                document.get(name).map(Self::Value)
            }
            Self::Value(_) => None,
        }
    }

    fn variable(event: &'a Content, name: &str) -> Option<Self> {
        Some(match (event, name) {
            (_, "key") => Self::Value(event.entity()),
            (_, "headers") => Self::Document(event.headers()),
            (Content::Named(named), "payload") => Self::Value(&named.payload),
            // Of a change, too, so that one routing key serves both kinds.
            (Content::Change(change), "state" | "payload") => Self::Document(&change.state),
            (Content::Change(change), "origin") => match &change.origin {
                Some(origin) => Self::Document(origin),
                None => Self::Value(&Bson::Null),
            },
            (Content::Change(change), "trailers") => Self::Value(&change.trailers),
            (Content::Change(change), "input") => Self::Value(&change.input),
            _ => return None,
        })
    }
}

/// The first complaint of the parser, on one line.
fn told(errors: &ParseErrors) -> String {
    match errors.errors.first() {
        Some(error) => {
            let (line, column) = error.pos;
            let said = short(&error.msg.replace('\n', " "));
            format!("expected a CEL expression; line {line}, column {column}: {said}")
        }
        None => "expected a CEL expression".to_owned(),
    }
}

fn short(text: &str) -> String {
    match text.char_indices().nth(TOLD) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

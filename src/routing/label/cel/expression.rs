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
use crate::model::row::{Change, EventData};

/// The longest text, in bytes, and the most levels of nesting. Parser and evaluation recurse, and the stack of a
/// worker is small: the text is parsed on a stack of its own, and what is nested deeper is never evaluated.
const MAX_LEN: usize = 8192;
const MAX_DEPTH: usize = 32;
const PARSER_STACK_SIZE: usize = 256 << 20;

/// The longest that is repeated of what went wrong: CEL shows whole values.
const MAX_ERROR_LEN: usize = 200;

/// The standard library of CEL.
pub(super) static STDLIB: LazyLock<Arc<Env>> = LazyLock::new(|| Arc::new(Env::stdlib()));

pub(super) fn parse(text: &str) -> Result<IdedExpr, String> {
    if text.len() > MAX_LEN {
        return Err(format!("expected at most {MAX_LEN} bytes"));
    }
    let thread = thread::Builder::new().stack_size(PARSER_STACK_SIZE);
    thread::scope(|scope| {
        let handle = thread.spawn_scoped(scope, || parse_and_check(text));
        let handle = handle.map_err(|error| format!("no thread to read it: {error}"))?;
        let parsed = handle.join();
        parsed.unwrap_or_else(|_| Err("the parser failed on it; write it in another way".into()))
    })
}

fn parse_and_check(text: &str) -> Result<IdedExpr, String> {
    let parsed = STDLIB.parser().parse(text);
    let parsed = parsed.map_err(|errors| format_parse_error(&errors))?;
    let depth = scope::depth(&parsed);
    if depth > MAX_DEPTH {
        return Err(format!(
            "expected at most {MAX_DEPTH} levels, these are {depth}"
        ));
    }
    scope::check_names(&parsed)?;
    Ok(parsed)
}

/// What an expression makes, if that does not depend on the event; none if it does.
pub(super) fn eval_constant(expression: &IdedExpr) -> Result<Option<Bson>, String> {
    if scope::references_event(expression) {
        return Ok(None);
    }
    let empty = Change::created(Document::new());
    evaluate(expression, &empty.into()).map(Some)
}

pub(super) fn evaluate(expression: &IdedExpr, event: &EventData) -> Result<Bson, String> {
    let mut context = Context::with_env(STDLIB.clone());
    context.set_variable_resolver(event);
    let result = Value::resolve_val(expression, &context);
    let result = result.map_err(|error| truncate(&error.to_string()))?;
    value::to_bson(result.as_ref())
}

/// The event, to CEL. It asks for the longest name first, `state.pot.size` before `state.pot` and `state`, so that only
/// what is mentioned is converted. A name that leads nowhere is left to CEL, which asks for a shorter one and finds
/// out what is missing.
impl VariableResolver for EventData {
    fn resolve<'b>(&'b self, name: &str) -> Option<CowVal<'b, 'b>> {
        Some(CowVal::Owned(match FieldRef::from_path(self, name)? {
            FieldRef::Value(value) => value::from_bson(value),
            FieldRef::Document(document) => value::from_document(document),
        }))
    }
}

/// Something in an event.
pub(super) enum FieldRef<'a> {
    Value(&'a Bson),
    /// A variable that is a document.
    Document(&'a Document),
}

impl<'a> FieldRef<'a> {
    /// What a path with dots leads to, variable first; none where it leads nowhere.
    pub(super) fn from_path(event: &'a EventData, path: &str) -> Option<Self> {
        let mut names = path.split('.');
        let variable = Self::variable(event, names.next()?)?;
        names.try_fold(variable, Self::field)
    }

    /// The same of a path in an expression; none if that is no plain path.
    pub(super) fn from_expr(event: &'a EventData, path: &Expr) -> Option<Self> {
        match path {
            Expr::Ident(name) => Self::variable(event, name),
            Expr::Select(select) if !select.test => {
                Self::from_expr(event, &select.operand.expr)?.field(&select.field)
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

    fn variable(event: &'a EventData, name: &str) -> Option<Self> {
        Some(match (event, name) {
            (_, "key") => Self::Value(event.entity_id()),
            (_, "headers") => Self::Document(event.headers()),
            (EventData::Named(named), "payload") => Self::Value(&named.payload),
            // Of a change, too, so that one routing key serves both kinds.
            (EventData::Change(change), "state" | "payload") => Self::Document(&change.state),
            (EventData::Change(change), "origin") => match &change.origin {
                Some(origin) => Self::Document(origin),
                None => Self::Value(&Bson::Null),
            },
            (EventData::Change(change), "trailers") => Self::Value(&change.trailers),
            (EventData::Change(change), "input") => Self::Value(&change.input),
            _ => return None,
        })
    }
}

/// The first complaint of the parser, on one line.
fn format_parse_error(errors: &ParseErrors) -> String {
    match errors.errors.first() {
        Some(error) => {
            let (line, column) = error.pos;
            let message = truncate(&error.msg.replace('\n', " "));
            format!("expected a CEL expression; line {line}, column {column}: {message}")
        }
        None => "expected a CEL expression".to_owned(),
    }
}

fn truncate(text: &str) -> String {
    match text.char_indices().nth(MAX_ERROR_LEN) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

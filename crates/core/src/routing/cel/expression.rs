//! Parses and evaluates a CEL expression.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
};

use bson::{Bson, Document};
use cel::{
    Context, ExecutionError, IdedExpr, ParseErrors, Value,
    common::{
        ast::Expr,
        value::{CowVal, Val},
    },
    context::VariableResolver,
};

use super::{
    ast, budget,
    decimal::DECIMAL_TYPE,
    functions::{STDLIB, redirect},
    regex, scope, value,
};
use crate::{
    model::{
        entity_fields::EntityFields,
        event::{Change, EventData},
        raw_event::{Decoded, RawEvent},
    },
    routing::message::Message,
    util::text::abbreviate,
};

// Parsing and evaluation recurse, and worker stacks are small. To avoid an overflow, limit the
// length in bytes, parse on a thread with a large stack, and reject deep nesting.
const MAX_LEN: usize = 8192;
const MAX_DEPTH: usize = 32;
const PARSER_STACK_SIZE: usize = 256 << 20;

/// In characters. CEL errors can include entire values.
const MAX_ERROR_LEN: usize = 200;

/// A decoded value takes over 100 bytes, however short it is in the row.
const MAX_VALUES: usize = 250_000;

const BINARY_PAYLOAD: &str = "the payload is binary, so an expression cannot read it; put the value in the event's key or headers";

/// Parses an expression that may use the fields of the event and the `extra` variables.
pub(super) fn parse(text: &str, extra: &[&str]) -> Result<IdedExpr, String> {
    if text.len() > MAX_LEN {
        return Err(format!("expected at most {MAX_LEN} bytes"));
    }

    let thread = thread::Builder::new().stack_size(PARSER_STACK_SIZE);
    thread::scope(|scope| {
        thread
            .spawn_scoped(scope, || parse_and_check(text, extra))
            .map_err(|error| format!("failed to start the CEL parser: {error}"))?
            .join()
            .unwrap_or_else(|_| Err("the CEL parser panicked; rewrite the expression".into()))
    })
}

fn parse_and_check(text: &str, extra: &[&str]) -> Result<IdedExpr, String> {
    let mut parsed = STDLIB
        .parser()
        .parse(text)
        .map_err(|errors| format_parse_error(&errors))?;
    scope::check_names(&parsed, extra)?;

    budget::meter(&mut parsed);
    let depth = ast::depth(&parsed);
    if depth > MAX_DEPTH {
        return Err(format!(
            "expected at most {MAX_DEPTH} levels of nesting, found {depth}"
        ));
    }

    redirect(&mut parsed);
    Ok(parsed)
}

/// Returns the value of `expression`, or `None` if that depends on the event.
pub(super) fn eval_constant(expression: &IdedExpr) -> Result<Option<Bson>, String> {
    if scope::has_variables(expression) {
        return Ok(None);
    }

    let event = &EventData::from(Change::created(Document::new()));
    let fields = &EntityFields::default();
    evaluate(expression, &Variables::new(event, fields)).map(Some)
}

/// Decodes `event` for an expression. Fails if that would take too much memory.
pub(super) fn decode(event: &RawEvent) -> Result<Decoded<'_>, String> {
    if event.has_more_values_than(MAX_VALUES) {
        return Err(format!(
            "the event has more than {MAX_VALUES} values, too many for an expression; split it, or \
             write its payload as binary"
        ));
    }
    Ok(event.decoded())
}

/// Evaluates `expression` in CEL within the [budget], and converts the result to BSON.
pub(super) fn evaluate(expression: &IdedExpr, variables: &Variables<'_>) -> Result<Bson, String> {
    let resolver = Resolver {
        variables,
        converted: OnceLock::new(),
        needs_binary: AtomicBool::new(false),
    };
    let mut context = Context::with_env(STDLIB.clone());
    context.set_variable_resolver(&resolver);

    let result = budget::enforce(|| {
        let result = Value::resolve_val(expression, &context)
            .map_err(|error| format_execution_error(&error))?;
        value::to_bson(result.as_ref())
    });
    regex::clear();

    if resolver.needs_binary.load(Relaxed) {
        return Err(BINARY_PAYLOAD.into());
    }
    result
}

/// The source of an expression's variables.
pub(super) struct Variables<'a> {
    pub(super) event: &'a EventData,
    pub(super) fields: &'a EntityFields,
    /// `None` for the expressions of a label.
    pub(super) message: Option<&'a Message>,
}

impl<'a> Variables<'a> {
    pub(super) fn new(event: &'a EventData, fields: &'a EntityFields) -> Self {
        Self {
            event,
            fields,
            message: None,
        }
    }

    pub(super) fn has_binary_payload(&self) -> bool {
        matches!(self.event, EventData::Named(named) if named.content_type.is_some())
    }
}

struct Resolver<'a> {
    variables: &'a Variables<'a>,
    /// The paths that were looked up, so that a loop converts each only once.
    converted: OnceLock<Box<Converted<'a>>>,
    /// Set once a binary payload is looked up. An error would not do, because `||` and `&&` can
    /// absorb it, and the expression would take the other operand's value.
    needs_binary: AtomicBool,
}

/// A linked list, because it can grow while its values are borrowed.
struct Converted<'a> {
    path: String,
    value: Box<dyn Val + 'a>,
    next: OnceLock<Box<Converted<'a>>>,
}

/// CEL tries the longest path first (`state.a.b`, then `state.a`), so only referenced values are
/// converted. On `None`, it falls back to a shorter path and reports the missing field.
impl VariableResolver for Resolver<'_> {
    fn resolve<'b>(&'b self, name: &str) -> Option<CowVal<'b, 'b>> {
        if self.variables.has_binary_payload() && name.split('.').next() == Some("payload") {
            self.needs_binary.store(true, Relaxed);
        }

        let mut slot = &self.converted;
        while let Some(converted) = slot.get() {
            if converted.path == name {
                return Some(CowVal::Borrowed(&*converted.value));
            }
            slot = &converted.next;
        }

        let value = match FieldRef::from_path(self.variables, name)? {
            FieldRef::Value(value) => value::from_bson(value),
            FieldRef::Document(document) => value::from_document(document),
            FieldRef::Text(text) => value::from_str(text),
        };
        budget::record_input(&*value);

        let path = name.to_owned();
        let next = OnceLock::new();
        let converted = slot.get_or_init(|| Box::new(Converted { path, value, next }));
        Some(CowVal::Borrowed(&*converted.value))
    }
}

pub(super) enum FieldRef<'a> {
    Value(&'a Bson),
    Document(&'a Document),
    Text(&'a str),
}

impl<'a> FieldRef<'a> {
    pub(super) fn from_path(variables: &Variables<'a>, path: &str) -> Option<Self> {
        let mut names = path.split('.');
        let variable = Self::variable(variables, names.next()?)?;
        names.try_fold(variable, Self::field)
    }

    /// Like [`from_path`](Self::from_path), but also returns `None` for anything but a plain path.
    pub(super) fn from_expr(variables: &Variables<'a>, path: &Expr) -> Option<Self> {
        match path {
            Expr::Ident(name) => Self::variable(variables, name),
            Expr::Select(select) if !select.test => {
                Self::from_expr(variables, &select.operand.expr)?.field(&select.field)
            }
            _ => None,
        }
    }

    fn field(self, name: &str) -> Option<Self> {
        match self {
            Self::Document(document) | Self::Value(Bson::Document(document)) => {
                document.get(name).map(Self::Value)
            }
            Self::Value(_) | Self::Text(_) => None,
        }
    }

    /// Returns the variable `name`, or `None` if this kind of event or expression lacks it.
    fn variable(variables: &Variables<'a>, name: &str) -> Option<Self> {
        let event = variables.event;
        Some(match (event, name) {
            (EventData::Named(named), "key") => Self::Value(&named.key),
            (EventData::Change(change), "key") => {
                let id = change.state.get(&*variables.fields.id);
                Self::Value(id.unwrap_or(&Bson::Null))
            }
            (_, "id") => Self::Text(variables.message?.row_id()),
            (_, "component") => Self::Text(variables.message?.component()),
            (_, "tenant") => Self::Text(variables.message?.tenant()?),
            (_, "label") => Self::Text(variables.message?.label()),
            (_, "headers") => Self::Document(event.headers()),
            (_, "payload") if variables.has_binary_payload() => return None,
            (EventData::Named(named), "payload") => Self::Value(&named.payload),
            // `payload` aliases `state`, so one template works for changes and named events.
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

fn format_execution_error(error: &ExecutionError) -> String {
    let operator = match error {
        ExecutionError::UnsupportedBinaryOperator(operator, ..) => *operator,
        // Concatenation reports a decimal operand this way.
        ExecutionError::UnexpectedType { got, .. } if got == DECIMAL_TYPE.name() => {
            return "a decimal cannot be used here; convert it with string(…) or double(…)".into();
        }
        _ => return truncate(&error.to_string()),
    };

    let example = match operator {
        "add" => "double(a) + double(b) or string(a) + string(b)",
        "sub" => "double(a) - double(b)",
        "mul" => "double(a) * double(b)",
        "div" => "double(a) / double(b)",
        "rem" => "int(a) % int(b)",
        _ => return truncate(&error.to_string()),
    };

    format!(
        "unsupported operands: arithmetic cannot mix types or use decimals; convert them, as in {example}"
    )
}

fn truncate(text: &str) -> String {
    abbreviate(text, MAX_ERROR_LEN).into_owned()
}

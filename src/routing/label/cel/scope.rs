//! What an expression mentions, found before it is ever evaluated.

use cel::{
    Context, ExecutionError, Value,
    common::ast::{CallExpr, EntryExpr, Expr, IdedExpr, MapExpr, StructExpr},
};

use super::expression::STANDARD;
use crate::model::row::PARTS;

/// In front of the names of functions: `optional.of(…)`.
const NAMESPACE: &str = "optional";

/// Refuses names that are neither variables of an event nor anything of CEL's.
pub(super) fn check(expression: &IdedExpr) -> Result<(), String> {
    let mentions = Mentions::of(expression);
    // First, as a misspelt `map` leaves its variable without meaning as well.
    if let Some(name) = mentions.functions.iter().find(|name| !is_function(name)) {
        return Err(format!(
            "there is no function {name}, or not with so many arguments; there are those of CEL's standard library"
        ));
    }
    let is_stranger = |name: &&&str| !PARTS.contains(*name) && !is_type(name);
    match mentions.variables.iter().find(is_stranger) {
        Some(name) => Err(format!(
            "there is no variable {name}; there are {}; a text stands in quotes: '{name}'",
            PARTS.join(", ")
        )),
        None => Ok(()),
    }
}

/// Whether what it makes depends on the event.
pub(super) fn mentions_event(expression: &IdedExpr) -> bool {
    let variables = Mentions::of(expression).variables;
    variables.iter().any(|name| PARTS.contains(name))
}

/// Levels of nesting.
pub(super) fn depth(expression: &IdedExpr) -> usize {
    1 + parts(expression).into_iter().map(depth).max().unwrap_or(0)
}

#[derive(Default)]
struct Mentions<'e> {
    /// Free ones: not those that `map`, `all` and the like bring with them.
    variables: Vec<&'e str>,
    functions: Vec<&'e str>,
    bound: Vec<&'e str>,
}

impl<'e> Mentions<'e> {
    fn of(expression: &'e IdedExpr) -> Self {
        let mut mentions = Self::default();
        mentions.collect(expression);
        mentions
    }

    fn collect(&mut self, expression: &'e IdedExpr) {
        let mut parts = parts(expression);
        let outside = self.bound.len();
        match &expression.expr {
            Expr::Ident(name) if !self.bound.contains(&name.as_str()) => self.variables.push(name),
            Expr::Call(call) => {
                self.functions.push(&call.func_name);
                let is_namespace = |target: &IdedExpr| target.expr == Expr::Ident(NAMESPACE.into());
                if call.target.as_deref().is_some_and(is_namespace) {
                    parts.remove(0);
                }
            }
            Expr::Comprehension(each) => {
                // What it goes through, and what it begins with, do not see its variables.
                parts.drain(..2).for_each(|part| self.collect(part));
                self.bound
                    .extend([each.iter_var.as_str(), each.accu_var.as_str()]);
                self.bound.extend(each.iter_var2.as_deref());
            }
            _ => {}
        }
        parts.into_iter().for_each(|part| self.collect(part));
        self.bound.truncate(outside);
    }
}

/// What an expression is made of, in the order in which it is written.
fn parts(expression: &IdedExpr) -> Vec<&IdedExpr> {
    match &expression.expr {
        Expr::Unspecified | Expr::Ident(_) | Expr::Literal(_) => Vec::new(),
        Expr::Call(call) => {
            let target = call.target.as_deref().into_iter();
            target.chain(&call.args).collect()
        }
        Expr::Comprehension(each) => vec![
            &each.iter_range,
            &each.accu_init,
            &each.loop_cond,
            &each.loop_step,
            &each.result,
        ],
        Expr::List(list) => list.elements.iter().collect(),
        Expr::Map(MapExpr { entries }) | Expr::Struct(StructExpr { entries, .. }) => {
            let parts = entries.iter().flat_map(|entry| match &entry.expr {
                EntryExpr::StructField(field) => vec![&field.value],
                EntryExpr::MapEntry(entry) => vec![&entry.key, &entry.value],
            });
            parts.collect()
        }
        Expr::Select(select) => vec![&select.operand],
    }
}

fn is_type(name: &str) -> bool {
    exists(Expr::Ident(name.to_owned()))
}

/// Operators are no names.
fn is_function(name: &str) -> bool {
    if !name.starts_with(|first: char| first.is_alphabetic()) {
        return true;
    }
    let call = |target: Option<Expr>| {
        Expr::Call(CallExpr {
            func_name: name.to_owned(),
            target: target.map(|expr| IdedExpr { id: 0, expr }.into()),
            args: Vec::new(),
        })
    };
    let text = Expr::List(Default::default());
    let namespace = Expr::Ident(NAMESPACE.to_owned());
    [None, Some(text), Some(namespace)]
        .into_iter()
        .any(|target| exists(call(target)))
}

/// CEL cannot be asked what it has; it says so when it evaluates what it has not.
fn exists(expr: Expr) -> bool {
    let context = Context::with_env(STANDARD.clone());
    let made = Value::resolve_val(&IdedExpr { id: 0, expr }, &context).map(|_| ());
    !matches!(made, Err(ExecutionError::UndeclaredReference(_)))
}

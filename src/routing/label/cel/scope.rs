//! What an expression mentions, found before it is ever evaluated.

use cel::{
    Context, ExecutionError, Value,
    common::ast::{CallExpr, EntryExpr, Expr, IdedExpr, MapExpr, StructExpr},
};

use super::expression::STDLIB;
use crate::model::row::EVENT_FIELDS;

/// In front of the names of functions: `optional.of(…)`.
const OPTIONAL_NAMESPACE: &str = "optional";

/// Refuses names that are neither variables of an event nor anything of CEL's.
pub(super) fn check_names(expression: &IdedExpr) -> Result<(), String> {
    let refs = References::new(expression);
    // First, as a misspelt `map` leaves its variable without meaning as well.
    if let Some(name) = refs.functions.iter().find(|name| !is_function(name)) {
        return Err(format!(
            "there is no function {name}, or not with so many arguments; there are those of CEL's standard library"
        ));
    }
    let is_unknown = |name: &&&str| !EVENT_FIELDS.contains(*name) && !is_type(name);
    match refs.variables.iter().find(is_unknown) {
        Some(name) => Err(format!(
            "there is no variable {name}; there are {}; a text stands in quotes: '{name}'",
            EVENT_FIELDS.join(", ")
        )),
        None => Ok(()),
    }
}

/// Whether what it makes depends on the event.
pub(super) fn references_event(expression: &IdedExpr) -> bool {
    let variables = References::new(expression).variables;
    variables.iter().any(|name| EVENT_FIELDS.contains(name))
}

/// Levels of nesting.
pub(super) fn depth(expression: &IdedExpr) -> usize {
    1 + children(expression)
        .into_iter()
        .map(depth)
        .max()
        .unwrap_or(0)
}

#[derive(Default)]
struct References<'e> {
    /// Free ones: not those that `map`, `all` and the like bring with them.
    variables: Vec<&'e str>,
    functions: Vec<&'e str>,
    bound: Vec<&'e str>,
}

impl<'e> References<'e> {
    fn new(expression: &'e IdedExpr) -> Self {
        let mut refs = Self::default();
        refs.visit(expression);
        refs
    }

    fn visit(&mut self, expression: &'e IdedExpr) {
        let mut children = children(expression);
        let outer_len = self.bound.len();
        match &expression.expr {
            Expr::Ident(name) if !self.bound.contains(&name.as_str()) => self.variables.push(name),
            Expr::Call(call) => {
                self.functions.push(&call.func_name);
                let is_namespace =
                    |target: &IdedExpr| target.expr == Expr::Ident(OPTIONAL_NAMESPACE.into());
                if call.target.as_deref().is_some_and(is_namespace) {
                    children.remove(0);
                }
            }
            Expr::Comprehension(comprehension) => {
                // What it goes through, and what it begins with, do not see its variables.
                children.drain(..2).for_each(|child| self.visit(child));
                self.bound.extend([
                    comprehension.iter_var.as_str(),
                    comprehension.accu_var.as_str(),
                ]);
                self.bound.extend(comprehension.iter_var2.as_deref());
            }
            _ => {}
        }
        children.into_iter().for_each(|child| self.visit(child));
        self.bound.truncate(outer_len);
    }
}

/// What an expression is made of, in the order in which it is written.
fn children(expression: &IdedExpr) -> Vec<&IdedExpr> {
    match &expression.expr {
        Expr::Unspecified | Expr::Ident(_) | Expr::Literal(_) => Vec::new(),
        Expr::Call(call) => {
            let target = call.target.as_deref().into_iter();
            target.chain(&call.args).collect()
        }
        Expr::Comprehension(comprehension) => vec![
            &comprehension.iter_range,
            &comprehension.accu_init,
            &comprehension.loop_cond,
            &comprehension.loop_step,
            &comprehension.result,
        ],
        Expr::List(list) => list.elements.iter().collect(),
        Expr::Map(MapExpr { entries }) | Expr::Struct(StructExpr { entries, .. }) => {
            let children = entries.iter().flat_map(|entry| match &entry.expr {
                EntryExpr::StructField(field) => vec![&field.value],
                EntryExpr::MapEntry(entry) => vec![&entry.key, &entry.value],
            });
            children.collect()
        }
        Expr::Select(select) => vec![&select.operand],
    }
}

fn is_type(name: &str) -> bool {
    is_declared(Expr::Ident(name.to_owned()))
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
    let list = Expr::List(Default::default());
    let namespace = Expr::Ident(OPTIONAL_NAMESPACE.to_owned());
    [None, Some(list), Some(namespace)]
        .into_iter()
        .any(|target| is_declared(call(target)))
}

/// CEL cannot be asked what it has; it says so when it evaluates what it has not.
fn is_declared(expr: Expr) -> bool {
    let context = Context::with_env(STDLIB.clone());
    let result = Value::resolve_val(&IdedExpr { id: 0, expr }, &context).map(|_| ());
    !matches!(result, Err(ExecutionError::UndeclaredReference(_)))
}

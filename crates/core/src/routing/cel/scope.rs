//! Static analysis of the names that an expression references.

use cel::{
    Context, ExecutionError, Value,
    common::ast::{CallExpr, Expr, IdedExpr},
};

use super::{
    ast::{OPTIONAL_NAMESPACE, children},
    functions::STDLIB,
};
use crate::model::event::EVENT_FIELDS;

/// The variables that filters and templates have in addition to the fields of the event.
pub(super) const MESSAGE_FIELDS: [&str; 4] = ["id", "component", "label", "tenant"];

/// Fails if `expression` uses an unknown function, or a variable that is neither a field of the
/// event nor in `extra`.
pub(super) fn check_names(expression: &IdedExpr, extra: &[&str]) -> Result<(), String> {
    let refs = References::new(expression);

    // Check functions first, because a misspelled `map` also leaves its variable unbound.
    if let Some(name) = refs.functions.iter().find(|name| !is_function(name)) {
        return Err(format!(
            "unknown function {name}, or wrong number of arguments; expected a function from the CEL standard library"
        ));
    }

    let known = [&EVENT_FIELDS, extra].concat();
    match refs
        .variables
        .into_iter()
        .find(|name| !known.contains(name) && !is_type(name))
    {
        Some(name) => Err(format!(
            "unknown variable {name}; expected one of {}, or a quoted string: '{name}'",
            known.join(", ")
        )),
        None => Ok(()),
    }
}

pub(super) fn has_variables(expression: &IdedExpr) -> bool {
    let variables = References::new(expression).variables;
    let is_known = |name| EVENT_FIELDS.contains(name) || MESSAGE_FIELDS.contains(name);
    variables.iter().any(is_known)
}

pub(super) fn reads_tenant(expression: &IdedExpr) -> bool {
    References::new(expression).variables.contains(&"tenant")
}

/// Returns `true` if `expression` has the same value for all events with one name.
pub(super) fn depends_only_on_name(expression: &IdedExpr) -> bool {
    let variables = References::new(expression).variables;
    let is_content = |name: &&str| EVENT_FIELDS.contains(name) || ["id", "tenant"].contains(name);
    !variables.iter().any(is_content)
}

#[derive(Default)]
struct References<'e> {
    /// Free variables, excluding those bound by macros such as `map` and `all`.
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

    /// Collects the variables and functions of `expression`, at any depth.
    fn visit(&mut self, expression: &'e IdedExpr) {
        let mut children = children(expression);
        let outer_len = self.bound.len();

        match &expression.expr {
            Expr::Ident(name) if !self.bound.contains(&name.as_str()) => self.variables.push(name),
            Expr::Call(call) => {
                self.functions.push(&call.func_name);
                // In `optional.of(a)`, the target is not a variable.
                let is_namespace =
                    |target: &IdedExpr| target.expr == Expr::Ident(OPTIONAL_NAMESPACE.into());
                if call.target.as_deref().is_some_and(is_namespace) {
                    children.remove(0);
                }
            }
            Expr::Comprehension(comprehension) => {
                // The range and the initial value are outside the comprehension's scope.
                children.drain(..2).for_each(|child| self.visit(child));
                self.bound.push(&comprehension.iter_var);
                self.bound.push(&comprehension.accu_var);
                self.bound.extend(comprehension.iter_var2.as_deref());
            }
            _ => {}
        }

        children.into_iter().for_each(|child| self.visit(child));
        self.bound.truncate(outer_len);
    }
}

fn is_type(name: &str) -> bool {
    is_declared(Expr::Ident(name.to_owned()))
}

/// Also returns `true` for operators, whose names do not start with a letter.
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

    // Try it as `name()`, as a method, and as `optional.name()`.
    let list = Expr::List(Default::default());
    let namespace = Expr::Ident(OPTIONAL_NAMESPACE.to_owned());
    [None, Some(list), Some(namespace)]
        .into_iter()
        .any(|target| is_declared(call(target)))
}

/// The `cel` crate cannot list its declarations, so find out by evaluating `expr`.
fn is_declared(expr: Expr) -> bool {
    let context = Context::with_env(STDLIB.clone());
    let result = Value::resolve_val(&IdedExpr { id: 0, expr }, &context).map(|_| ());
    !matches!(result, Err(ExecutionError::UndeclaredReference(_)))
}

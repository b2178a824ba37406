//! Limits the work of one evaluation, in *steps*.
//!
//! A step is a node of the expression that a loop evaluates, or a value or 16 bytes of text that
//! are copied or scanned. The `cel` crate has no such limit, so [`meter`] adds calls that count:
//!
//! - A loop pays in advance for its body on every item, even if it ends early.
//! - A reference to a variable, or to a part of one, pays for the size of the value. That covers
//!   whatever is computed from it, except for functions that pay for themselves.

use std::cell::Cell;

use cel::{
    ExecutionError, IdedExpr,
    common::{
        ast::{
            CallExpr, Expr, LiteralValue,
            operators::{EQUALS, IN, INDEX, NOT_EQUALS, OPT_INDEX, OPT_SELECT},
        },
        functions::Function,
        types::{CelBytes, CelDouble, CelInt, CelList, CelMap, CelOptional, CelString},
        value::{CowVal, Val},
    },
};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task::block_in_place,
};

use super::{
    ast::{OPTIONAL_NAMESPACE, children, children_mut},
    value::CallResult,
};

/// The budget is this many steps, plus [`INPUT_FACTOR`] times the size of what the expression reads
/// from the event. An expression that is linear in a large event therefore fits.
const BASE_STEPS: usize = 1_000_000;
const INPUT_FACTOR: usize = 20;
const MAX_STEPS: usize = 20_000_000;

/// The most steps on a thread that has other tasks to run. They take about a millisecond.
const INLINE_STEPS: usize = 10_000;

pub(super) const BYTES_PER_STEP: usize = 16;

const EXCEEDED: &str = "the expression exceeds its budget on this event; avoid nested loops and \
                        complex patterns on large values, or let the writer compute the result";

/// The variable in which a macro builds its result. The crate optimizes loops only if it is bare.
const ACCUMULATOR: &str = "@result";

const VALUE: &str = "@value";
const LENGTH: &str = "@length";
const KEY: &str = "@key";
const RANGE: &str = "@range";

/// The functions that [`meter`] calls, with their numbers of arguments. Each returns its first.
pub(super) const FUNCTIONS: [(&str, usize, Function); 4] = [
    (VALUE, 1, pay_for_value),
    (LENGTH, 1, pay_for_length),
    (KEY, 1, pay_for_key),
    (RANGE, 2, pay_for_range),
];

#[derive(Clone, Copy, Default)]
struct Budget {
    /// The size of what was read from the event, in steps.
    input: usize,
    max_steps: usize,
    spent: usize,
    /// Stays set, because `||`, `&&`, `all` and `exists` can absorb an error.
    is_exceeded: bool,
}

thread_local! {
    /// The budget of the current evaluation. The crate passes no context to its overloads.
    static BUDGET: Cell<Budget> = Cell::default();
}

/// Runs `evaluate` within the budget. If it turns out to be expensive, starts it again after the
/// runtime has moved this thread's other tasks elsewhere.
pub(super) fn enforce<T>(evaluate: impl Fn() -> Result<T, String>) -> Result<T, String> {
    // Returns `None` if the budget is exceeded.
    let run = |input, max_steps| {
        BUDGET.set(Budget {
            input,
            max_steps,
            ..Budget::default()
        });
        let result = evaluate();
        (!BUDGET.get().is_exceeded).then_some(result)
    };

    if let Some(result) = run(0, INLINE_STEPS) {
        return result;
    }

    // The converted input is cached, so the second run would not count it again.
    let input = BUDGET.get().input;
    let result = match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => block_in_place(|| run(input, MAX_STEPS)),
        _ => run(input, MAX_STEPS),
    };
    result.unwrap_or_else(|| Err(EXCEEDED.into()))
}

/// Counts `steps`. The next call of [`spend`] fails if they exceed the budget.
pub(super) fn record(steps: usize) {
    let mut budget = BUDGET.get();
    budget.spent = budget.spent.saturating_add(steps);

    let earned = BASE_STEPS.saturating_add(budget.input.saturating_mul(INPUT_FACTOR));
    if budget.spent > earned.min(budget.max_steps) {
        budget.is_exceeded = true;
    }
    BUDGET.set(budget);
}

/// Counts `steps`, and fails if the budget is exceeded.
pub(super) fn spend(steps: usize) -> Result<(), ExecutionError> {
    record(steps);
    if BUDGET.get().is_exceeded {
        return Err(ExecutionError::function_error("budget", "exceeded"));
    }
    Ok(())
}

/// Counts the conversion of a part of the event, which also raises the budget.
pub(super) fn record_input(value: &dyn Val) {
    let mut budget = BUDGET.get();
    let size = deep_size(value);
    budget.input = budget.input.saturating_add(size);
    BUDGET.set(budget);
    record(size);
}

/// Returns the size of `value` in steps, without the values that it contains.
pub(super) fn shallow_size(value: &dyn Val) -> usize {
    let len = if let Some(text) = value.downcast_ref::<CelString<'_>>() {
        text.inner().len()
    } else if let Some(bytes) = value.downcast_ref::<CelBytes<'_>>() {
        bytes.inner().len()
    } else {
        0
    };
    1 + len / BYTES_PER_STEP
}

fn deep_size(value: &dyn Val) -> usize {
    let contents: usize = if let Some(list) = value.downcast_ref::<CelList<'_>>() {
        list.inner().iter().map(|item| deep_size(&**item)).sum()
    } else if let Some(map) = value.downcast_ref::<CelMap<'_>>() {
        map.inner()
            .iter()
            .map(|(key, value)| shallow_size(key.inner()) + deep_size(&**value))
            .sum()
    } else if let Some(optional) = value.downcast_ref::<CelOptional<'_>>() {
        optional.inner().map_or(0, deep_size)
    } else {
        0
    };
    shallow_size(value) + contents
}

fn pay_for_value<'b, 'v>(mut args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    // Measuring is work too, so check first.
    spend(0)?;
    spend(deep_size(&*args[0]))?;
    Ok(args.swap_remove(0))
}

fn pay_for_length<'b, 'v>(mut args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    spend(shallow_size(&*args[0]))?;
    Ok(args.swap_remove(0))
}

fn pay_for_key<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    // The crate would copy the whole list into its error.
    if let Some(number) = args[0].downcast_ref::<CelDouble>()
        && (number.inner().fract() != 0.0 || number.inner().abs() >= i64::MAX as f64)
    {
        let problem = format!("expected an int, found {}", number.inner());
        return Err(ExecutionError::function_error("index", problem));
    }
    pay_for_value(args)
}

/// The second argument is the cost of the loop's body.
fn pay_for_range<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let is_text = args[0].downcast_ref::<CelString<'_>>().is_some();
    let sizer = args[0].as_sizer().filter(|_| !is_text);
    let items = sizer.map_or(0, |sizer| *sizer.size().inner());

    let body = args[1]
        .downcast_ref::<CelInt>()
        .map_or(0, |steps| *steps.inner());
    spend(usize::try_from(items.saturating_mul(body)).unwrap_or(usize::MAX))?;
    pay_for_value(args)
}

/// Adds the calls that count the steps of `expression`.
pub(super) fn meter(expression: &mut IdedExpr) {
    meter_as(expression, Some(VALUE));
}

/// Returns `expression` without the call that [`meter`] puts around a reference.
pub(super) fn unmetered(expression: &IdedExpr) -> &IdedExpr {
    match &expression.expr {
        Expr::Call(call) if call.func_name == VALUE => &call.args[0],
        _ => expression,
    }
}

/// Meters the parts of `expression`. If it is a reference, such as `a` or `a.b`, also wraps it in a
/// call of `payment`: the function that pays for how its value is used, or `None` if that is free.
fn meter_as(expression: &mut IdedExpr, payment: Option<&'static str>) {
    let payment = match &mut expression.expr {
        Expr::Ident(name) => {
            // A macro's accumulator must stay bare, or the `cel` crate would not optimize its loop.
            // The `optional` in `optional.of(x)` is a namespace, not a variable.
            payment.filter(|_| ![ACCUMULATOR, OPTIONAL_NAMESPACE].contains(&&**name))
        }
        Expr::Select(select) => {
            // In `a.b`, only the selected part is paid for, so `a` itself is free. A `test`, which
            // is `has(a.b)`, does not use the value at all.
            meter_as(&mut select.operand, None);
            payment.filter(|_| !select.test)
        }
        // A call can be a reference too, as in `a[0]`.
        Expr::Call(call) => meter_call(call, payment),
        Expr::Comprehension(comprehension) => {
            // A loop, such as `all` or `map`. Wrap the collection in a `RANGE` call, which pays for
            // the `body` nodes once per item.
            let body =
                count_nodes(&comprehension.loop_cond) + count_nodes(&comprehension.loop_step);
            let body = CelInt::from(i64::try_from(body).unwrap_or(i64::MAX));
            meter_as(&mut comprehension.iter_range, None);
            wrap(
                &mut comprehension.iter_range,
                RANGE,
                Some(LiteralValue::Int(body)),
            );

            // Meter the initial value, the step and the result. `loop_cond` is left out: the macros
            // generate it, and it is a constant or only tests the accumulator.
            for part in [
                &mut comprehension.accu_init,
                &mut comprehension.loop_step,
                &mut comprehension.result,
            ] {
                meter(part);
            }
            None
        }
        _ => {
            children_mut(expression).into_iter().for_each(meter);
            None
        }
    };

    if let Some(function) = payment {
        wrap(expression, function, None);
    }
}

/// Meters the operands of `call`, and returns the function that pays for its result, if any.
fn meter_call(call: &mut CallExpr, payment: Option<&'static str>) -> Option<&'static str> {
    let name = call.func_name.as_str();
    if let (INDEX | OPT_INDEX | OPT_SELECT, [container, key]) = (name, &mut call.args[..]) {
        meter_as(container, None);
        meter_as(key, None);
        wrap(key, KEY, None);
        // An optional holds a copy of its value.
        return if name == INDEX { payment } else { Some(VALUE) };
    }

    let operands = call.target.as_deref_mut().into_iter().chain(&mut call.args);
    for (index, operand) in operands.enumerate() {
        let payment = match (name, index) {
            // These pay for what they compare.
            (EQUALS | NOT_EQUALS, _) | (IN, 1) => None,
            ("size", _) => Some(LENGTH),
            _ => Some(VALUE),
        };
        meter_as(operand, payment);
    }
    None
}

fn count_nodes(expression: &IdedExpr) -> usize {
    if let Expr::Literal(literal) = &expression.expr {
        return shallow_size(&*literal.to_val());
    }
    let counts = children(expression).into_iter().map(count_nodes);
    1 + counts.sum::<usize>()
}

/// Replaces `expression` with `function(expression)`, or `function(expression, argument)`.
fn wrap(expression: &mut IdedExpr, function: &str, argument: Option<LiteralValue>) {
    let mut args = vec![std::mem::take(expression)];
    args.extend(argument.map(|literal| IdedExpr {
        id: 0,
        expr: Expr::Literal(literal),
    }));
    expression.expr = Expr::Call(CallExpr {
        func_name: function.to_owned(),
        target: None,
        args,
    });
}

//! Extends the standard library with decimals, timestamps of a fixed precision and `quote`.
//!
//! The `cel` crate does not allow overriding an operator or a standard overload, and its numbers
//! are unequal to any custom type. [`redirect`] therefore renames such calls to the functions here.

use std::{
    cmp::Ordering,
    sync::{Arc, LazyLock},
};

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use cel::{
    Env, ExecutionError, IdedExpr,
    common::{
        ast::{
            Expr,
            operators::{EQUALS, GREATER, GREATER_EQUALS, IN, LESS, LESS_EQUALS, NOT_EQUALS},
        },
        functions::Function,
        traits::Indexer,
        types::{
            CelBool, CelBytes, CelDouble, CelInt, CelList, CelMap, CelNull, CelOptional, CelString,
            CelTimestamp, DYN_TYPE, Type,
        },
        value::{CowVal, Val},
    },
};

use super::{
    ast::children_mut,
    budget::{self, BYTES_PER_STEP, shallow_size},
    decimal::{self, DECIMAL_TYPE, Decimal, is_decimal},
    regex,
    value::CallResult,
};
use crate::model::row::Date;

const MATCHES: &str = "matches";
const STRING: &str = "string";
const TIMESTAMP: &str = "timestamp";

const REDIRECTED: [&str; 10] = [
    EQUALS,
    NOT_EQUALS,
    LESS,
    LESS_EQUALS,
    GREATER,
    GREATER_EQUALS,
    IN,
    MATCHES,
    STRING,
    TIMESTAMP,
];

/// The standard library, with the overloads of this module and of the [budget].
pub(super) static STDLIB: LazyLock<Arc<Env>> = LazyLock::new(|| {
    let mut env = Env::stdlib();

    add_operator(&mut env, EQUALS, |args| Ok(boolean(are_equal(&args)?)));
    add_operator(&mut env, NOT_EQUALS, |args| Ok(boolean(!are_equal(&args)?)));
    add_operator(&mut env, LESS, |args| {
        Ok(boolean(compare(LESS, &args)?.is_lt()))
    });
    add_operator(&mut env, LESS_EQUALS, |args| {
        Ok(boolean(compare(LESS_EQUALS, &args)?.is_le()))
    });
    add_operator(&mut env, GREATER, |args| {
        Ok(boolean(compare(GREATER, &args)?.is_gt()))
    });
    add_operator(&mut env, GREATER_EQUALS, |args| {
        Ok(boolean(compare(GREATER_EQUALS, &args)?.is_ge()))
    });
    add_operator(&mut env, IN, |args| Ok(boolean(is_in(&args)?)));
    add_operator(&mut env, MATCHES, matches);

    add(&mut env, &replacement(STRING), vec![DYN_TYPE], to_string);
    add(
        &mut env,
        &replacement(TIMESTAMP),
        vec![DYN_TYPE],
        to_timestamp,
    );
    add(&mut env, "double", vec![DECIMAL_TYPE.to_owned()], to_double);
    add(&mut env, "int", vec![DECIMAL_TYPE.to_owned()], to_int);
    add(&mut env, "quote", vec![DYN_TYPE], quote);

    for (name, arity, function) in budget::FUNCTIONS {
        let args = (0..arity).map(|_| DYN_TYPE).collect();
        add(&mut env, name, args, function);
    }

    Arc::new(env)
});

fn add_operator(env: &mut Env, operator: &str, function: Function) {
    let args = vec![DYN_TYPE, DYN_TYPE];
    add(env, &replacement(operator), args, function);
}

fn add(env: &mut Env, name: &str, args: Vec<Type>, function: Function) {
    env.add_overload(name, &format!("toa_{name}"), args, function)
        .expect("each overload is added once");
}

/// Returns a name that an expression cannot spell.
fn replacement(name: &str) -> String {
    format!("@{name}")
}

/// Renames the calls that this module replaces, at any depth.
pub(super) fn redirect(expression: &mut IdedExpr) {
    if let Expr::Call(call) = &mut expression.expr {
        // `a.matches(b)` becomes `matches(a, b)`.
        if let Some(target) = call.target.take_if(|_| call.func_name == MATCHES) {
            call.args.insert(0, *target);
        }
        if call.target.is_none() && REDIRECTED.contains(&call.func_name.as_str()) {
            call.func_name = replacement(&call.func_name);
        }
    }
    children_mut(expression).into_iter().for_each(redirect);
}

/// Compares the two arguments, unless the budget is exceeded.
fn are_equal(args: &[CowVal<'_, '_>]) -> Result<bool, ExecutionError> {
    budget::spend(0)?;
    Ok(equals(&*args[0], &*args[1]))
}

/// Like CEL's equality, but a decimal equals any number of the same value, at any depth. Records
/// its work in the budget.
fn equals(left: &dyn Val, right: &dyn Val) -> bool {
    // Pay for this level only, and for the smaller side, where a comparison ends at the latest. The
    // recursive calls pay for the nested values.
    budget::record(shallow_size(left).min(shallow_size(right)));

    if is_decimal(left) || is_decimal(right) {
        return decimal::compare(left, right) == Some(Ordering::Equal);
    }

    // Recurse into lists, maps and optionals here, because CEL's equality would find the decimals
    // in them unequal to other numbers.
    if let Some(left) = left.downcast_ref::<CelList<'_>>()
        && let Some(right) = right.downcast_ref::<CelList<'_>>()
    {
        let mut pairs = left.inner().iter().zip(right.inner());
        return left.inner().len() == right.inner().len()
            && pairs.all(|(left, right)| equals(&**left, &**right));
    }

    if let Some(left) = left.downcast_ref::<CelMap<'_>>()
        && let Some(right) = right.downcast_ref::<CelMap<'_>>()
    {
        return left.inner().len() == right.inner().len()
            && left.inner().iter().all(|(key, value)| {
                budget::record(shallow_size(key.inner()));
                Indexer::get(right, key.inner()).is_ok_and(|other| equals(&**value, &*other))
            });
    }

    if let Some(left) = optional_value(left)
        && let Some(right) = optional_value(right)
    {
        return equals(left, right);
    }

    left.equals(right)
}

fn optional_value(value: &dyn Val) -> Option<&dyn Val> {
    value.downcast_ref::<CelOptional<'_>>()?.inner()
}

fn compare(operator: &str, args: &[CowVal<'_, '_>]) -> Result<Ordering, ExecutionError> {
    let left = &*args[0];
    let right = &*args[1];

    let ordering = if is_decimal(left) || is_decimal(right) {
        decimal::compare(left, right)
    } else {
        left.as_comparer().and_then(|left| left.compare(right).ok())
    };
    ordering.ok_or_else(|| no_overload(operator, args))
}

fn is_in(args: &[CowVal<'_, '_>]) -> Result<bool, ExecutionError> {
    budget::spend(0)?;
    let value = &*args[0];
    let container = &*args[1];

    if let Some(list) = container.downcast_ref::<CelList<'_>>() {
        return Ok(list.inner().iter().any(|item| equals(&**item, value)));
    }

    if is_decimal(value)
        && let Some(map) = container.downcast_ref::<CelMap<'_>>()
    {
        return Ok(map.inner().keys().any(|key| equals(key.inner(), value)));
    }

    match container.as_container() {
        Some(container) => container.contains(value),
        None => Err(no_overload(IN, args)),
    }
}

fn matches<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let text = args[0].downcast_ref::<CelString>();
    let pattern = args[1].downcast_ref::<CelString>();
    let (Some(text), Some(pattern)) = (text, pattern) else {
        return Err(no_overload(MATCHES, &args));
    };
    regex::is_match(text.inner(), pattern.inner()).map(boolean)
}

fn to_string<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    if let Some(decimal) = args[0].downcast_ref::<Decimal>() {
        return Ok(CowVal::owned(CelString::from(decimal.0.to_string())));
    }
    if let Some(time) = args[0].downcast_ref::<CelTimestamp>() {
        let date = Date(time.inner().timestamp_millis());
        return Ok(CowVal::owned(CelString::from(date.to_string())));
    }

    call_standard(STRING, args)
}

/// Converts to UTC, as CEL specifies. The crate keeps a string's offset, and `getHours` would use
/// it.
fn to_timestamp<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let value = call_standard(TIMESTAMP, args)?;
    let Some(time) = value.downcast_ref::<CelTimestamp>() else {
        return Ok(value);
    };

    let utc = time.inner().to_utc().fixed_offset();
    Ok(CowVal::owned(CelTimestamp::from(utc)))
}

/// Calls the standard library's overload of a function that this module replaces.
fn call_standard<'b, 'v>(name: &str, args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    match STDLIB.find_overload(name, &args) {
        Some(standard) => standard(args),
        None => Err(no_overload(name, &args)),
    }
}

fn to_double<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let decimal = args[0].downcast_ref::<Decimal>().copied();
    match decimal.and_then(Decimal::to_double) {
        Some(number) => Ok(CowVal::owned(CelDouble::from(number))),
        None => Err(no_overload("double", &args)),
    }
}

fn to_int<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    let decimal = args[0].downcast_ref::<Decimal>().copied();
    match decimal.and_then(Decimal::to_int) {
        Some(number) => Ok(CowVal::owned(CelInt::from(number))),
        None => Err(ExecutionError::function_error(
            "int",
            "the decimal does not fit in an int; use double(…)",
        )),
    }
}

/// Formats null, a string or bytes as JSON. Bytes become a base64 string.
fn quote<'b, 'v>(args: Vec<CowVal<'b, 'v>>) -> CallResult<'b, 'v> {
    if args[0].downcast_ref::<CelNull>().is_some() {
        return Ok(CowVal::owned(CelString::from("null".to_owned())));
    }

    let json = if let Some(text) = args[0].downcast_ref::<CelString>() {
        json_string(text.inner())
    } else if let Some(bytes) = args[0].downcast_ref::<CelBytes>() {
        json_string(&BASE64.encode(bytes.inner()))
    } else {
        return Err(no_overload("quote", &args));
    };

    // Each nested call can double the length.
    budget::spend(json.len() / BYTES_PER_STEP)?;
    Ok(CowVal::owned(CelString::from(json)))
}

/// Escapes exactly like Kafka Connect's `JsonConverter`, because a key's bytes decide its
/// partition.
fn json_string(text: &str) -> String {
    let mut json = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => json.extend(['\\', c]),
            '\u{8}' => json += r"\b",
            '\u{c}' => json += r"\f",
            '\n' => json += r"\n",
            '\r' => json += r"\r",
            '\t' => json += r"\t",
            ' '..='\u{ffff}' => json.push(c),
            _ => {
                for unit in c.encode_utf16(&mut [0; 2]) {
                    json += &format!(r"\u{unit:04X}");
                }
            }
        }
    }
    json.push('"');

    json
}

fn boolean<'b, 'v>(value: bool) -> CowVal<'b, 'v> {
    CowVal::owned(CelBool::from(value))
}

fn no_overload(name: &str, args: &[CowVal<'_, '_>]) -> ExecutionError {
    let types: Vec<&str> = args.iter().map(|arg| arg.get_type().name()).collect();
    let message = format!("no matching overload for ({})", types.join(", "));
    ExecutionError::function_error(name.trim_matches(['_', '@']), message)
}

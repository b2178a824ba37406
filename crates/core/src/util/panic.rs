//! Keeps a panic in user code from ending the task that called it.

use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind},
};

use crate::error::BoxError;

/// Calls user code, and converts a panic to an error. Also formats an error that it returns,
/// because that runs user code too.
///
/// `call` must not change the relay's own state, which a panic could leave inconsistent.
pub(crate) fn catch_panic<T>(call: impl FnOnce() -> Result<T, BoxError>) -> Result<T, BoxError> {
    let result = catch_unwind(AssertUnwindSafe(|| {
        call().map_err(|error| error.to_string())
    }));
    Ok(result.unwrap_or_else(|panic| Err(describe(&*panic)))?)
}

fn describe(panic: &(dyn Any + Send)) -> String {
    let text = panic
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    format!("panicked: {}", text.unwrap_or("no message"))
}

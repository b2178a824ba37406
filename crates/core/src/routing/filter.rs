//! The filter of a sink.

use std::{fmt, sync::Arc};

use super::message::Message;
use crate::{error::BoxError, util::panic::catch_panic};

type FilterFn = dyn Fn(&Message) -> Result<bool, BoxError> + Send + Sync;

/// The condition under which a sink gets a message.
#[derive(Clone)]
pub struct Condition {
    pub(crate) condition: Arc<FilterFn>,
    /// The CEL expression, or `None` for a function.
    pub(crate) source: Option<String>,
}

impl Condition {
    pub(super) fn matches(&self, message: &Message) -> Result<bool, BoxError> {
        catch_panic(|| (self.condition)(message)).map_err(|error| format!("filter: {error}").into())
    }
}

impl fmt::Debug for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Filter")
    }
}

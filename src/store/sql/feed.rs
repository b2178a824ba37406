//! Follows the rows that are inserted.

pub(crate) mod ordered;
pub(crate) mod tail;

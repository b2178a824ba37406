//! Follows the rows that are inserted.

pub(crate) mod inserts;
pub(crate) mod ordered;

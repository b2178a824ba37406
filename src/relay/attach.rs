//! The startup sequence.

pub(crate) mod registration;
pub(crate) mod spool;

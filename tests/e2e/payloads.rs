//! An event arrives as it was written, or is reported if it cannot.

mod binary;
mod escaping;
mod invalid_fields;
mod malformed;

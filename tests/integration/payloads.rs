//! An event arrives as it was written, or is reported if it cannot.

mod charsets;
mod integrity;
mod library;
mod redaction;

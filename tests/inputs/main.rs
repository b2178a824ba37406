//! Error messages for invalid input. Each must be one line that names the problem and the fix, and
//! must not contain a password.
//!
//! Test tables have one case per line: `input => expected fragment | expected fragment`.

#[path = "../support/mod.rs"]
mod support;

mod fixture;
mod rows;
mod servers;
mod settings;

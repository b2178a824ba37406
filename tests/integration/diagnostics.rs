//! Error messages for invalid input. Each must be one line that names the problem and the fix, and
//! must not contain a password.
//!
//! Test tables have one case per line: `input => expected fragment | expected fragment`.

mod fixture;
mod rows;
mod servers;

//! Setting up: `init`, `check`, privileges, and the errors of a wrong setup.

mod diagnostics;
mod indexes;
mod installs;
mod sql_errors;
mod tables;

//! The parts of the command line that need no database: help, arguments and configuration.

mod help;
mod settings;
mod snapshots;

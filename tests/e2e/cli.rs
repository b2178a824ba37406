//! The parts of the command line that need no server: help, arguments, configuration and the demo.

mod demo;
mod help;
mod settings;
mod snapshots;
mod spellings;

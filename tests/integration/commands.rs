//! End-to-end tests of the CLI against real MongoDB and RabbitMQ servers.

mod check;
mod closed_stdout;
mod cluster;
mod dead_letters;
mod fixture;
mod init;
mod inspect;
mod named;
mod replay;
mod scan;
mod service;
mod sinks;
mod skipped;
mod tail;

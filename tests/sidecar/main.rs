//! The sidecar as a process, next to writers that know nothing of it, with real servers.

#[path = "../support/mod.rs"]
mod support;

mod cluster;
mod collections;
mod delivery;
mod discovery;
mod exchanges;
mod faults;
mod file;
mod fixture;
mod health;
mod integrity;
mod offline;
mod ordered;
mod ownership;
mod privileges;
mod process;
mod quickstart;
mod rolling;
mod routing;
mod scale;
mod shutdown;
mod sinks;
mod toa;
mod webhook;

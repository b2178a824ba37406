//! The console as an operator uses it: a browser, a sidecar, and the servers that they need.

#[path = "../support/mod.rs"]
mod support;

// The sidecar's tests use more of these.
#[allow(dead_code)]
#[path = "../sidecar/fixture.rs"]
mod fixture;
#[allow(dead_code)]
#[path = "../sidecar/process.rs"]
mod process;

mod access;
mod browser;
mod consistency;
mod console;
mod dead_letters;
mod live;
mod pause;
mod screenshots;

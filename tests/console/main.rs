//! End-to-end tests of the console, using a real browser, sidecar and servers.

#[path = "../support/mod.rs"]
mod support;

// Shared with the sidecar tests, which use the remaining items.
#[allow(dead_code)]
#[path = "../sidecar/fixture.rs"]
mod fixture;
#[allow(dead_code)]
#[path = "../sidecar/process.rs"]
mod process;

mod access;
mod browser;
mod chart;
mod consistency;
mod console;
mod dead_letters;
mod http;
mod live;
mod logins;
mod pause;
mod privacy;
mod screenshots;
mod search;

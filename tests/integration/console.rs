//! End-to-end tests of the console, using a real browser, sidecar and servers.

mod access;
mod browser;
mod chart;
mod consistency;
mod dead_letters;
#[cfg(feature = "sqlite")]
mod demo;
mod fixture;
pub mod http;
mod live;
mod logins;
mod pause;
mod privacy;
mod screenshots;
mod search;

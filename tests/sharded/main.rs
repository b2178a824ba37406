//! Black-box tests of the sidecar and the library behind `mongos`.

#[path = "../support/mod.rs"]
mod support;

#[path = "../keyed/oracle.rs"]
mod oracle;

#[path = "../sidecar/process.rs"]
#[expect(
    dead_code,
    reason = "shared with the sidecar suite, which uses all of it"
)]
mod process;

mod chaos;
mod fixture;
mod ordered;
mod outage;
mod polling;
mod service;
mod setup;

//! Black-box tests of `order = "key"`.
//!
//! The [`oracle`] compares what receivers got with the commit order in the change stream. It judges
//! randomized runs ([`chaos`]) and forced interleavings ([`interleavings`]), and [`broken`] shows
//! that it detects faulty setups.

#[path = "../support/mod.rs"]
mod support;

#[path = "../sidecar/process.rs"]
#[expect(
    dead_code,
    reason = "shared with the sidecar suite, which uses all of it"
)]
mod process;

mod blocked;
mod broken;
mod chaos;
mod deployment;
mod fixture;
mod interleavings;
mod oracle;
mod writers;

//! Black-box tests of `order = "key"`.
//!
//! The [`oracle`] compares what receivers got with the commit order in the change stream. It judges
//! randomized runs ([`chaos`]) and forced interleavings ([`interleavings`]), and [`broken`] shows
//! that it detects faulty setups.

mod blocked;
mod broken;
mod chaos;
mod cost;
mod deployment;
mod interleavings;
pub mod oracle;
pub mod outbox;
mod writers;

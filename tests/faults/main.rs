//! The faults that systems of this kind have really had, each staged against real servers.

#[path = "../support/mod.rs"]
mod support;

mod altered;
mod broker;
mod ceiling;
mod consumer;
mod contract;
mod culprit;
mod deliveries;
#[cfg(feature = "sidecar")]
mod init;
#[cfg(feature = "http")]
mod inline;
mod link;
mod load;
mod log;
mod mark;
mod meeting;
#[cfg(feature = "sidecar")]
mod metrics;
mod mongodb;
mod named;
mod once;
mod ordered;
mod patterns;
mod pump;
mod replay;
mod returns;
mod rig;
mod routed;
mod sinks;
mod tls;
mod transaction;
mod write;

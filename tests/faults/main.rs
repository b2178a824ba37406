//! Fault injection tests against real MongoDB and RabbitMQ servers.

#[path = "../support/mod.rs"]
mod support;

mod backlog_limit;
mod broker;
mod completion;
mod connection;
mod consumer;
mod contract;
mod deliveries;
mod entity_fields;
mod fixture;
mod inbox;
#[cfg(feature = "sidecar")]
mod init;
#[cfg(feature = "http")]
mod inline;
mod integrity;
mod interactions;
mod isolation;
mod keyed_writes;
mod load;
mod log;
#[cfg(feature = "sidecar")]
mod metrics;
mod mongodb;
mod named_events;
mod ordered;
mod patterns;
mod pump;
mod replay;
mod returns;
mod sinks;
mod tls;
mod topic_routing;
mod transaction;
mod write;

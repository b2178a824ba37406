//! End-to-end tests of the sidecar binary against real servers. Rows are inserted directly, as a
//! service in another language would insert them.

mod brokers;
mod cluster;
mod collections;
mod consumer_order;
mod declarations;
mod delivery;
mod discovery;
mod embedded;
mod exchanges;
mod faults;
mod file;
pub mod fixture;
mod fleet;
mod health;
mod integrity;
mod membership;
mod memory;
mod monitoring;
mod offline;
mod ordered;
mod ordered_history;
mod ownership;
mod privileges;
mod quickstart;
mod registry;
mod rolling;
mod routing;
mod scale;
mod scheduled;
mod shutdown;
mod sinks;
mod start;
mod toa;
mod webhook;

//! Background tasks that keep the registry, the outboxes and the health reports current.

pub(super) mod abandonment;
pub mod cleanup;
pub(super) mod gauges;
pub(super) mod handover;
pub(super) mod idle;
pub(super) mod maintainer;
pub(super) mod rebalance;
pub(super) mod renamed;
pub(super) mod repair;
pub(super) mod reporter;
pub(super) mod retention;
pub(super) mod sharding;
pub(super) mod waiting;
pub(super) mod watchdog;

//! Background tasks that keep the registry, the outboxes and the health reports current.

pub(crate) mod cleanup;
pub(super) mod gaps;
pub(super) mod gauges;
pub(super) mod handover;
pub(super) mod rebalance;
pub(super) mod renamed;
pub(super) mod renewal;
pub(super) mod repair;
pub(super) mod reporter;
pub(super) mod retention;
pub(super) mod sharding;
pub(super) mod watchdog;

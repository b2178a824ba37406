//! Background tasks that keep the registry, the outboxes and the health reports current.

pub(crate) mod cleanup;
pub(crate) mod gaps;
pub(crate) mod gauges;
pub(crate) mod handover;
pub(crate) mod rebalance;
pub(crate) mod renamed;
pub(crate) mod renewal;
pub(crate) mod repair;
pub(crate) mod reporter;
pub(crate) mod retention;
pub(crate) mod sharding;
pub(crate) mod watchdog;

//! Tests that inject faults into whole deployments, mostly at random, and check the result with an
//! oracle. See `docs/internals/testing.md`.

mod endpoints;
mod key_order;
mod leases;
mod lifecycle;
mod mongo_dump;
mod sharding;
mod storm;
mod tenants;

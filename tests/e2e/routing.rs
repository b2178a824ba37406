//! Which events a sink receives, and where it sends them.

mod formats;
mod patterns;
mod rabbitmq;
mod tenants;

//! The NATS JetStream sink. Every test starts its own server, and reads it with a separate client.

mod abandoned;
mod check;
mod conformance;
mod delivery;
mod fixture;
mod isolation;
mod logins;
mod streams;

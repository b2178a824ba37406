//! The MongoDB store of [toa-outbox]: the stored format, its queries and its change streams.
//!
//! This crate implements the traits of `toa_outbox_core::store`. It executes the transitions that
//! it is given, and knows no sink and no relay. It has no stable API.
//!
//! `database` and `store` implement the two main traits. They build on `feed` (change streams),
//! `documents` (the registry), `inspect` (operators' queries), `rows`, `schema` and `connection`.
//!
//! [toa-outbox]: https://docs.rs/toa-outbox

#![forbid(unsafe_code)]

pub mod codec;
mod collection;
pub mod connection;
mod database;
mod documents;
mod endpoints;
pub mod error;
mod expr;
mod feed;
mod inspect;
pub mod rows;
mod schema;
mod store;
mod tenants;

#[cfg(feature = "test-util")]
pub use collection::Interceptor;
pub use collection::MongoStore;
pub use connection::{clients::MongoDatabase, request::primary};
pub use documents::ttl_index;

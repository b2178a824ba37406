//! The MongoDB implementation of the storage interface.
//!
//! A module imports only from later rows:
//!
//! - `database`, `store`: the implementations of `Database` and `Store`
//! - `feed`, `documents`
//! - `inspect`
//! - `rows`
//! - `schema`
//! - `collection`
//! - `connection`, `codec`, `expr`

pub(crate) mod codec;
mod collection;
pub(crate) mod connection;
mod database;
mod documents;
mod expr;
mod feed;
mod inspect;
pub(crate) mod rows;
mod schema;
mod store;

#[cfg(test)]
pub(crate) use collection::Interceptor;
pub(crate) use collection::MongoStore;
pub(crate) use connection::{clients::MongoDatabase, request::primary};
pub(crate) use documents::ttl_index;

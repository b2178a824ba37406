//! The servers of the `core` tests, which the user may provide.
//!
//! `make test` sets [`MONGODB_VARIABLE`] and [`AMQP_VARIABLE`], either to the user's servers or to
//! stock ones that it has started. Without them, the URLs are those of the shared servers.

use std::env;

use crate::{shared_mongo, shared_rabbit};

const MONGODB_VARIABLE: &str = "TEST_MONGODB";
const AMQP_VARIABLE: &str = "TEST_AMQP";

/// Returns `true` if the tests must use existing servers, and start none.
pub(crate) fn is_selected() -> bool {
    env::var_os(MONGODB_VARIABLE).is_some()
}

/// Returns the URI of a replica set. It has no database, and ends with at least one option.
pub async fn mongodb_uri() -> String {
    match env::var(MONGODB_VARIABLE) {
        Ok(uri) => without_database(&uri),
        Err(_) => shared_mongo().await.uri(),
    }
}

/// Returns the URI of a RabbitMQ broker.
pub async fn amqp_uri() -> String {
    match env::var(AMQP_VARIABLE) {
        Ok(uri) => uri,
        Err(_) => shared_rabbit().await.uri(),
    }
}

fn without_database(uri: &str) -> String {
    let (scheme, rest) = uri.split_once("://").expect("a MongoDB URI");
    let (path, options) = rest.split_once('?').unwrap_or((rest, "retryWrites=true"));
    let (hosts, database) = path.split_once('/').unwrap_or((path, ""));
    let uri = format!("{scheme}://{hosts}/?{options}");

    // The database in a URI is also the default one to authenticate against.
    if hosts.contains('@') && !options.contains("authSource=") {
        let source = if database.is_empty() {
            "admin"
        } else {
            database
        };
        return format!("{uri}&authSource={source}");
    }
    uri
}

//! Startup checks that make a missing write privilege fail early.
//!
//! MongoDB authorizes `explain` like the command it wraps but writes nothing, so these checks
//! return the server's own `Unauthorized` error.

use bson::{Document, doc};
use mongodb::Database;

use super::{registry, within};
use crate::error::{Result, UNAUTHORIZED};

/// A kind of write to a collection.
#[derive(Clone, Copy)]
pub(crate) enum Write {
    Update,
    Upsert,
    Remove,
}

/// Fails if the server does not authorize `write` on `collection`.
pub(crate) async fn check(database: &Database, collection: &str, write: Write) -> Result<()> {
    let update = doc! { "$set": { "probe": true } };
    let (attempted, options) = match write {
        Write::Update => (
            "checking privileges find, update",
            doc! { "update": update },
        ),
        Write::Upsert => (
            "checking privileges find, insert, update",
            doc! { "update": update, "upsert": true },
        ),
        Write::Remove => ("checking privileges find, remove", doc! { "remove": true }),
    };
    let mut command = doc! { "findAndModify": collection, "query": { "_id": "probe" } };
    command.extend(options);
    let explain = database.run_command(doc! { "explain": command, "verbosity": "queryPlanner" });
    let collection = database.collection::<Document>(collection);
    authorized(within(&collection, attempted, explain).await)
}

/// Checks access to the membership collection and the registry, which every relay writes.
pub(crate) async fn check_shared(database: &Database) -> Result<()> {
    check(database, super::members::COLLECTION, Write::Upsert).await?;
    check(database, registry::COLLECTION, Write::Upsert).await?;
    check(database, registry::COLLECTION, Write::Remove).await
}

/// Discards every error but `Unauthorized`. For example, the database may not exist yet.
pub(crate) fn authorized<T>(result: Result<T>) -> Result<()> {
    match result {
        Err(error) if error.has_code(UNAUTHORIZED) => Err(error),
        _ => Ok(()),
    }
}

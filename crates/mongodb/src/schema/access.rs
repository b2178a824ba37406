//! Startup checks that make a missing write privilege fail early.
//!
//! MongoDB authorizes `explain` like the command it wraps but writes nothing, so these checks
//! return the server's own `Unauthorized` error.

use bson::{Document, doc};
use mongodb::Database;
use toa_outbox_core::error::Result;

use crate::connection::request::timed;

#[derive(Clone, Copy)]
pub(crate) enum WriteKind {
    Update,
    Upsert,
    Remove,
}

pub(crate) async fn check(database: &Database, collection: &str, write: WriteKind) -> Result<()> {
    let update = doc! { "$set": { "probe": true } };
    let (operation, options) = match write {
        WriteKind::Update => (
            "checking privileges find, update",
            doc! { "update": update },
        ),
        WriteKind::Upsert => (
            "checking privileges find, insert, update",
            doc! { "update": update, "upsert": true },
        ),
        WriteKind::Remove => ("checking privileges find, remove", doc! { "remove": true }),
    };

    let mut command = doc! { "findAndModify": collection, "query": { "_id": "probe" } };
    command.extend(options);
    let explain = database.run_command(doc! { "explain": command, "verbosity": "queryPlanner" });

    let collection = database.collection::<Document>(collection);
    match timed(&collection, operation, explain).await {
        Err(error) if error.is_unauthorized() => Err(error),
        // For example, the database may not exist yet.
        _ => Ok(()),
    }
}

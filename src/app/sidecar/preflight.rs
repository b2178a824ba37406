//! Startup checks of the server and of the user's privileges.

use mongodb::Database;

use crate::{
    error::{Error, Result, UNAUTHORIZED},
    model::settings::Settings,
    store::{
        access,
        change_stream::{Collections, InsertStream},
        server::Hello,
        sharding,
    },
};

/// Fails if the sidecar could not run against `database`.
pub(super) async fn check(database: &Database, server: &Hello, settings: &Settings) -> Result<()> {
    if !server.supports_transactions() {
        let reason = "supports neither transactions nor change streams";
        return Err(Error::standalone(database, reason));
    }
    access::check_shared(database).await?;
    if server.is_mongos() {
        return sharding::check_access(database).await;
    }
    if settings.defer {
        return Ok(());
    }
    match InsertStream::open(database, &Collections::All, &[]).await {
        Err(error) if error.has_code(UNAUTHORIZED) => Err(Error::Unsupported {
            database: database.name().to_owned(),
            problem: format!("{error}, or set TOA_OUTBOX_DEFER=1 to rely on polling"),
        }),
        result => result.map(drop),
    }
}

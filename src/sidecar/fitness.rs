//! Whether the server and the user will do, found out at the start.

use mongodb::Database;

use crate::{
    error::{Error, Result},
    settings::Settings,
    store::{
        feed::{Collections, Feed},
        rights::{NAMELESS, Right, Rights},
        server::Hello,
    },
};

/// Finds out at the start what would fail later.
pub(super) async fn check(database: &Database, settings: &Settings, all: bool) -> Result<()> {
    if !Hello::ask(database).await?.is_transactional() {
        let why = "has no transactions and no change streams";
        return Err(Error::standalone(database, why));
    }
    let had = Rights::ask(database).await?;
    if had.is_none() && !Rights::is_open(database).await? {
        return Err(unfit(database, NAMELESS.join("; ")));
    }
    let discover = Right::to_discover().filter(|_| all);
    may(database, had.as_ref(), Right::to_agree().chain(discover))?;
    if settings.defer {
        return Ok(());
    }
    let follow = Right::to_follow("");
    if let Some(lacking) = had.as_ref().and_then(|had| had.lacking(follow)) {
        let instead = "or set TOA_OUTBOX_DEFER=1 to have rows looked for once an interval instead";
        return Err(unfit(database, format!("{lacking}, {instead}")));
    }
    Feed::open(database, &Collections::All, &[]).await.map(drop)
}

/// Refuses a user who had less than `rights` when the server was asked.
pub(super) fn may(
    database: &Database,
    had: Option<&Rights>,
    rights: impl Iterator<Item = Right>,
) -> Result<()> {
    match had.and_then(|had| had.lacking(rights)) {
        Some(lacking) => Err(unfit(database, lacking)),
        None => Ok(()),
    }
}

fn unfit(database: &Database, problem: impl Into<String>) -> Error {
    Error::Unfit {
        database: database.name().to_owned(),
        problem: problem.into(),
    }
}

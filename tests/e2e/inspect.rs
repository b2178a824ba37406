//! The read-only commands: `list`, `show`, `status` and `tail`.

mod closed_stdout;
mod cluster;
mod cost;
mod list;
mod named;
mod search;
mod status;
mod tail;
mod timeline;
mod unreadable;

use test_support::Fixture;

/// Returns a fixture for `tea_cups_outbox` in the same database.
async fn cups(fixture: &Fixture) -> Fixture {
    fixture.named("tea.cups").init().await
}

/// Returns a fixture that accepts rows. On MongoDB, the first insert creates the outbox, without
/// the indexes and the validator of `init`.
async fn unprepared() -> Fixture {
    let fixture = Fixture::empty().await;
    if fixture.store.is_mongo() {
        return fixture;
    }
    fixture.init().await
}

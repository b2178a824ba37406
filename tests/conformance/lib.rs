//! The contract of the storage interface, tested on every store and through PgBouncer:
//!
//! ```sh
//! cargo test --package conformance -- --include-ignored
//! ```
//!
//! `SEED` repeats a random sequence. The server must share the test's clock.

#![cfg(test)]

mod cursors;
mod endpoints;
mod escaping;
mod fixture;
mod history;
mod inspect;
mod metadata;
mod migrations;
mod paging;
mod rows;
mod transitions;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bson::{DateTime, Document, doc};
use futures::{TryStreamExt, future::join_all};
use test_support::{eventually, store_test};
use toa_outbox_core::{
    error::Result,
    model::{
        backlog_limit::BacklogLimit,
        lane::LANES,
        route::RouteId,
        row::{Date, RowId, RowRef, now_millis},
        sink::Order,
        transition::{
            Attempt, DeliveryUpdate, RegisteredRoute, RegisteredRoutes, SkipCause, Transition,
        },
    },
    store::{
        BATCH_SIZE, Fetched, FinishedRows, InitOptions, RowClass, RowCursor, Store, StoreOptions,
        StoredId,
        backlog::RowFilter,
        feed::ordered::{FeedOptions, OrderedFeed, Unsent},
        fetched_ref,
        inspect::{KnownRoute, RowQuery, RowSummary, StateFilter},
    },
};
use toa_outbox_relay::registry::{
    Registry,
    cursors::{Cursor, SinkCursor, Start},
};

use fixture::{Fixture, NewRow, keyed, row, scheduled};

const OUTBOX: &str = "tea_pots_outbox";
const INIT: InitOptions = InitOptions {
    migrations: &[],
    ordered: true,
    max_size: None,
};
const TIMEOUT: Duration = Duration::from_secs(60);

/// 2001-09-09T01:46:40Z.
const PAST: i64 = 1_000_000_000_000;
const FUTURE: i64 = 10 * PAST;

/// More rows than one page holds.
const MANY: usize = BATCH_SIZE as usize + 50;

fn route(sink: &str) -> RouteId {
    RouteId::new(sink, "*")
}

/// Returns a snapshot that stays fresh however slowly the test runs.
fn registry(sinks: &[&str]) -> RegisteredRoutes {
    let routes = sinks.iter().map(|sink| RegisteredRoute {
        route: route(sink),
        has_cursor: false,
        is_remote: false,
    });
    RegisteredRoutes {
        routes: routes.collect(),
        removed: Vec::new(),
        expires_at: FUTURE,
    }
}

fn failed(error: &str) -> DeliveryUpdate {
    DeliveryUpdate::Failed {
        attempt: Attempt::default(),
        delay: Duration::ZERO,
        error: error.into(),
    }
}

fn dead(error: &str) -> DeliveryUpdate {
    DeliveryUpdate::Dead {
        attempt: Attempt::default(),
        error: error.into(),
    }
}

fn all_lanes() -> Vec<u8> {
    (0..LANES).collect()
}

fn sorted(items: impl IntoIterator<Item = impl ToString>) -> Vec<String> {
    let mut items: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    items.sort();
    items
}

fn distinct(items: impl IntoIterator<Item = String>) -> Vec<String> {
    Vec::from_iter(BTreeSet::from_iter(items))
}

fn to_ids(ids: &[impl AsRef<str>]) -> Vec<StoredId> {
    let ids = ids.iter().map(|id| RowId::Text(id.as_ref().into()));
    ids.map(StoredId::from).collect()
}

fn from_ids(ids: Result<Vec<StoredId>>) -> Vec<String> {
    sorted(ids.unwrap())
}

fn id_of(row: Fetched) -> String {
    fetched_ref(&row).unwrap().id.to_string()
}

/// Returns a time that lies strictly between everything before and after the call.
async fn tick() -> DateTime {
    let time = now_millis() + 2;
    eventually(TIMEOUT, "the clock advances", async || now_millis() > time).await;
    DateTime::from_millis(time)
}

/// Returns the ids of all rows, in the cursor's order.
async fn drain(cursor: Result<Box<dyn RowCursor>>) -> Vec<String> {
    let mut cursor = cursor.unwrap();
    let mut ids = Vec::new();
    while let Some(mut batch) = cursor.next_batch().await.unwrap() {
        ids.extend(batch.rows().map(id_of));
    }
    ids
}

async fn list_due(store: &dyn Store) -> Vec<String> {
    sorted(drain(store.scan(RowClass::Unrouted).await).await)
}

/// Creates and acquires a cursor that starts with the outstanding rows.
async fn backlog_cursor(fixture: &Fixture, sink: &str) -> Cursor {
    let cursor = fixture.cursor(sink);
    cursor.create(Start::Existing).await.unwrap();
    cursor.end_snapshot().await.unwrap();
    cursor.acquire().await.unwrap().unwrap()
}

fn feed_options(routes: &[RouteId], batch_size: u32) -> FeedOptions<'static> {
    FeedOptions {
        batch_size,
        interval: TIMEOUT,
        routes: routes.to_vec(),
        remote_routes: &Vec::new,
        now: &now_millis,
    }
}

/// Returns the ids of the feed's next rows, up to and including `last`.
async fn read_until(feed: &mut dyn OrderedFeed, last: &str) -> Vec<String> {
    let mut ids: Vec<String> = Vec::new();
    let read = async {
        while ids.last().is_none_or(|id| id != last) {
            ids.extend(feed.next().await.unwrap().row.map(id_of));
        }
    };
    let result = tokio::time::timeout(TIMEOUT, read).await;
    assert!(result.is_ok(), "{last} did not follow {ids:?}");
    ids
}

//! Steps that inspect the retention and indexes of the outbox.

use std::time::Duration;

use bson::doc;
use cucumber::then;
use futures::TryStreamExt;
use mongodb::IndexModel;
use test_support::{Store, sql::Engine, state};

use super::world::TestWorld;

async fn indexes(w: &TestWorld) -> Vec<IndexModel> {
    let indexes = w.fixture.collection().list_indexes().await.unwrap();
    indexes.try_collect().await.unwrap()
}

/// Returns the expiry of the TTL index on `publishedAt`, or `None` if there is no TTL index.
async fn ttl(w: &TestWorld) -> Option<Duration> {
    let index_ttl = |index: IndexModel| index.options.and_then(|options| options.expire_after);
    let mut ttls = indexes(w).await.into_iter().filter_map(|index| {
        let keys = index.keys.clone();
        index_ttl(index).map(|duration| (keys, duration))
    });
    let (keys, duration) = ttls.next()?;
    assert_eq!(keys, doc! { "publishedAt": 1 });
    assert!(ttls.next().is_none(), "more than one TTL index");
    Some(duration)
}

/// Returns the stored retention, or `None` if rows are kept forever.
async fn retention(w: &TestWorld) -> Option<Duration> {
    if w.fixture.store.is_mongo() {
        return ttl(w).await;
    }
    let mut records = w.fixture.store.registry().await;
    records.retain(|record| record.contains_key("retention"));
    assert_eq!(records.len(), 1, "{records:?}");
    let text = records[0].get_str("retention").unwrap();
    (text != "forever").then(|| humantime::parse_duration(text).unwrap())
}

#[then("rows never expire")]
async fn rows_never_expire(w: &mut TestWorld) {
    assert_eq!(retention(w).await, None);
}

#[then(regex = r"^rows expire (\d+) s after publication$")]
async fn rows_expire_after(w: &mut TestWorld, seconds: u64) {
    assert_eq!(retention(w).await, Some(Duration::from_secs(seconds)));
}

#[then("the outbox has its indexes")]
async fn has_indexes(w: &mut TestWorld) {
    let Store::Sql(database) = &w.fixture.store else {
        let is_indexed = state::is_indexed(&w.fixture.collection()).await;
        return assert!(is_indexed, "{:?}", indexes(w).await);
    };
    let query = match database.engine {
        Engine::Postgres => "SELECT indexname::text FROM pg_indexes WHERE tablename = ?",
        Engine::MySql | Engine::MariaDb => {
            "SELECT index_name FROM information_schema.statistics \
             WHERE table_schema = database() AND table_name = ?"
        }
        Engine::Sqlite => "SELECT name FROM sqlite_schema WHERE type = 'index' AND tbl_name = ?",
    };
    let indexes = w.query(query, &[&w.fixture.outbox]).await;
    for suffix in ["by_event", "due", "new", "by_key", "done"] {
        let name = format!("{}_{suffix}", w.fixture.outbox);
        assert!(indexes.contains(&name), "{name} is not in {indexes:?}");
    }
}

//! Steps that inspect the indexes of the outbox collection.

use std::time::Duration;

use bson::doc;
use cucumber::then;
use futures::TryStreamExt;
use mongodb::IndexModel;

use super::world::TestWorld;
use crate::support::state;

async fn indexes(w: &TestWorld) -> Vec<IndexModel> {
    let indexes = w.rows().list_indexes().await.unwrap();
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

#[then("rows never expire")]
async fn rows_never_expire(w: &mut TestWorld) {
    assert_eq!(ttl(w).await, None);
}

#[then(regex = r"^rows expire (\d+) s after publication$")]
async fn rows_expire_after(w: &mut TestWorld, seconds: u64) {
    assert_eq!(ttl(w).await, Some(Duration::from_secs(seconds)));
}

#[then("the outbox collection has its indexes")]
async fn has_indexes(w: &mut TestWorld) {
    assert!(state::is_indexed(&w.rows()).await, "{:?}", indexes(w).await);
}

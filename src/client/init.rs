//! Creates a MongoDB outbox ahead of its first use.

use mongodb::Database;
use toa_outbox_core::{error::Result, model::retention::Retention, store::try_set_retention};
use toa_outbox_mongodb::{MongoDatabase, MongoStore};
use toa_outbox_relay::registry::{Author, Registry};

/// Creates an outbox collection with its indexes and a validator that rejects malformed rows.
///
/// This is idempotent. It stores the outbox's name, retention and format version in `outbox_sinks`.
/// The role `readWrite` is enough, except that an existing collection gets the validator only with
/// the `collMod` privilege. A validator or retention that the server refuses is logged as a
/// warning. A validator that the collection already has is kept.
///
/// `retention` sets how long published rows are kept. `None` keeps the current retention, or uses
/// one day for a new outbox; if the outbox has published rows but no known retention, they stay.
/// Indexes that other software created are never modified: if one of them is a TTL index on
/// `publishedAt`, it decides the retention.
///
/// # Errors
///
/// - [`Error::Unsupported`](crate::Error::Unsupported) if the collection holds documents that are
///   not outbox rows, has a different index under the name of an outbox index, or has the format of
///   a newer release. Also if it can delete undelivered rows, because it is capped or has a TTL on
///   another field.
/// - [`Error::Store`](crate::Error::Store) if a MongoDB operation fails, for example for lack of a
///   privilege.
pub async fn init(
    database: &Database,
    collection: &str,
    retention: Option<Retention>,
) -> Result<()> {
    let registry = Registry::new(&MongoDatabase::shared(database));
    let snapshot = registry.load().await?;
    snapshot.check_format(collection)?;

    let store = MongoStore::new(database, collection);
    registry.refuse_hazards(&store).await?;
    store.create().await?;

    let author = Author::Init {
        name: None,
        default_name: None,
        is_chosen: true,
    };
    let manifest = registry
        .write_manifest(&store, &snapshot, author, retention)
        .await?;
    match manifest.retention() {
        Some(retention) => try_set_retention(&store, retention).await,
        None => Ok(()),
    }
}

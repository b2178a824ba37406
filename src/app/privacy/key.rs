//! The key of the masks, without which a reader could confirm a guessed value by hashing it.
//!
//! Links contain masks, so all consoles of a database share one random key. It is the registry
//! document `{ _id: { secret: "masks" }, key }`, which no page serves. Whoever can read it can read
//! the events too.

use std::sync::{LazyLock, Once, OnceLock};

use aws_lc_rs::hmac;
use bson::doc;
use toa_outbox_core::{
    error::{Error, Result},
    store::{
        DatabaseRef,
        documents::{Key, NO_DEADLINE, REGISTRY_COLLECTION},
    },
};

const OPERATION: &str = "loading the key of the console's masks";

/// A process serves one database.
static SHARED: OnceLock<hmac::Key> = OnceLock::new();

/// Returns the shared key or, until that is [loaded](load), one of this process.
pub(super) fn get() -> &'static hmac::Key {
    static LOCAL: LazyLock<hmac::Key> = LazyLock::new(|| to_key(&generate()));
    SHARED.get().unwrap_or_else(|| &LOCAL)
}

/// Loads the shared key, unless that has been done. A failure is only logged, because a console
/// must work with a database account that cannot write.
pub(super) async fn load(database: &DatabaseRef) {
    static WARNING: Once = Once::new();

    if SHARED.get().is_some() {
        return;
    }
    match read_or_create(database).await {
        Ok(secret) => {
            SHARED.get_or_init(|| to_key(&secret));
        }
        Err(error) => WARNING.call_once(|| {
            tracing::warn!(
                %error,
                "links with masked errors work only in this process, until a console that may \
                 write to the database has been opened"
            );
        }),
    }
}

async fn read_or_create(database: &DatabaseRef) -> Result<String> {
    let id = doc! { "secret": "masks" };
    let key = Key::Registry(&id);

    let (mut stored, _) = database.get_document(OPERATION, key).await?;
    if stored.is_none() {
        // Another console may store its key first, so read what is there afterwards.
        let new = doc! { "_id": &id, "key": generate() };
        database
            .swap_document(OPERATION, key, None, Some(&new), NO_DEADLINE)
            .await?;
        (stored, _) = database.get_document(OPERATION, key).await?;
    }

    let secret = stored
        .as_ref()
        .and_then(|stored| stored.get_str("key").ok());
    secret.map(str::to_owned).ok_or_else(|| {
        let problem = format!("document {id} has no key; delete it to get a new one");
        Error::store(
            OPERATION,
            database.qualified_name(REGISTRY_COLLECTION),
            problem,
        )
    })
}

fn generate() -> String {
    hex::encode(rand::random::<[u8; 32]>())
}

fn to_key(secret: &str) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())
}

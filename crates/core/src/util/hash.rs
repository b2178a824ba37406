//! Hashing for state that is kept in memory only.

use std::{
    hash::{BuildHasher, Hash},
    sync::LazyLock,
};

use hashbrown::DefaultHashBuilder;

/// Hashes `value` the same way for as long as the process runs.
pub fn hash_of(value: impl Hash) -> u64 {
    static HASHER: LazyLock<DefaultHashBuilder> = LazyLock::new(DefaultHashBuilder::default);
    HASHER.hash_one(value)
}

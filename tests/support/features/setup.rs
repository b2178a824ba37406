//! Helpers for the tests in `setup`.

use tempfile::TempDir;

use crate::{
    ReplicaSet,
    features::auth_mongo::{PASSWORD, start_auth_mongo},
    shared,
};

pub async fn shared_auth_mongo() -> &'static ReplicaSet {
    let start = async { start_auth_mongo(TempDir::new().unwrap().path()).await };
    shared("auth-mongodb", start).await
}

pub fn admin_uri(mongo: &ReplicaSet) -> String {
    mongo.uri().replace("//", &format!("//admin:{PASSWORD}@")) + "&authSource=admin"
}

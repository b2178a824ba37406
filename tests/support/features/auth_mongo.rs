//! A MongoDB that requires authentication.

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use bson::doc;

use crate::ReplicaSet;

/// The password of every MongoDB user. No output may contain it.
pub const PASSWORD: &str = "hunter2";

/// Starts a replica set that requires authentication, with the user `admin`. A restart needs the
/// key file in `dir`.
pub async fn start_auth_mongo(dir: &Path) -> ReplicaSet {
    let key = dir.join("keyfile");
    fs::write(&key, "replica set test key").unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();

    let mongo = ReplicaSet::start_with(1, &["--auth", "--keyFile", key.to_str().unwrap()]).await;

    // MongoDB's localhost exception allows creating the first user without credentials.
    let create = doc! { "createUser": "admin", "pwd": PASSWORD, "roles": ["root"] };
    let admin = mongo.client().await.database("admin");
    admin.run_command(create).await.unwrap();

    mongo
}

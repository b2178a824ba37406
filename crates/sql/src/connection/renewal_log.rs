//! Keeps the heartbeats of a SQLite relay out of the database.
//!
//! Any write makes the application's deferred transactions fail with `SQLITE_BUSY_SNAPSHOT`, so an
//! idle relay must not write. A change to `outbox_meta` that only proves that the relay is alive
//! goes to `<file>-relay.json` instead, and every reader of the table applies it.
//!
//! A renewal counts only while its row is unchanged. Losing one makes the row look older, as a
//! restored backup does.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write},
    os::unix::fs::{MetadataExt, fchown},
    path::{Path, PathBuf},
    sync::Mutex,
};

use serde::{Deserialize, Serialize};
use toa_outbox_core::{
    error::{Error, Result},
    util::lock::lock,
};

use super::file::DatabaseFile;

const SUFFIX: &str = "-relay.json";

/// The latest renewal of each row, by its kind and name.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct Renewals(BTreeMap<String, Renewal>);

#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Renewal {
    /// The `body` of the row in the table.
    pub(crate) stored: String,
    pub(crate) renewed: String,
}

impl Renewals {
    /// Returns the current body of a row, given the `stored` one.
    pub(crate) fn apply<'a>(&'a self, kind: &str, name: &str, stored: &'a str) -> &'a str {
        match self.0.get(&format!("{kind}/{name}")) {
            Some(renewal) if renewal.stored == stored => &renewal.renewed,
            _ => stored,
        }
    }

    pub(crate) fn into_values(self) -> impl Iterator<Item = Renewal> {
        self.0.into_values()
    }
}

/// Reads the renewals, and writes them once this process is the relay.
#[derive(Default)]
pub(crate) struct RenewalLog(Mutex<Option<Renewals>>);

impl RenewalLog {
    /// Call this before reading the table, so that a row is never older than its renewal.
    pub(crate) fn load(&self, file: &DatabaseFile) -> Result<Renewals> {
        if let Some(own) = &*lock(&self.0) {
            return Ok(own.clone());
        }

        // Without a database, reading the table gives the better error.
        let Ok(path) = file.sibling(SUFFIX) else {
            return Ok(Renewals::default());
        };
        match fs::read(&path) {
            // A power failure can leave the file incomplete.
            Ok(json) => Ok(serde_json::from_slice(&json).unwrap_or_default()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Renewals::default()),
            Err(source) => Err(Error::file(path, source)),
        }
    }

    /// Starts a new log. The caller must hold the file lock.
    pub(crate) fn start(&self) {
        *lock(&self.0) = Some(Renewals::default());
    }

    pub(crate) fn is_started(&self) -> bool {
        lock(&self.0).is_some()
    }

    pub(crate) fn write(
        &self,
        file: &DatabaseFile,
        (kind, name): (&str, &str),
        renewal: Renewal,
    ) -> Result<()> {
        let mut own = lock(&self.0);
        let renewals = own.get_or_insert_default();
        renewals.0.insert(format!("{kind}/{name}"), renewal);

        let to_error = |path: PathBuf| move |source| Error::file(path, source);
        let path = file.sibling(SUFFIX).map_err(to_error(file.path.clone()))?;
        replace(&path, &file.path, renewals).map_err(to_error(path))
    }
}

/// Atomically replaces `path` with a file that the users of `database` can read.
fn replace(path: &Path, database: &Path, renewals: &Renewals) -> io::Result<()> {
    let metadata = fs::metadata(database)?;
    let draft = path.with_extension("new");

    // Another user may own the directory, so never follow a link. The draft is usually absent.
    let _ = fs::remove_file(&draft);
    let mut file = fs::File::create_new(&draft)?;
    file.set_permissions(metadata.permissions())?;
    // Only root may do this, and only root needs to.
    let _ = fchown(&file, Some(metadata.uid()), Some(metadata.gid()));

    file.write_all(&serde_json::to_vec(renewals)?)?;
    fs::rename(draft, path)
}

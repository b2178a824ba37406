//! Follows the file with the database URL, and the TLS files, so that credentials can rotate.
//!
//! Polling covers a signal and a failed login alike. The MongoDB driver would not tell us about the
//! latter while some of its connections still work.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Weak,
    time::Duration,
};

use toa_outbox_core::{
    settings::layer::read_secret,
    store::{ConnectError, ConnectOptions, Database},
    telemetry::log::LogThrottle,
};
use tokio::time::{Instant, sleep};

use super::{cached_tls_files, url_kind, validate_url};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long to wait before trying credentials again. A file may change before the server does.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Returns `None` unless `path` is a regular file with content. A pipe can be read only once.
fn read_url(path: &Path) -> Option<String> {
    if !path.is_file() {
        return None;
    }
    Some(read_secret(path).ok()?.trim().to_owned())
}

/// What a connection pool is opened with.
#[derive(Clone, PartialEq)]
pub(super) struct Credentials {
    pub(super) url: String,
    /// Each path with its contents, unless it is unreadable.
    tls_files: Vec<(PathBuf, Option<Vec<u8>>)>,
}

impl Credentials {
    /// Reads the files. `url` applies unless the options have a readable URL file.
    pub(super) fn load(url: &str, options: &ConnectOptions) -> Self {
        let url = options
            .url_file
            .as_deref()
            .and_then(read_url)
            .unwrap_or_else(|| url.to_owned());

        let with_contents = |path: PathBuf| {
            let contents = path.is_file().then(|| fs::read(&path).ok()).flatten();
            (path, contents)
        };
        let tls_files = cached_tls_files(&url)
            .into_iter()
            .map(with_contents)
            .collect();
        Self { url, tls_files }
    }
}

/// Reconnects `database` whenever the files differ from `current`. Ends once it is dropped.
pub(super) async fn follow(
    database: Weak<dyn Database>,
    mut current: Credentials,
    options: ConnectOptions,
) {
    if options.url_file.is_none() && current.tls_files.is_empty() {
        return;
    }

    // The credentials that failed last, and when.
    let mut refused: Option<(Credentials, Instant)> = None;
    let mut log_throttle = LogThrottle::default();
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(database) = database.upgrade() else {
            return;
        };

        let new = Credentials::load(&current.url, &options);
        // Forget a refusal once the files have changed again, or it is time to retry.
        refused.take_if(|(old, at)| *old != new || at.elapsed() >= RETRY_DELAY);
        if new == current || refused.is_some() {
            continue;
        }

        let changed = if new.url == current.url {
            "certificate"
        } else {
            "URL"
        };
        let reason = match reconnect(&*database, &new.url, &options).await {
            Ok(()) => {
                tracing::info!("the database {changed} has changed, reconnecting");
                current = new;
                continue;
            }
            Err(ConnectError::InvalidUrl(problem)) => problem,
            Err(ConnectError::NoDatabase { remedy }) => format!("no database is named; {remedy}"),
            Err(ConnectError::Failed(error)) => error.to_string(),
        };

        log_throttle.log_similar(&reason, |count| {
            tracing::warn!(
                reason,
                count,
                "cannot use the new database {changed}, keeping the old one"
            );
        });
        refused = Some((new, Instant::now()));
    }
}

async fn reconnect(
    database: &dyn Database,
    url: &str,
    options: &ConnectOptions,
) -> Result<(), ConnectError> {
    let mut schema = options.schema.clone();
    validate_url(url, &mut schema)?;
    if schema != options.schema || url_kind(url) != database.capabilities().kind {
        return Err(ConnectError::other_database());
    }
    database.reconnect(url, options).await
}

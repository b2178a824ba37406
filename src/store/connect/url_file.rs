//! Follows the file that contains the database URL, so that credentials can rotate.
//!
//! Polling covers a signal and a failed login alike. The MongoDB driver would not tell us about the
//! latter while some of its connections still work.

use std::{
    path::{Path, PathBuf},
    sync::Weak,
    time::Duration,
};

use tokio::time::{Instant, sleep};

use super::{url_kind, validate_url};
use crate::{
    settings::layer::read_secret,
    store::{ConnectError, ConnectOptions, Database},
    telemetry::log::LogThrottle,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long to wait before trying a URL again. The file may change before the password does.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Returns `None` unless `path` is a regular file with content. A pipe can be read only once.
pub(crate) fn read(path: &Path) -> Option<String> {
    let content = path.is_file().then(|| read_secret(path).ok())??;
    Some(content.trim().to_owned())
}

/// Reconnects `database` whenever the file differs from `url`. Ends once the database is dropped.
pub(super) async fn follow(
    database: Weak<dyn Database>,
    path: PathBuf,
    mut url: String,
    options: ConnectOptions,
) {
    let (mut refused, mut log_throttle) = (None::<(String, Instant)>, LogThrottle::default());
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(database) = database.upgrade() else {
            return;
        };
        let Some(new) = read(&path).filter(|new| *new != url) else {
            continue;
        };
        if (refused.as_ref()).is_some_and(|(old, at)| *old == new && at.elapsed() < RETRY_DELAY) {
            continue;
        }
        let reason = match reconnect(&*database, &new, &options).await {
            Ok(()) => {
                tracing::info!(file = %path.display(), "the database URL has changed, reconnecting");
                url = new;
                continue;
            }
            Err(ConnectError::InvalidUrl(problem)) => problem,
            Err(ConnectError::NoDatabase { remedy }) => format!("no database is named; {remedy}"),
            Err(ConnectError::Failed(error)) => error.to_string(),
        };
        log_throttle.log_similar(&reason, |count| {
            let file = path.display();
            tracing::warn!(%file, reason, count, "cannot use the new database URL, keeping the old one");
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

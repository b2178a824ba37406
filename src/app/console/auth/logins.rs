//! The browser logins of this process.
//!
//! Logins are kept only in memory, so no other instance or later process accepts the cookie of a
//! login that has ended, and signing out works while MongoDB is down.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::secret::Secret;
use crate::{app::config::Token, util::lock::lock};

pub(super) const LIFETIME: Duration = Duration::from_secs(12 * 3600);

/// A further login with the same token ends that token's oldest login.
const MAX_PER_TOKEN: usize = 100;

#[derive(Debug)]
pub(super) struct Login {
    pub(super) name: String,
    pub(super) can_write: bool,
    pub(super) cookie: Secret,
    pub(super) csrf_token: Secret,
    expires_at: Instant,
    end: CancellationToken,
}

impl Login {
    pub(super) fn end(&self) {
        self.end.cancel();
    }

    /// Waits until the login is ended or expires.
    pub(super) async fn ended(&self) {
        let _ = timeout_at(self.expires_at, self.end.cancelled()).await;
    }

    fn is_active(&self) -> bool {
        !self.end.is_cancelled() && Instant::now() < self.expires_at
    }
}

/// Oldest first.
#[derive(Default)]
pub(super) struct Logins(Mutex<Vec<Arc<Login>>>);

impl Logins {
    pub(super) fn start(&self, token: &Token) -> Arc<Login> {
        let login = Arc::new(Login {
            name: token.name.clone(),
            can_write: token.can_write,
            cookie: Secret::generate(),
            csrf_token: Secret::generate(),
            expires_at: Instant::now() + LIFETIME,
            end: CancellationToken::new(),
        });
        let mut logins = lock(&self.0);
        logins.retain(|login| login.is_active());
        logins.push(login.clone());
        let same_token = logins.iter().rev().filter(|it| it.name == token.name);
        same_token.skip(MAX_PER_TOKEN).for_each(|it| it.end());
        login
    }

    /// Returns the active login that `cookie` identifies.
    pub(super) fn find(&self, cookie: &str) -> Option<Arc<Login>> {
        let logins = lock(&self.0);
        let mut active = logins.iter().filter(|login| login.is_active());
        active.find(|login| login.cookie.matches(cookie)).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(name: &str) -> Token {
        Token {
            name: name.into(),
            can_write: true,
            secret: "unused".into(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn login_expires_and_cannot_be_forged() {
        let (logins, started) = (Logins::default(), Instant::now());
        let login = logins.start(&token("anna"));
        assert!(logins.find(login.cookie.expose()).is_some());
        assert!(logins.find(login.csrf_token.expose()).is_none());
        login.ended().await;
        assert!(started.elapsed() >= LIFETIME);
        assert!(logins.find(login.cookie.expose()).is_none());
    }

    #[test]
    fn logins_are_bounded_per_token() {
        let logins = Logins::default();
        let [anna, oldest] = ["anna", "screen"].map(|name| logins.start(&token(name)));
        for _ in 0..2 * MAX_PER_TOKEN {
            logins.start(&token("screen"));
        }
        assert!(anna.is_active() && !oldest.is_active());
        assert!(lock(&logins.0).len() <= MAX_PER_TOKEN + 2);
    }
}

//! The browser logins of this process.
//!
//! Logins are kept only in memory, so no other instance or later process accepts the cookie of a
//! login that has ended, and signing out works while MongoDB is down.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use toa_outbox_core::util::lock::lock;
use tokio::time::Instant;

use super::secret::Secret;
use crate::app::config::Token;

pub(super) const LIFETIME: Duration = Duration::from_hours(12);

/// A further login with the same token ends that token's oldest login.
const MAX_PER_TOKEN: usize = 100;

#[derive(Debug)]
pub(super) struct Login {
    pub(super) name: String,
    pub(super) can_write: bool,
    pub(super) cookie: Secret,
    pub(super) csrf_token: Secret,
    /// The origin of the sign-in page, which is the console's address as the browser knows it.
    pub(super) origin: Option<String>,
    expires_at: Instant,
}

impl Login {
    fn is_active(&self) -> bool {
        Instant::now() < self.expires_at
    }
}

/// Oldest first.
#[derive(Default)]
pub(super) struct Logins(Mutex<Vec<Arc<Login>>>);

impl Logins {
    pub(super) fn start(&self, token: &Token, origin: Option<&str>) -> Arc<Login> {
        let login = Arc::new(Login {
            name: token.name.clone(),
            can_write: token.can_write,
            cookie: Secret::generate(),
            csrf_token: Secret::generate(),
            origin: origin.map(str::to_owned),
            expires_at: Instant::now() + LIFETIME,
        });

        let mut logins = lock(&self.0);
        logins.retain(|login| login.is_active());

        let has_token = |login: &Arc<Login>| login.name == token.name;
        if logins.iter().filter(|login| has_token(login)).count() >= MAX_PER_TOKEN
            && let Some(oldest) = logins.iter().position(has_token)
        {
            logins.remove(oldest);
        }

        logins.push(login.clone());
        login
    }

    pub(super) fn end(&self, login: &Arc<Login>) {
        lock(&self.0).retain(|other| !Arc::ptr_eq(other, login));
    }

    /// Returns the active login that `cookie` identifies.
    pub(super) fn find(&self, cookie: &str) -> Option<Arc<Login>> {
        lock(&self.0)
            .iter()
            .find(|login| login.is_active() && login.cookie.matches(cookie))
            .cloned()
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
        let logins = Logins::default();
        let login = logins.start(&token("anna"), None);
        assert!(logins.find(login.cookie.expose()).is_some());
        assert!(logins.find(login.csrf_token.expose()).is_none());

        tokio::time::advance(LIFETIME).await;
        assert!(logins.find(login.cookie.expose()).is_none());
    }

    #[test]
    fn logins_are_bounded_per_token() {
        let logins = Logins::default();
        let anna = logins.start(&token("anna"), None);
        let oldest = logins.start(&token("screen"), None);

        for _ in 0..2 * MAX_PER_TOKEN {
            logins.start(&token("screen"), None);
        }

        assert!(logins.find(anna.cookie.expose()).is_some());
        assert!(logins.find(oldest.cookie.expose()).is_none());
        assert_eq!(lock(&logins.0).len(), MAX_PER_TOKEN + 1);
    }
}

//! Secrets that can be compared only in constant time.

use aws_lc_rs::digest::{SHA256, digest};
use secrecy::{ExposeSecret, SecretString};
use subtle::ConstantTimeEq;

/// A token, cookie value or CSRF token. Deliberately does not implement `PartialEq`.
#[derive(Clone, Debug)]
pub(super) struct Secret(SecretString);

impl Secret {
    pub(super) fn new(secret: SecretString) -> Self {
        Self(secret)
    }

    /// Returns 256 random bits in hexadecimal.
    pub(super) fn generate() -> Self {
        Self(hex::encode(rand::random::<[u8; 32]>()).into())
    }

    /// Compares in constant time. Hashing both sides first also hides the secret's length.
    pub(super) fn matches(&self, candidate: &str) -> bool {
        let ours = digest(&SHA256, self.expose().as_bytes());
        let theirs = digest(&SHA256, candidate.as_bytes());
        ours.as_ref().ct_eq(theirs.as_ref()).into()
    }

    /// Returns the text to send to the secret's owner. Never compare it.
    pub(super) fn expose(&self) -> &str {
        self.0.expose_secret()
    }
}

#[cfg(test)]
mod tests {
    use std::marker::PhantomData;

    use super::*;

    #[test]
    fn secret_matches_only_itself() {
        let secret = Secret::generate();
        let text = secret.expose();
        assert!(secret.matches(text));
        for other in ["", &text[..63], &format!("{text}0")] {
            assert!(!secret.matches(other));
        }
        assert!(!Secret::generate().matches(text));
        assert!(!format!("{secret:?}").contains(text));
    }

    /// An inherent method takes precedence over a trait method, but only if its bounds hold.
    #[test]
    fn secret_has_no_equality_operator() {
        struct Probe<T>(PhantomData<T>);
        impl<T: PartialEq> Probe<T> {
            fn has_eq(&self) -> bool {
                true
            }
        }
        trait Fallback {
            fn has_eq(&self) -> bool {
                false
            }
        }
        impl<T> Fallback for Probe<T> {}

        assert!(Probe::<String>(PhantomData).has_eq());
        assert!(!Probe::<Secret>(PhantomData).has_eq());
    }
}

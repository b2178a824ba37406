//! Request ids and signatures, as specified by Standard Webhooks.
//!
//! <https://github.com/standard-webhooks/standard-webhooks/blob/main/spec/standard-webhooks.md>

use base64::{Engine, engine::general_purpose::STANDARD};
use ring::hmac;

use super::invalid_setting;
use crate::{
    error::Result,
    model::canonical::digest,
    routing::{cloud_event::message_id, message::Message},
};

const BASE64_PREFIX: &str = "whsec_";

/// Deliberately does not implement `Debug`, to keep the key out of logs.
pub(super) struct SigningKey(hmac::Key);

impl SigningKey {
    /// `name` is the setting the secret came from.
    pub(super) fn parse(name: &'static str, secret: &str) -> Result<Self> {
        let invalid = |expected| invalid_setting(name, "…", expected);
        let bytes = match secret.strip_prefix(BASE64_PREFIX) {
            Some(text) => STANDARD.decode(text).map_err(|_| {
                invalid("expected base64 after whsec_; omit the prefix for a plain-text secret")
            })?,
            None => secret.as_bytes().to_vec(),
        };
        if bytes.is_empty() {
            Err(invalid("expected a secret that is not empty"))
        } else {
            Ok(Self(hmac::Key::new(hmac::HMAC_SHA256, &bytes)))
        }
    }

    /// The value of `webhook-signature`.
    pub(super) fn sign(&self, id: &str, timestamp: u64, body: &[u8]) -> String {
        let mut context = hmac::Context::with_key(&self.0);
        context.update(format!("{id}.{timestamp}.").as_bytes());
        context.update(body);
        format!("v1,{}", STANDARD.encode(context.sign()))
    }
}

/// Returns an id that depends only on the batch's message ids, regardless of their order.
pub(super) fn batch_id(batch: &[Message]) -> String {
    let mut ids: Vec<String> = batch.iter().map(message_id).collect();
    ids.sort_unstable();
    format!("batch_{}", hex::encode(digest(ids.join("\n").as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sink::fixtures::message;

    #[test]
    fn signature_matches_the_spec() {
        let key = SigningKey::parse("secret", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap();
        let (id, body) = ("msg_p5jXN8AQM9LWM0D4loKWxJek", br#"{"test": 2432232314}"#);
        let signature = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";
        assert_eq!(key.sign(id, 1_614_265_330, body), signature);
        assert_ne!(key.sign(id, 1_614_265_331, body), signature);
    }

    #[test]
    fn unprefixed_secret_is_used_verbatim() {
        let raw = SigningKey::parse("secret", "hunter2").unwrap();
        let encoded = format!("whsec_{}", STANDARD.encode("hunter2"));
        let encoded = SigningKey::parse("secret", &encoded).unwrap();
        assert_eq!(raw.sign("a", 1, b"x"), encoded.sign("a", 1, b"x"));
    }

    #[test]
    fn invalid_secret_error_omits_the_secret() {
        for secret in ["", "whsec_", "whsec_hunter2!"] {
            let text = SigningKey::parse("secret", secret)
                .err()
                .unwrap()
                .to_string();
            assert!(
                text.starts_with("invalid `secret` ") && !text.contains("hunter2"),
                "{text}"
            );
        }
    }

    #[test]
    fn batch_id_depends_only_on_message_ids() {
        let (a, b) = (message("a", "{}"), message("b", "[]"));
        let both = batch_id(&[a.clone(), b.clone()]);
        assert_eq!(both, batch_id(&[b.clone(), a.clone()]));
        assert_ne!(both, batch_id(&[a]));
        assert!(both.len() == 70 && both.is_ascii(), "{both}");
    }
}

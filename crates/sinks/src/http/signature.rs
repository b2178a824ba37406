//! Request ids and signatures, as specified by Standard Webhooks.
//!
//! <https://github.com/standard-webhooks/standard-webhooks/blob/main/spec/standard-webhooks.md>

use std::time::{SystemTime, UNIX_EPOCH};

use aws_lc_rs::hmac;
use base64::{Engine, engine::general_purpose::STANDARD};
use reqwest::header::HeaderMap;
use toa_outbox_core::{
    error::BoxError,
    model::{canonical::digest, sink::endpoint::decode_secret},
    routing::{cloud_event::escape, message::Message},
};

pub(super) fn parse_secret(secret: &str) -> Option<hmac::Key> {
    decode_secret(secret).map(|bytes| hmac::Key::new(hmac::HMAC_SHA256, &bytes))
}

/// Sets `webhook-id`, `webhook-timestamp` and, if there are `keys`, `webhook-signature`.
pub(super) fn sign_request(
    headers: &mut HeaderMap,
    keys: &[hmac::Key],
    id: &str,
    body: &[u8],
) -> Result<(), BoxError> {
    let timestamp = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    if !keys.is_empty() {
        let signature = sign(keys, id, timestamp, body);
        headers.insert("webhook-signature", signature.try_into()?);
    }
    headers.insert("webhook-id", id.try_into()?);
    headers.insert("webhook-timestamp", timestamp.into());
    Ok(())
}

/// Returns the value of `webhook-signature`: one signature per key, separated by spaces.
fn sign(keys: &[hmac::Key], id: &str, timestamp: u64, body: &[u8]) -> String {
    let prefix = format!("{id}.{timestamp}.");
    let mut signatures = String::new();
    for key in keys {
        let mut context = hmac::Context::with_key(key);
        context.update(prefix.as_bytes());
        context.update(body);

        signatures += if signatures.is_empty() { "v1," } else { " v1," };
        STANDARD.encode_string(context.sign(), &mut signatures);
    }
    signatures
}

/// Returns `<component>/<label>/<row id>`. The signature covers no other header, so this one must
/// hold everything that an inbox deduplicates by.
pub(super) fn webhook_id(message: &Message) -> String {
    let parts = [message.component(), message.label(), message.row_id()];
    parts.map(escape).join("/")
}

/// Returns an id that depends only on the batch's message ids, regardless of their order.
pub(super) fn batch_id(batch: &[Message]) -> String {
    let mut ids: Vec<String> = batch.iter().map(webhook_id).collect();
    ids.sort_unstable();
    format!("batch_{}", hex::encode(digest(ids.join("\n").as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use toa_outbox_core::sink::fixtures::message;

    #[test]
    fn signature_matches_the_spec() {
        let keys = [parse_secret("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap()];
        let id = "msg_p5jXN8AQM9LWM0D4loKWxJek";
        let body = br#"{"test": 2432232314}"#;
        let signature = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";
        assert_eq!(sign(&keys, id, 1_614_265_330, body), signature);
        assert_ne!(sign(&keys, id, 1_614_265_331, body), signature);
    }

    #[test]
    fn ambiguous_secrets_are_rejected() {
        for secret in [
            "",
            "change-me",
            "aGk=",
            "whsec_",
            "whsec_aGk",
            "whsec_a-k_",
            "whsec_aG k=",
        ] {
            assert!(parse_secret(secret).is_none(), "{secret}");
        }
    }

    #[test]
    fn batch_id_depends_only_on_message_ids() {
        let a = message("a", "{}");
        let b = message("b", "[]");
        let both = batch_id(&[a.clone(), b.clone()]);
        assert_eq!(both, batch_id(&[b.clone(), a.clone()]));
        assert_ne!(both, batch_id(&[a]));
        assert!(both.len() == 70 && both.is_ascii(), "{both}");
    }
}

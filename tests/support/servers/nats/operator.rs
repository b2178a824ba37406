//! Issues the JWTs and credential files of NATS's decentralized authentication, as `nsc` does.
//!
//! See <https://docs.nats.io/running-a-nats-service/nats_admin/security/jwt>.

use std::{fs, path::PathBuf};

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use data_encoding::{BASE32_NOPAD, BASE64URL_NOPAD};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::Options;

/// The value of a JWT limit that disables it.
const UNLIMITED: i64 = -1;

/// An operator with a system account, and one account that may use JetStream.
pub struct Operator {
    key: NKey,
    system: NKey,
    account: NKey,
    dir: TempDir,
}

impl Default for Operator {
    fn default() -> Self {
        Self::new()
    }
}

impl Operator {
    pub fn new() -> Self {
        Self {
            key: NKey::new(b'O'),
            system: NKey::new(b'A'),
            account: NKey::new(b'A'),
            dir: tempfile::tempdir().expect("a folder"),
        }
    }

    /// Returns the options of a server that accepts only this operator's users.
    pub fn options(&self) -> Options {
        let operator = self.key.sign(&self.key, json!({ "type": "operator" }));

        let config = format!(
            "operator: {operator:?}\nsystem_account: {}\nresolver: MEMORY\n\
             resolver_preload {{\n{}\n{}\n}}",
            self.system.public(),
            self.account_entry(&self.system, 0),
            self.account_entry(&self.account, UNLIMITED),
        );

        // A bearer token needs no signature of the server's nonce.
        let jwt = self.user_jwt(&NKey::new(b'U'), json!({ "bearer_token": true }));
        Options {
            config,
            login: json!({ "jwt": jwt }),
            ..Options::default()
        }
    }

    /// Writes the credentials file of a new user, overwriting any earlier one with the same name.
    /// `permissions` is `{}`, or for example `{"pub": {"deny": ["orders.>"]}}`.
    pub fn issue(&self, name: &str, permissions: Value) -> PathBuf {
        let user = NKey::new(b'U');
        let block = |title: &str, text: String| {
            format!("-----BEGIN {title}-----\n{text}\n------END {title}------\n\n")
        };
        let content = block("NATS USER JWT", self.user_jwt(&user, permissions))
            + &block("USER NKEY SEED", user.seed());

        let path = self.dir.path().join(format!("{name}.creds"));
        fs::write(&path, content).expect("a writable credentials file");
        path
    }

    /// Returns the `resolver_preload` entry of an account with `storage` bytes for JetStream.
    fn account_entry(&self, account: &NKey, storage: i64) -> String {
        let limits = json!({
            "subs": UNLIMITED, "data": UNLIMITED, "payload": UNLIMITED, "conn": UNLIMITED,
            "wildcards": true, "mem_storage": storage, "disk_storage": storage,
        });
        let claims = json!({ "type": "account", "limits": limits });
        format!("{}: {:?}", account.public(), self.key.sign(account, claims))
    }

    fn user_jwt(&self, user: &NKey, mut claims: Value) -> String {
        claims["type"] = json!("user");
        for limit in ["subs", "data", "payload"] {
            claims[limit] = json!(UNLIMITED);
        }
        self.account.sign(user, claims)
    }
}

/// An Ed25519 key, whose text form starts with a letter for its role.
struct NKey {
    /// The Base32 digit of that letter.
    role: u8,
    seed: [u8; 32],
}

impl NKey {
    fn new(letter: u8) -> Self {
        Self {
            role: letter - b'A',
            seed: rand::random(),
        }
    }

    fn pair(&self) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&self.seed).expect("a seed of 32 bytes")
    }

    fn public(&self) -> String {
        // A Base32 digit has five bits, so the role fills the top five of the first byte.
        encode(&[self.role << 3], self.pair().public_key().as_ref())
    }

    /// Returns the private key, which starts with `S` and the role.
    fn seed(&self) -> String {
        let prefix = (u16::from(b'S' - b'A') << 11) | (u16::from(self.role) << 6);
        encode(&prefix.to_be_bytes(), &self.seed)
    }

    /// Returns a JWT about `subject`.
    fn sign(&self, subject: &Self, mut claims: Value) -> String {
        claims["version"] = json!(2);
        let header = json!({ "typ": "JWT", "alg": "ed25519-nkey" });
        let body = json!({ "iss": self.public(), "sub": subject.public(), "nats": claims });

        let parts = [header, body].map(|part| BASE64URL_NOPAD.encode(part.to_string().as_bytes()));
        let signed = parts.join(".");
        let signature = self.pair().sign(signed.as_bytes());
        format!("{signed}.{}", BASE64URL_NOPAD.encode(signature.as_ref()))
    }
}

/// Joins `prefix` and `key`, appends their checksum, and encodes the result in Base32.
fn encode(prefix: &[u8], key: &[u8]) -> String {
    let mut bytes = [prefix, key].concat();
    bytes.extend(crc16(&bytes).to_le_bytes());
    BASE32_NOPAD.encode(&bytes)
}

/// Returns the CRC-16/XMODEM checksum.
fn crc16(bytes: &[u8]) -> u16 {
    const POLYNOMIAL: u16 = 0x1021;

    let mut crc = 0;
    for &byte in bytes {
        crc ^= u16::from(byte) << 8;
        for _ in 0..8 {
            let has_carry = crc & 0x8000 != 0;
            crc <<= 1;
            if has_carry {
                crc ^= POLYNOMIAL;
            }
        }
    }
    crc
}

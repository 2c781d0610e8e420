//! The client of SCRAM-SHA-256 (RFC 5802, RFC 7677). It does not verify the server: a probe has `ca` for that.

use std::io::{Error, Result};
use std::num::NonZeroU32;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use ring::{digest, hmac, pbkdf2};

use super::dialogue::xor;

/// Says that the client does not support channel binding.
const HEADER: &str = "n,,";

/// Limits the CPU time that a server can demand. PostgreSQL's default is 4,096.
const MAX_ITERATIONS: u32 = 1 << 20;

pub(super) struct Scram {
    nonce: String,
}

impl Scram {
    pub(super) fn new() -> Result<Self> {
        Ok(Self { nonce: format!("{:016x}{:016x}", getrandom::u64()?, getrandom::u64()?) })
    }

    /// Returns the first message. It names no user, since PostgreSQL ignores that.
    pub(super) fn first_message(&self) -> String {
        format!("{HEADER}n=,r={}", self.nonce)
    }

    /// Returns the response to the server's challenge. Another thread computes it, so that other probes do not wait.
    pub(super) async fn final_message(self, challenge: &[u8], password: &str) -> Result<String> {
        let challenge = String::from_utf8_lossy(challenge).into_owned();
        let password = password.to_owned();
        let message = tokio::task::spawn_blocking(move || self.prove(&challenge, &password)).await?;
        message.ok_or_else(|| Error::other("the server's SCRAM challenge is not valid"))
    }

    fn prove(&self, challenge: &str, password: &str) -> Option<String> {
        let mut fields = challenge.split(',');
        let nonce = fields.next()?.strip_prefix("r=")?;
        let salt = BASE64_STANDARD.decode(fields.next()?.strip_prefix("s=")?).ok()?;
        let iterations: NonZeroU32 = fields.next()?.strip_prefix("i=")?.parse().ok()?;
        if !nonce.starts_with(&self.nonce) || iterations.get() > MAX_ITERATIONS {
            return None;
        }

        let mut salted = [0; digest::SHA256_OUTPUT_LEN];
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, &salt, password.as_bytes(), &mut salted);
        let client_key = sign(&salted, "Client Key");
        let stored_key = digest::digest(&digest::SHA256, client_key.as_ref());

        let response = format!("c={},r={nonce}", BASE64_STANDARD.encode(HEADER));
        let signature = sign(stored_key.as_ref(), &format!("n=,r={},{challenge},{response}", self.nonce));
        Some(format!("{response},p={}", BASE64_STANDARD.encode(xor(client_key.as_ref(), signature.as_ref()))))
    }
}

fn sign(key: &[u8], text: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes())
}

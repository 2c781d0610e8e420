//! Tokens with which hosts join a cluster.
//!
//! ```text
//! rdr1.node.7.1798261200.<SHA-256 of the CA's certificate>.<serial number>.<secret>
//!      role │ end of validity, in seconds since 1970
//!           cluster
//! ```
//!
//! The secret is the HMAC-SHA256 of a salt and of all that precedes it, so a holder can change neither role nor end.
//!
//! - The key is that of the CA. After a rotation, no earlier copy of a node's files can make a token.
//! - The salt is a file of the node that makes the token. So only that node accepts the token, lists it as spent, and
//!   compares its end with a clock.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fmt, fs, io};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use redirector_base::file::{self, SECRET};
use ring::hmac;
use serde::{Deserialize, Serialize};

use super::{Authority, Error};

const FORMAT: &str = "rdr1";

const SALT_BYTES: usize = 16;
const SECRET_BYTES: usize = 32;

/// What a host becomes when it joins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberRole {
    /// It forwards packets, and gets all keys.
    Node,
    /// It only votes, and gets no key.
    Witness,
}

impl fmt::Display for MemberRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A join token. It has no `Debug`, so that no log line gets its secret by mistake.
#[derive(Clone)]
pub struct Token {
    /// The highest role that a host may get with this token.
    pub role: MemberRole,
    /// Id of the cluster that the host joins.
    pub cluster: u32,
    /// SHA-256 hash of the CA's certificate.
    pub ca: [u8; 32],
    expires_at_s: u32,
    /// Distinguishes tokens that were made in the same second.
    serial: u32,
    secret: [u8; SECRET_BYTES],
}

/// Why a join token is not accepted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("the token is incomplete: copy the whole command that `redirector pki token` prints")]
    Malformed,
    #[error(
        "the token is wrong, revoked, or of another node: run `redirector pki token` on a node, and use the address that it \
         prints"
    )]
    Wrong,
    #[error("the token is of a CA that was replaced: make a new one")]
    OtherCa,
    #[error("the token expired at {}: run `redirector pki token` on a node for a new one", humantime::format_rfc3339_seconds(*.0))]
    Expired(SystemTime),
}

impl Token {
    /// Makes a token that the node with this data directory accepts. The first call creates its salt.
    pub fn new(
        data: &Path,
        role: MemberRole,
        cluster: u32,
        ca: &Authority,
        valid_for: Duration,
    ) -> Result<Self, Error> {
        let end = UNIX_EPOCH.elapsed().unwrap_or_default().saturating_add(valid_for);
        let expires_at_s = u32::try_from(end.as_secs()).unwrap_or(u32::MAX);
        let serial = getrandom::u32()?;
        let token = Self { role, cluster, ca: ca.fingerprint(), expires_at_s, serial, secret: [0; SECRET_BYTES] };
        let salt = fs::read(salt_file(data)).or_else(|_| create_salt(data))?;
        Ok(token.signed(ca, &salt))
    }

    fn signed(mut self, ca: &Authority, salt: &[u8]) -> Self {
        let tag = hmac::sign(&ca.token_key(), &self.salted_claims(salt));
        self.secret.copy_from_slice(tag.as_ref());
        self
    }

    /// Checks that the node with this data directory has made the token, and that it is still valid. The comparison takes
    /// constant time.
    ///
    /// # Errors
    /// - [`TokenError::OtherCa`] if the token names another CA.
    /// - [`TokenError::Wrong`] if it was altered, revoked or made by another node, or the salt cannot be read.
    /// - [`TokenError::Expired`] if it is genuine but too old.
    pub fn verify(&self, data: &Path, ca: &Authority) -> Result<(), TokenError> {
        if self.ca != ca.fingerprint() {
            return Err(TokenError::OtherCa);
        }
        let salt = fs::read(salt_file(data)).map_err(|_| TokenError::Wrong)?;
        hmac::verify(&ca.token_key(), &self.salted_claims(&salt), &self.secret).map_err(|_| TokenError::Wrong)?;
        if SystemTime::now() >= self.expires_at() { Err(TokenError::Expired(self.expires_at())) } else { Ok(()) }
    }

    /// Records that the token has been used. Returns `false` if it was used before.
    pub fn spend(&self, data: &Path) -> Result<bool, Error> {
        let path = data.join("spent-tokens");
        let spent = match fs::read_to_string(&path) {
            Ok(spent) => spent,
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(source) => return Err(Error::File { path, source }),
        };
        let claims = self.claims();
        if spent.lines().any(|line| line == claims) {
            return Ok(false);
        }
        super::authority::write(&path, &format!("{spent}{claims}\n"), SECRET)?;
        Ok(true)
    }

    /// Returns the end of its validity.
    pub(crate) fn expires_at(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(self.expires_at_s.into())
    }

    /// Returns its text without the secret.
    fn claims(&self) -> String {
        let Self { role, cluster, ca, expires_at_s, serial, secret: _ } = self;
        format!("{FORMAT}.{role}.{cluster}.{expires_at_s}.{}.{serial:x}", BASE64.encode(ca))
    }

    fn salted_claims(&self, salt: &[u8]) -> Vec<u8> {
        [salt, self.claims().as_bytes()].concat()
    }

    fn parse(text: &str) -> Option<Self> {
        let parts: Vec<&str> = text.trim().split('.').collect();
        let [FORMAT, role, cluster, expires_at_s, ca, serial, secret] = parts[..] else { return None };
        let bytes = |text: &str| BASE64.decode(text).ok()?.try_into().ok();
        Some(Self {
            role: [MemberRole::Node, MemberRole::Witness].into_iter().find(|known| known.to_string() == role)?,
            cluster: cluster.parse().ok()?,
            ca: bytes(ca)?,
            expires_at_s: expires_at_s.parse().ok()?,
            serial: u32::from_str_radix(serial, 16).ok()?,
            secret: bytes(secret)?,
        })
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.claims(), BASE64.encode(self.secret))
    }
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        Self::parse(text).ok_or(TokenError::Malformed)
    }
}

/// Makes all tokens invalid that the node with this data directory has made. Returns whether there could be any.
pub fn revoke_tokens(data: &Path) -> Result<bool, Error> {
    match fs::remove_file(salt_file(data)) {
        Ok(()) => Ok(true),
        Err(source) if source.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(source) => Err(Error::File { path: salt_file(data), source }),
    }
}

fn salt_file(data: &Path) -> PathBuf {
    data.join("token.salt")
}

fn create_salt(data: &Path) -> Result<Vec<u8>, Error> {
    let mut salt = vec![0; SALT_BYTES];
    let path = salt_file(data);
    getrandom::fill(&mut salt)?;
    let written = fs::create_dir_all(data).and_then(|()| file::replace(&path, &salt, SECRET));
    written.map_err(|source| Error::File { path, source })?;
    Ok(salt)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_unchanged_token_of_this_node_is_accepted() {
        let own = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        let ca = Authority::create_in(own.path());
        let earlier_ca = Authority::create_in(other.path());
        let make =
            |data: &Path, seconds| Token::new(data, MemberRole::Witness, 7, &ca, Duration::from_secs(seconds)).unwrap();
        let check = |text: &str| text.parse::<Token>()?.verify(own.path(), &ca);
        let token = make(own.path(), 3600);
        let expired = make(own.path(), 0);
        assert_eq!(check(&format!("{token}\n")), Ok(()));
        assert_eq!(check(&expired.to_string()), Err(TokenError::Expired(expired.expires_at())));
        assert_eq!(check(&Token { ca: [2; 32], ..token.clone() }.to_string()), Err(TokenError::OtherCa));
        for changed in [
            Token { role: MemberRole::Node, ..token.clone() },
            Token { serial: !token.serial, ..token.clone() },
            Token { cluster: 8, ..token.clone() },
            Token { expires_at_s: u32::MAX, ..expired },
            Token { secret: [0; SECRET_BYTES], ..token.clone() },
            make(other.path(), 3600),
            // A thief has all files from before a rotation, and the public hash of the new CA.
            token.clone().signed(&earlier_ca, &fs::read(salt_file(own.path())).unwrap()),
        ] {
            assert_eq!(check(&changed.to_string()), Err(TokenError::Wrong), "{changed}");
        }
        let text = token.to_string();
        (0..text.len()).for_each(|end| assert_eq!(check(&text[..end]), Err(TokenError::Malformed), "{end}"));
        revoke_tokens(own.path()).unwrap();
        assert_eq!(check(&text), Err(TokenError::Wrong));
        assert_eq!(check(&make(own.path(), 3600).to_string()), Ok(()));
        assert_eq!(check(&text), Err(TokenError::Wrong));
    }
}

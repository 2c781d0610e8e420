//! Certificates for the agents of a cluster: creates the certificate authority (CA), issues the nodes' certificates,
//! and reads them.
//!
//! ```text
//! ca.crt  ca.key                  the authority
//! node.crt  node.key  ca.crt      the files of a member that made its own key, by `init` or `join`
//! node.peers                      the hashes of the keys that this member accepts
//! node-NAME.{crt,key} ca.crt      the files that `pki issue` makes for a member
//! ```
//!
//! A node's certificate contains only the names of the node and its cluster ([`NodeName`]), so addresses can change
//! without a new one. The authority may sign only names of its own cluster. All files are PEM (RFC 7468), and keys are
//! ECDSA P-256.

mod authority;
mod ca_keys;
mod certificate;
pub mod issue;
mod name;
mod next_key;
#[cfg(test)]
mod tests;
mod token;

use std::io;
use std::path::PathBuf;

pub(crate) use authority::CLOCK_SKEW_MAX;
pub use authority::{Authority, create_key, is_renewal_due, requested_key, signing_request};
pub use ca_keys::CaKeys;
pub use certificate::Certificate;
pub(crate) use certificate::{pem, sha256};
pub use issue::{Issued, init, issue};
pub use name::NodeName;
pub(crate) use name::join_server_name;
pub use next_key::NextKey;
pub use token::{MemberRole, Token, TokenError, revoke_tokens};

/// Why a certificate cannot be created or read.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages show what each field is")]
pub enum Error {
    /// The directory does not exist.
    #[error("directory {} does not exist: create it with `mkdir -m 700 {}`", .0.display(), .0.display())]
    NoDirectory(PathBuf),
    /// The directory already contains an authority.
    #[error(
        "{} exists, and replacing it invalidates all certificates that it signed: use another directory, or --force",
        .0.display()
    )]
    Exists(PathBuf),
    /// The directory contains no authority.
    #[error("{} does not exist: create an authority with `redirector pki init --dir DIR --cluster ID`", .0.display())]
    NoAuthority(PathBuf),
    /// Other users can access the authority's key.
    #[error("other users can access {} (mode {mode:03o}): run `chmod 600 {}`", .path.display(), .path.display())]
    Exposed { path: PathBuf, mode: u32 },
    /// The text is not a valid node name.
    #[error("{0:?} is not the name of a node: write the `name` of its [[member]]")]
    Name(String),
    /// The validity is out of range.
    #[error("cannot issue a certificate for {asked} days: use 1 to {most}, the remaining validity of the authority")]
    Days { asked: u32, most: u32 },
    /// A file cannot be read or written.
    #[error("{}: {source}", .path.display())]
    File { path: PathBuf, source: io::Error },
    /// The content of a file is invalid.
    #[error("{}: {what}", .path.display())]
    Content { path: PathBuf, what: String },
    /// The authority is not valid by this host's clock.
    #[error("the CA is not valid now: check this host's clock, and the CA by `redirector pki show`")]
    AuthorityNotValid,
    /// The kernel has no random numbers.
    #[error("cannot get random bytes from the kernel: {0}")]
    Random(#[from] getrandom::Error),
    /// The cryptographic library returned an error.
    #[error("cannot create the certificate: {0}")]
    Make(#[from] rcgen::Error),
}

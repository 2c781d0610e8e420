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
use std::path::{Path, PathBuf};

pub use authority::{Authority, CLOCK_SKEW_MAX, create_key, is_renewal_due, requested_key, signing_request};
pub use ca_keys::CaKeys;
pub use certificate::Certificate;
pub(crate) use certificate::{pem, sha256};
pub use issue::{Issued, init, issue};
pub use name::NodeName;
pub(crate) use name::join_server_name;
pub use next_key::NextKey;
pub use token::{MemberRole, Token, TokenError, revoke_tokens};

/// Reads a certificate or a key. Its path may lead to a disk image by mistake.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>, Error> {
    redirector_config::named_file::read(path).map_err(|source| Error::File { path: path.to_owned(), source })
}

/// Why a certificate cannot be created or read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("directory {} does not exist: create it with `mkdir -m 700 {}`", .0.display(), .0.display())]
    NoDirectory(PathBuf),
    #[error(
        "{} exists, and replacing it invalidates all certificates that it signed: use another directory, or --force",
        .0.display()
    )]
    Exists(PathBuf),
    #[error("{} does not exist: create an authority with `redirector pki init --dir DIR --cluster ID`", .0.display())]
    NoAuthority(PathBuf),
    #[error("other users can access {} (mode {mode:03o}): run `chmod 600 {}`", .path.display(), .path.display())]
    Exposed { path: PathBuf, mode: u32 },
    #[error("{0:?} is not the name of a node: write the `name` of its [[member]]")]
    Name(String),
    #[error("cannot issue a certificate for {asked} days: use 1 to {most}, the remaining validity of the authority")]
    Days { asked: u32, most: u32 },
    #[error("{}: {source}", .path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("{}: {what}", .path.display())]
    Content { path: PathBuf, what: String },
    #[error("cannot get random bytes from the kernel: {0}")]
    Random(#[from] getrandom::Error),
    #[error("cannot create the certificate: {0}")]
    Make(#[from] rcgen::Error),
}

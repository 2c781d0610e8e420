//! Rotation of a member's private key.
//!
//! ```text
//! create node.key.new ─► write its certificate ─► move it to node.key
//! ```
//!
//! A crash may leave the new certificate beside the old key. So loading an identity tries the next key too.

use std::fs;
use std::path::{Path, PathBuf};

use redirector_base::file::SECRET;
use redirector_policy::access::KeyHash;

use super::Error;
use super::authority::{hash_of, new_key, read_key, write};
use super::certificate::Certificate;

/// The file of the next key. All methods but [`Self::path`] use the disk.
#[derive(Clone, Debug)]
pub struct NextKey {
    next: PathBuf,
    current: PathBuf,
}

impl NextKey {
    /// Locates the next key from the path of the key in use.
    pub fn of(current: &Path) -> Self {
        Self { next: current.with_added_extension("new"), current: current.to_owned() }
    }

    /// Returns the path of the next key, whether or not it exists.
    pub fn path(&self) -> &Path {
        &self.next
    }

    /// Generates the next key. An existing one is replaced, since it may have been stolen along with the current key.
    pub fn create(&self) -> Result<(), Error> {
        write(&self.next, &new_key()?.serialize_pem(), SECRET)
    }

    /// Returns the hash of the next key. `None` if its file is missing or invalid.
    pub fn hash(&self) -> Option<KeyHash> {
        read_key(&self.next).ok().map(|key| hash_of(&key))
    }

    /// Replaces the key in use by the next one, if the certificate is for the next one. Returns whether it did.
    pub fn adopt(&self, certificate: &Path) -> Result<bool, Error> {
        let Ok(key) = read_key(&self.next) else { return Ok(false) };
        if Certificate::read(certificate)?.first().is_none_or(|leaf| leaf.key != hash_of(&key)) {
            return Ok(false);
        }
        write(&self.current, &key.serialize_pem(), SECRET)?;
        self.remove().map(|()| true)
    }

    /// Deletes the next key.
    pub fn remove(&self) -> Result<(), Error> {
        fs::remove_file(&self.next).map_err(|source| Error::File { path: self.next.clone(), source })
    }
}

//! The files of the CA's private key during a CA rotation.
//!
//! ```text
//! ca.key.new ─► ca.key ─► ca.key.old
//! ```
//!
//! The old key signs nothing. It stays because the heartbeat key, which is replaced later, derives from it.

use std::fs;
use std::path::{Path, PathBuf};

use rcgen::KeyPair;
use redirector_base::file::SECRET;
use redirector_policy::access::KeyHash;
use redirector_policy::state::NewCa;

use super::authority::{hash_of, new_key, read_key, write};
use super::issue::authority_certificate;
use super::{Error, sha256};

/// The files of the keys. All methods use the disk.
#[derive(Clone, Debug)]
pub struct CaKeys {
    new: PathBuf,
    current: PathBuf,
    old: PathBuf,
}

impl CaKeys {
    /// Locates the key files from the path of the current signing key.
    pub fn at(path: &Path) -> Self {
        Self { new: path.with_added_extension("new"), current: path.to_owned(), old: path.with_added_extension("old") }
    }

    /// Creates the next CA of a cluster, and stores its key.
    pub fn create_next(&self, cluster: u32) -> Result<NewCa, Error> {
        let key = new_key()?;
        write(&self.new, &key.serialize_pem(), SECRET)?;
        Ok(NewCa { certificate: authority_certificate(cluster, &key)?, key: hash_of(&key) })
    }

    /// Stores the key of the next CA, which another node has sent in PEM.
    pub fn store_next(&self, ca: KeyHash, key: &str) -> Result<(), Error> {
        if hash_of(&KeyPair::from_pem(key)?) != ca {
            return Err(Error::Content { path: self.new.clone(), what: "the peer has sent another key".to_owned() });
        }
        write(&self.new, key, SECRET)
    }

    /// Returns the key of a CA in PEM, if this node has it.
    pub fn find(&self, ca: KeyHash) -> Option<String> {
        let mut keys = [&self.new, &self.current, &self.old].into_iter().filter_map(|path| read_key(path).ok());
        Some(keys.find(|key| hash_of(key) == ca)?.serialize_pem())
    }

    /// Returns a secret that only the holders of a CA's key know, if this node is one.
    pub fn secret(&self, ca: KeyHash) -> Option<u128> {
        let digest = sha256(self.find(ca)?.as_bytes());
        digest.first_chunk().copied().map(u128::from_le_bytes)
    }

    /// Makes a CA the one that signs. It can be repeated after a crash at any point.
    pub fn sign_with(&self, ca: KeyHash) -> Result<(), Error> {
        let current = read_key(&self.current)?;
        if hash_of(&current) == ca {
            return Ok(());
        }
        let lacking = || Error::Content { path: self.new.clone(), what: "is not the key of the new CA".to_owned() };
        let next = self.find(ca).ok_or_else(lacking)?;
        write(&self.old, &current.serialize_pem(), SECRET)?;
        write(&self.current, &next, SECRET)?;
        fs::remove_file(&self.new).map_err(|source| Error::File { path: self.new.clone(), source })
    }
}

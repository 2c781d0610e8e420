//! Files whose content could not be verified at startup, since the [journal](super::journal) lacked their checksums.
//!
//! Most are writes that a crash has interrupted, and a resync may replace them. Two cases look the same, but may leave
//! the only good version on a standby.
//!
//! - Another program has put the file among the plain files. It is set aside.
//! - The active host was promoted with other content that it could not verify. That is usual after a crash of all
//!   hosts, and seldom damage. So the standby keeps a copy, but needs no operator.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use redirector_policy::lease::Token;

use super::Store;
use super::journal::Record;
use crate::stream::operation::{Recovered, RecoveredFiles};

#[derive(Default)]
pub(super) struct Unverified {
    /// These files get no promise until the copy is promoted or compared, so another restart finds them again.
    pub(super) found: BTreeMap<PathBuf, Author>,
    /// The files that were unverified when this copy was promoted. They are remembered until it is a standby again.
    pub(super) recovered: RecoveredFiles,
}

/// Who has created a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Author {
    Group,
    OtherProgram,
}

impl Store {
    /// Records the unverified content with which a generation begins.
    pub(super) fn record_recovered(&mut self, token: Token) -> io::Result<()> {
        if self.unverified.found.is_empty() {
            return Ok(());
        }
        let mut recovered = self.unverified.recovered.clone();
        for (path, digest, _) in self.manifest.digests() {
            if self.unverified.found.contains_key(path) {
                recovered.insert(path.into(), Recovered { token, content: digest.content });
            }
        }
        self.store_recovered(recovered)
    }

    pub(super) fn store_recovered(&mut self, recovered: RecoveredFiles) -> io::Result<()> {
        if recovered != self.unverified.recovered {
            self.journal()?.commit(&[Record::Recovered(recovered.clone())])?;
            self.unverified.recovered = recovered;
        }
        Ok(())
    }

    /// Makes the files that were found a part of the group's data.
    pub(super) fn accept_unverified(&mut self) {
        for (path, author) in std::mem::take(&mut self.unverified.found) {
            // A later resync must still set it aside.
            if self.is_skipped(&path) {
                self.unverified.found.insert(path, author);
            } else if author == Author::OtherProgram {
                self.plain.mark_as_own(&path);
            }
            // Only a change triggers the sync that promises them.
            self.manifest.tick();
        }
    }
}

impl Unverified {
    pub(super) fn is_foreign(&self, path: &Path) -> bool {
        self.found.get(path) == Some(&Author::OtherProgram)
    }
}

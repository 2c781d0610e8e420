//! The inode numbers of the replicated directory. A number follows its file through renames, and is never used again.

use std::collections::HashMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// FUSE gives the root this number.
pub(crate) const ROOT: u64 = 1;

/// The inode number of a directory, and a name in it.
pub(crate) type Dentry = (u64, OsString);

#[derive(Default)]
pub(crate) struct InodeTable {
    dentries: HashMap<u64, Dentry>,
    numbers: HashMap<Dentry, u64>,
    /// How many numbers were given out.
    used: u64,
}

impl InodeTable {
    /// Returns the number of an entry that exists.
    pub(crate) fn number(&mut self, dentry: Dentry) -> u64 {
        *self.numbers.entry(dentry).or_insert_with_key(|dentry| {
            self.used += 1;
            self.dentries.insert(ROOT + self.used, dentry.clone());
            ROOT + self.used
        })
    }

    /// Returns the number of a path that exists.
    pub(crate) fn number_of(&mut self, path: &Path) -> u64 {
        path.iter().fold(ROOT, |parent, name| self.number((parent, name.to_owned())))
    }

    /// Returns the present path of a number. `None` if its file was removed.
    pub(crate) fn path(&self, mut number: u64) -> Option<PathBuf> {
        let mut names = Vec::new();
        while number != ROOT {
            let (parent, name) = self.dentries.get(&number)?;
            names.push(name);
            number = *parent;
        }
        Some(names.into_iter().rev().collect())
    }

    pub(crate) fn remove(&mut self, dentry: &Dentry) {
        if let Some(number) = self.numbers.remove(dentry) {
            self.dentries.remove(&number);
        }
    }

    pub(crate) fn rename(&mut self, from: &Dentry, to: Dentry) {
        let moved = self.numbers.remove(from);
        self.remove(&to);
        if let Some(number) = moved {
            self.numbers.insert(to.clone(), number);
            self.dentries.insert(number, to);
        }
        debug_assert_eq!(self.dentries.len(), self.numbers.len(), "each map is the inverse of the other");
    }

    /// Forgets all numbers, so that the kernel uses nothing that it has cached.
    pub(crate) fn clear(&mut self) {
        self.dentries.clear();
        self.numbers.clear();
    }
}

//! The inode numbers of the replicated directory. A number follows its file through renames, and is never used again.

use std::collections::HashMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// FUSE gives the root this number.
pub(crate) const ROOT: u64 = 1;

/// A directory's number, and a name in it.
pub(crate) type Place = (u64, OsString);

#[derive(Default)]
pub(crate) struct Tree {
    places: HashMap<u64, Place>,
    numbers: HashMap<Place, u64>,
    /// How many numbers were given out.
    used: u64,
}

impl Tree {
    /// Returns the number of an entry that exists.
    pub(crate) fn number(&mut self, place: Place) -> u64 {
        *self.numbers.entry(place).or_insert_with_key(|place| {
            self.used += 1;
            self.places.insert(ROOT + self.used, place.clone());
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
            let (parent, name) = self.places.get(&number)?;
            names.push(name);
            number = *parent;
        }
        Some(names.into_iter().rev().collect())
    }

    pub(crate) fn remove(&mut self, place: &Place) {
        if let Some(number) = self.numbers.remove(place) {
            self.places.remove(&number);
        }
    }

    pub(crate) fn rename(&mut self, from: &Place, to: Place) {
        let moved = self.numbers.remove(from);
        self.remove(&to);
        if let Some(number) = moved {
            self.numbers.insert(to.clone(), number);
            self.places.insert(number, to);
        }
    }

    /// Forgets all numbers, so that the kernel uses nothing that it has cached.
    pub(crate) fn clear(&mut self) {
        self.places.clear();
        self.numbers.clear();
    }
}

//! What a conversion gets from its host.

use std::path::{Path, PathBuf};

/// A file and its text.
#[derive(Clone, Debug)]
pub struct Source {
    /// Its path, for the report and for relative includes.
    pub path: PathBuf,
    /// The whole text, with its `include` lines not yet expanded.
    pub text: String,
}

/// Returns the files that match a pattern, or why they cannot be read.
pub type Include<'a> = &'a dyn Fn(&Path) -> Result<Vec<Source>, String>;

/// Returns the value of an environment variable.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

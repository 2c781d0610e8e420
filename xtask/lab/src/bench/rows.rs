//! Collects the rows of a measurement. Writes each to disk at once, in case a later one fails.

use std::error::Error;
use std::path::PathBuf;
use std::{fmt, fs, io};

use anyhow::{Context as _, Result};
use serde::Serialize;
use serde_json::{Value, json};

/// Fewest rounds whose median ignores an outlier.
pub(super) const ROUNDS_MIN: usize = 3;

/// The rows of one measurement, and their file.
#[derive(Debug)]
pub struct Rows {
    file: PathBuf,
    rows: Vec<Value>,
}

impl Rows {
    pub fn new(file: PathBuf) -> Self {
        Self { file, rows: Vec::new() }
    }

    /// Adds a row, and writes all to the file.
    pub fn push(&mut self, row: &impl Serialize) -> Result<()> {
        self.rows.push(serde_json::to_value(row)?);
        let text = serde_json::to_string(&self.rows)?;
        fs::write(&self.file, text).with_context(|| format!("cannot write {}", self.file.display()))
    }

    /// Ends the measurement with its result. If the host did not permit it, adds a row with the reason.
    pub fn finish(mut self, result: Result<()>) -> Result<()> {
        match result {
            Err(error) if error.is::<NotPermitted>() => self.push(&json!({ "not_measured": format!("{error:#}") })),
            other => other,
        }
    }
}

/// Something that the method of a measurement needs, and this host refuses.
#[derive(Debug)]
struct NotPermitted(&'static str);

impl fmt::Display for NotPermitted {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "this host does not permit {}", self.0)
    }
}

/// Returns the error of an attempt to use `what`. If the host refused it, [`Rows::finish`] counts no failure.
pub fn host_error(what: &'static str, error: impl Error + Send + Sync + 'static) -> anyhow::Error {
    let error = anyhow::Error::new(error);
    match error.chain().find_map(|cause| cause.downcast_ref::<io::Error>()?.raw_os_error()) {
        Some(code @ (libc::EPERM | libc::EACCES | libc::EROFS | libc::EOPNOTSUPP)) => {
            anyhow::Error::new(io::Error::from_raw_os_error(code)).context(NotPermitted(what))
        }
        _ => error.context(format!("cannot use {what}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_of_the_host_is_no_failure() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let finish = |code| {
            let mut rows = Rows::new(file.path().into());
            rows.push(&json!({"cell": "first"})).unwrap();
            let result = rows.finish(Err(host_error("a pinned thread", io::Error::from_raw_os_error(code))));
            (result.is_ok(), serde_json::from_slice::<Value>(&fs::read(&file).unwrap()).unwrap())
        };
        let reason = "this host does not permit a pinned thread: Operation not permitted (os error 1)";
        assert_eq!(finish(libc::EPERM), (true, json!([{"cell": "first"}, {"not_measured": reason}])));
        assert_eq!(finish(libc::EINVAL), (false, json!([{"cell": "first"}])));
    }
}

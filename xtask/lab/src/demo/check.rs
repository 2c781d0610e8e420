//! The checks that decide the demo's exit status.

use std::fmt::Debug;

use anyhow::{Result, ensure};
use serde::Serialize;

#[derive(Debug, Serialize)]
pub(super) struct Check {
    what: String,
    /// What was seen instead. Empty if the check holds.
    wrong: Vec<String>,
}

impl Check {
    pub(super) fn new(what: impl Into<String>, holds: bool, found: impl Debug) -> Self {
        let wrong = if holds { Vec::new() } else { vec![format!("found {found:?}")] };
        Self { what: what.into(), wrong }
    }

    pub(super) fn print(&self) {
        println!("   {} {}", if self.wrong.is_empty() { "✓" } else { "✗" }, self.what);
        self.wrong.iter().for_each(|wrong| println!("     {wrong}"));
    }
}

pub(super) fn ensure_all_hold(checks: &[Check]) -> Result<()> {
    let failed = checks.iter().filter(|check| !check.wrong.is_empty()).count();
    ensure!(failed == 0, "{failed} of {} checks failed", checks.len());
    Ok(())
}

//! The site `kubernetes` of `cargo xtask sweep`.

use anyhow::Result;

use crate::harness::chaos::sweep;

#[test]
fn worker_with_an_agent_passes_all_cases() -> Result<()> {
    sweep("kubernetes", &["kubernetes n1 "])
}

#[test]
fn spare_worker_passes_all_cases() -> Result<()> {
    sweep("kubernetes", &["kubernetes n4 "])
}

//! A short run of `cargo xtask chaos`.

use anyhow::{Result, ensure};

#[test]
fn one_round_of_chaos_has_no_failure() -> Result<()> {
    let failures = xtask::chaos::run_round(xtask::chaos::Layout::Tier, 1, 1)?;
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

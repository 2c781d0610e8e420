//! A short run of `cargo xtask chaos`.

use anyhow::{Result, ensure};
use lab::chaos::{Layout, run_round};
use promises::Tally;

#[test]
fn one_round_of_chaos_has_no_failure() -> Result<()> {
    let mut tally = Tally::default();
    let failures = run_round(Layout::Tier, 1, 1, &[], &mut tally)?;
    println!("{tally}");
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

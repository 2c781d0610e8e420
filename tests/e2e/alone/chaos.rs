//! A short run of `cargo xtask chaos`.

use anyhow::{Result, ensure};

#[test]
fn one_round_of_chaos_has_no_failure() -> Result<()> {
    let failures = lab::chaos::run_round(lab::chaos::Layout::Tier, 1, 1)?;
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

mod long {
    use super::*;

    #[test]
    fn postgresql_loses_no_write_in_one_round_of_chaos() -> Result<()> {
        let failures = lab::chaos::run_standby_round(1, 1)?;
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    }
}

//! A short run of `cargo xtask chaos --site standby`. It enforces no time, so it needs no quiet machine.

use anyhow::{Result, ensure};

#[test]
fn postgresql_loses_no_write_in_one_round_of_chaos() -> Result<()> {
    let failures = lab::chaos::run_standby_round(1, 1)?;
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

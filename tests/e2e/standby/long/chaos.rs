//! A short run of `cargo xtask chaos --site standby`. It enforces no time, so it needs no quiet machine.

use crate::harness::chaos::chaos;

#[test]
fn postgresql_loses_no_write_in_one_round_of_chaos() -> anyhow::Result<()> {
    chaos("standby", 1, 1, &[])
}

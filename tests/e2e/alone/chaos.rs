//! A short run of `cargo xtask chaos`.

use crate::harness::chaos::chaos;

/// The first two episodes get the times of the table, since a drain is no fault. The site has three nodes.
#[test]
fn one_round_of_chaos_has_no_failure() -> anyhow::Result<()> {
    let episodes = ["--episode=kill n1", "--episode=dead-backend b2 + drain n3", "--episode=kill-agent n3 + kill n2"];
    chaos("tier", 1, 1, &episodes)
}

//! Rare ways in which members, their addresses and their data get lost or mixed up.

mod addresses;
mod disk;
mod lost_data;
mod names;
mod removed_member;
mod wrong_files;

use anyhow::{Context as _, Result};

use crate::harness::Cluster;
use crate::harness::consensus::wait_until_redundant;

/// Runs steps that share a lab. Each begins with a redundant cluster that has the configuration of its files.
fn run_steps(cluster: &Cluster, steps: &[fn(&Cluster) -> Result<()>]) -> Result<()> {
    let file = cluster.file("n1");
    for (step, number) in steps.iter().zip(1..) {
        cluster.wait_for_success("n1", &["apply", &file])?;
        cluster.lab.wait_for_voters()?;
        wait_until_redundant(cluster)?;
        step(cluster).with_context(|| format!("step {number}"))?;
    }
    Ok(())
}

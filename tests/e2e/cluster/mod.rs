//! Consensus: members, disks, certificates and recovery.

mod access;
mod addresses;
mod consensus;
mod disk;
mod interface_names;
mod join;
mod lost_data;
mod membership;
mod names;
mod recovery;
mod reinstall;
mod removed_member;
mod renewal;
mod theft;
mod witness;
mod wrong_files;

use anyhow::{Context as _, Result};

use crate::harness::consensus::wait_until_redundant;
use crate::harness::{Cluster, wait_until};

/// Runs steps that share a lab. Each begins with a redundant cluster that has the configuration of its files.
fn run_steps(cluster: &Cluster, steps: &[fn(&Cluster) -> Result<()>]) -> Result<()> {
    let file = cluster.lab.config_file("n1").display().to_string();
    for (step, number) in steps.iter().zip(1..) {
        wait_until("the file is applied", || Ok(cluster.run("n1", &["apply", &file])?.status.success()))?;
        cluster.lab.wait_for_voters()?;
        wait_until_redundant(cluster)?;
        step(cluster).with_context(|| format!("step {number}"))?;
    }
    Ok(())
}

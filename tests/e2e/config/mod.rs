//! Changes of the configuration.

mod accepted;
mod files;
mod from_nothing;
mod lagging;
mod rejection;
mod reload;
mod safety;
mod unconfirmed;

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use lab::traffic::fetch;

use crate::harness::{Cluster, REPLY_TIMEOUT};

/// Writes a configuration beside that of n1, and returns its path.
fn next_file(cluster: &Cluster, text: &str) -> Result<String> {
    let path = cluster.lab.config_file("n1").with_file_name("next.toml");
    fs::write(&path, text)?;
    Ok(path.display().to_string())
}

/// Returns the version in the first line of `get config`.
fn version_of(text: &str) -> Result<u64> {
    Ok(text.split([' ', '.']).nth(2).context("the version in the first line")?.parse()?)
}

fn request(cluster: &Cluster, target: SocketAddr) -> Result<()> {
    cluster.lab.client().run(|| fetch(target, "/", None, REPLY_TIMEOUT))?.map(drop)
}

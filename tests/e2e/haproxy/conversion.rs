//! Makes the cluster's configuration with `redirector convert`.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use lab::testbed::{Lab, binary};
use serde::{Deserialize, Serialize};
use toml::Table;
use xtask::step;

/// The part of the converted file that the lab does not have already, as it has members and VIPs.
#[derive(Deserialize, Serialize)]
struct Tables {
    service: Vec<Table>,
    pool: Vec<Pool>,
}

#[derive(Deserialize, Serialize)]
struct Pool {
    name: String,
    mode: String,
    backend: Vec<Table>,
    #[serde(flatten)]
    rest: Table,
}

/// Converts a haproxy.cfg without a loss, and returns its services and pools. Changes the `dsr_pools` to mode `l2`.
pub(super) fn services_and_pools(lab: &Lab, config: &str, dsr_pools: &[String]) -> Result<String> {
    let file = lab.write_file("converted.cfg", config)?;
    let directory = lab.directory().join("converted");
    let report = step::read(Command::new(binary()?).arg("convert").arg(file).arg("--dir").arg(&directory))?;
    ensure!(!report.contains("NOT carried over"), "{report}");

    let mut tables: Tables = toml::from_str(&fs::read_to_string(directory.join("cluster.toml"))?)?;
    for pool in tables.pool.iter_mut().filter(|pool| dsr_pools.contains(&pool.name)) {
        pool.mode = "l2".into();
        pool.backend.iter_mut().for_each(|backend| _ = backend.remove("port"));
    }
    Ok(toml::to_string(&tables)?)
}

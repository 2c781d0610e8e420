//! `backup` and `restore`: the cluster's committed state in a file.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use redirector_base::file;
use redirector_base::file::SECRET;
use redirector_policy::state::backup;

use super::target::Node;
use crate::api::Request;

#[derive(Debug, clap::Args)]
pub(super) struct Backup {
    /// File to write. An existing file is replaced. It contains the cluster's key if the configuration does.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    node: Node,
}

impl Backup {
    pub(super) fn run(self) -> Result<()> {
        let sealed = self.node.agent()?.client().backup()?;
        let backup = backup::Backup::open(&sealed)?;
        let name = self.file.display();
        file::replace(&self.file, &sealed, SECRET).with_context(|| format!("cannot write {name}"))?;
        println!("{name}: cluster {}, version {}, {} members", backup.cluster, backup.version, backup.members.len());
        Ok(())
    }
}

#[derive(Debug, clap::Args)]
pub(super) struct Restore {
    /// A file from `redirector backup`.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    node: Node,
}

impl Restore {
    pub(super) fn run(self) -> Result<()> {
        let name = self.file.display();
        let bytes = fs::read(&self.file).with_context(|| format!("cannot read {name}"))?;
        let backup = backup::Backup::open(&bytes).with_context(|| name.to_string())?;
        let agent = self.node.agent()?;
        let own = self.node.config()?.cluster.id;
        let other = backup.cluster;
        ensure!(other == own, "nothing was changed: {name} is of cluster {other}, but this node is of cluster {own}");
        let old = backup.version;
        let members = backup.members.clone();
        let done = agent.change(&Request::Restore { backup })?;
        println!("created a cluster with {} from version {old} of the backup, as version {}", done.node, done.version);
        for member in members.iter().filter(|member| member.role != "node") {
            match member.role.as_str() {
                "witness" => println!("node {} was a witness", member.id),
                _ => println!("node {0} was drained: run `redirector drain {0}` when it has joined", member.id),
            }
        }
        println!(
            "the other members join by themselves if their data directories are empty and no data plane is loaded"
        );
        Ok(())
    }
}

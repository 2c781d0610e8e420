//! `move`: moves a floating VIP, or the active role of a standby group, to another node.
//!
//! The module has another name, since `move` is a keyword.

mod group;
mod vip;

use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};

use super::outcome::Outcome;
use super::target::NodeArgs;

#[derive(Debug, clap::Args)]
pub(super) struct Move {
    /// The address of a floating VIP, or the name of a standby group.
    #[arg(value_name = "VIP|GROUP")]
    what: String,
    /// The node that takes over [default for a standby group: a standby].
    #[arg(value_name = "NODE")]
    to: Option<String>,
    /// DANGER: promote the group's instance on NODE even if it has missed changes. They are lost then.
    #[arg(long, requires = "to")]
    force: bool,
    /// DANGER: promote it even if its files are inconsistent or damaged. The application gets them as they are.
    #[arg(long, requires = "force")]
    accept_damage: bool,
    #[command(flatten)]
    node: NodeArgs,
}

impl Move {
    pub(super) fn run(self, outcome: &mut Outcome) -> Result<()> {
        let Ok(vip) = self.what.parse::<IpAddr>() else { return self.switch_over(outcome) };
        ensure!(!self.force, "--force is only for standby groups, and {vip} is a VIP");
        let to = self.to.with_context(|| format!("a VIP needs a node: write `redirector move {vip} NODE`"))?;
        vip::move_to(&self.node.agent()?, vip, &to, outcome)
    }
}

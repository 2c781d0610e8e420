//! Moves a floating VIP to another node.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, bail};

use crate::api::MovedVip;
use crate::api::view::{FloatingVip, Vip};
use crate::cli::agent::NodeAgent;
use crate::cli::members::find_member;
use crate::cli::outcome::Outcome;
use crate::cli::wait::poll;

/// How long the node may take to hold the VIP. The nodes give up on a move after three seconds.
const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn move_to(agent: &NodeAgent, vip: IpAddr, to: &str, outcome: &mut Outcome) -> Result<()> {
    let members = agent.consensus()?.members;
    let target = find_member(&members, to)?;
    let name = &target.name;
    let before = look_up(agent, vip)?;
    if before.holder.as_ref() == Some(name) {
        println!("{name} holds {vip} already");
        return Ok(());
    }
    if let Some(why) = before.ineligible_reasons.get(name) {
        bail!("nothing was moved, since {name} cannot hold {vip}: {why}");
    }
    agent.client().post_json(&format!("/v1/nodes/{}/vips", target.node), &MovedVip { address: vip })?;
    outcome.changed = true;
    if let Some(moved) =
        poll(TIMEOUT, || Ok(Some(look_up(agent, vip)?).filter(|now| now.holder.as_ref() == Some(name))))?
    {
        println!("{name} holds {}", moved.group.join(", "));
        return Ok(());
    }
    let reasons = look_up(agent, vip)?.ineligible_reasons;
    let why = reasons.get(name).map_or("a host without an agent may still answer for it", String::as_str);
    bail!("{name} has not taken {vip}: {why}; `redirector get vips` shows its holder")
}

fn look_up(agent: &NodeAgent, vip: IpAddr) -> Result<FloatingVip> {
    let vips: Vec<Vip> = agent.client().get("/v1/vips")?;
    match vips.into_iter().find(|one| one.address == vip.to_string()) {
        Some(Vip { floating: Some(floating), .. }) => Ok(floating),
        Some(_) => bail!("{vip} is not a floating VIP: `redirector drain NODE` moves the other VIPs off a node"),
        None => bail!("there is no VIP {vip}: `redirector get vips` lists them"),
    }
}

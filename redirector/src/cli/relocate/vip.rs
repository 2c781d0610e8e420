//! Moves a floating VIP to another node.

use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use redirector_base::clock::TimeExt as _;
use redirector_types::time::Time;

use crate::api::view::{FloatingVip, Vip};
use crate::cli::cluster::find_member;
use crate::cli::connect::NodeAgent;

/// How long the node may take to hold the VIP. The nodes give up on a move after three seconds.
const TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) fn move_to(agent: &NodeAgent, vip: IpAddr, to: &str) -> Result<()> {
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
    agent.client().move_vip(vip, target.node)?;
    let until = Time::now() + TIMEOUT;
    loop {
        let FloatingVip { holder, group, ineligible_reasons } = look_up(agent, vip)?;
        if holder.as_ref() == Some(name) {
            println!("{name} holds {}", group.join(", "));
            return Ok(());
        }
        let why =
            ineligible_reasons.get(name).map_or("a host without an agent may still answer for it", String::as_str);
        ensure!(Time::now() < until, "{name} has not taken {vip}: {why}; `redirector get vips` shows its holder");
        thread::sleep(POLL_INTERVAL);
    }
}

fn look_up(agent: &NodeAgent, vip: IpAddr) -> Result<FloatingVip> {
    let vips: Vec<Vip> = agent.client().get("/v1/vips")?;
    match vips.into_iter().find(|one| one.address == vip.to_string()) {
        Some(Vip { floating: Some(floating), .. }) => Ok(floating),
        Some(_) => bail!("{vip} is not a floating VIP: `redirector drain NODE` moves the other VIPs off a node"),
        None => bail!("there is no VIP {vip}: `redirector get vips` lists them"),
    }
}

//! Ends all faults.

use anyhow::{Context, Result, ensure};
use xtask::step;

use super::stub::Stub;
use super::{Lab, Role, VIPS4, VIPS6, disk, fabric, host_faults, partition};

impl Lab {
    /// Ends all faults, resumes paused agents and restarts killed ones. A killed node starts with an empty data plane.
    /// Returns when every agent replies; the cluster may need longer.
    pub fn heal(&self) -> Result<()> {
        self.cancel_operations()?;
        disk::restore(&self.directory)?;
        self.nodes().iter().try_for_each(|node| self.stop_cpu_load(node))?;
        partition::end_partitions(self)?;
        fabric::restore(self)?;
        let up = step::read(self.role(Role::Fabric).command("ip").args(["-o", "link", "show", "up"]))?;
        for role in self.topology.hosts() {
            let name = role.name(self.topology.fabric);
            if self.topology.ends(role).iter().any(|end| !up.contains(&format!(" {end}@"))) {
                self.plug(&name)?;
            }
        }
        let nodes = self.nodes();
        for node in nodes.iter().filter(|node| self.is_dead(node)) {
            self.revive(node).with_context(|| format!("cannot revive {node}"))?;
        }
        let mut started = Vec::new();
        let mut agents = Vec::new();
        for node in &nodes {
            // A lab may have no agents.
            let Ok(agent) = self.process(&format!("{node}-agent")) else { continue };
            agent.signal(libc::SIGCONT);
            started.push(node);
            agents.push(if agent.alive() { agent } else { self.spawn_agent(node)? });
        }
        started.iter().zip(&agents).try_for_each(|(node, agent)| self.wait_until_ready(node, agent, &agents))
    }

    /// Starts one killed node, and waits until its agent replies. Other faults stay.
    pub fn boot(&self, node: &str) -> Result<()> {
        ensure!(self.is_dead(node), "{node} was not killed");
        self.revive(node).with_context(|| format!("cannot revive {node}"))?;
        self.wait_until_ready(node, &self.process(&format!("{node}-agent"))?, &[])
    }

    /// Reconnects a killed node and starts its agent. The fabric blocks packets to VIPs until the agent has attached
    /// its program, as a router with BGP would. Without that, a kernel that forwards replies "host unreachable".
    fn revive(&self, node: &str) -> Result<()> {
        partition::block_delivery(self, node, &[VIPS4, VIPS6])?;
        host_faults::reattach(self, node)?;
        self.attach(&self.topology.ends(self.member(node)?), &Stub::pass()?)?;
        if self.process(&format!("{node}-agent")).is_ok() {
            let agent = self.spawn_agent(node)?;
            self.wait_until_attached(node, &agent, &[])?;
        }
        partition::unblock_delivery(self, node)
    }
}

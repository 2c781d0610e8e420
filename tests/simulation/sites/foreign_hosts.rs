//! What an operator does with a foreign host that answers for a VIP, and what the guide promises for each step.

use std::net::IpAddr;

use super::layout::MigratedVip;
use super::{STEP, Site};
use crate::agent::Agent;
use crate::foreign_host::{FOREIGN_MAC, ForeignHost};
use crate::{Failure, MS, SECOND};

/// A node takes a free VIP after three probes of 100 ms. The foreign host may just have answered a fourth one.
const TAKEOVER_TIME: u64 = 500 * MS;

/// With `preempt`, a node takes the VIP after a second. It applies the change first.
const PREEMPT_TIME: u64 = 1_500 * MS;

/// `status` names a foreign host, or no longer does, after this time.
const STATUS_TIME: u64 = 4 * SECOND;

impl Site {
    /// Adds a second VIP for which a foreign host answers. No node may take it.
    pub fn add_vip_of_foreign_host(&mut self) -> Result<(), Failure> {
        let vip = self.layout.address(0, 101);
        self.world.log(format_args!("{vip} of a foreign host is added"));
        let has_clients_since = Some(self.world.now);
        self.world.segment.foreign_host =
            Some(ForeignHost { vip, is_answering: true, has_priority: true, has_clients_since });
        self.layout.migrated_vip = Some(MigratedVip { address: vip, preempt: false });
        self.commit_layout()?;
        self.expect_status(&[vip])
    }

    /// Sets `preempt` on the second VIP. A node must take it although the foreign host answers.
    pub fn preempt_foreign_host(&mut self) -> Result<(), Failure> {
        self.world.log("the VIP gets preempt");
        self.world.last_disturbance = self.world.now;
        self.foreign_host().has_priority = false;
        self.layout.migrated_vip.as_mut().expect("the second VIP was added").preempt = true;
        self.commit_layout()?;
        self.expect_holder(PREEMPT_TIME)
    }

    /// Lets a foreign host announce the VIP of the services, and answer for it. The holder must call the clients back.
    pub fn start_foreign_host(&mut self) -> Result<(), Failure> {
        let vip = self.world.vip;
        self.world.log(format_args!("a foreign host announces {vip}"));
        self.world.segment.foreign_host =
            Some(ForeignHost { vip, is_answering: true, has_priority: false, has_clients_since: None });
        self.world.announce_foreign_host();
        self.expect_status(&[vip])
    }

    /// Removes the VIP from the foreign host. A node must have it soon.
    pub fn stop_foreign_host(&mut self) -> Result<(), Failure> {
        self.world.log("the foreign host stops answering");
        self.world.last_disturbance = self.world.now;
        self.foreign_host().is_answering = false;
        self.expect_holder(TAKEOVER_TIME)?;
        self.expect_status(&[])
    }

    /// Returns the nodes that answer for the VIP that the foreign host has, or has had.
    pub fn rivals_of_foreign_host(&mut self) -> Vec<u8> {
        let vip = self.foreign_host().vip;
        self.world.holders_of(vip).iter().map(|node| node.0).collect()
    }

    /// Lets a foreign host answer for a while, before or after the cluster has the VIP. `node` may die in that time.
    pub(super) fn meet_foreign_host(&mut self, node: u8) -> Result<(), Failure> {
        if self.layout.migrated_vip.is_none() && self.world.script.once_in(2) {
            self.add_vip_of_foreign_host()?;
            if self.world.script.once_in(3) {
                self.preempt_foreign_host()?;
            }
        } else {
            self.start_foreign_host()?;
        }
        if self.layout.nodes > 1 && self.world.script.once_in(2) {
            self.reboot_node(node)?;
        }
        self.stop_foreign_host()
    }

    fn foreign_host(&mut self) -> &mut ForeignHost {
        self.world.segment.foreign_host.as_mut().expect("the site has a foreign host")
    }

    fn expect_holder(&mut self, within: u64) -> Result<(), Failure> {
        self.advance(within)?;
        if self.rivals_of_foreign_host().is_empty() {
            self.world.checks.fail(format_args!("no node has taken the VIP after {} ms", within / MS));
        }
        self.advance(STEP)
    }

    /// Checks that `status` comes to name the foreign host for exactly these VIPs.
    fn expect_status(&mut self, vips: &[IpAddr]) -> Result<(), Failure> {
        self.advance(STATUS_TIME)?;
        let agents = self.running_hosts().filter_map(|host| host.agent.as_ref());
        let mut named: Vec<_> = agents.flat_map(Agent::foreign_hosts).collect();
        named.dedup();
        if !named.iter().copied().eq(vips.iter().map(|vip| (*vip, FOREIGN_MAC))) {
            self.world.checks.fail(format_args!("a foreign host answers for {vips:?}, but status names {named:?}"));
        }
        self.advance(STEP)
    }
}

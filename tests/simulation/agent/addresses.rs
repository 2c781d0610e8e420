//! Connects the product's `AddressHolder` to the simulated segment.

use std::net::IpAddr;

use redirector_node::addresses::floating::floating_vips;
use redirector_node::addresses::holder::{AddressInput, AddressOutput};
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::{Agent, AgentOutput};
use crate::data_plane::Plane;
use crate::injected_bugs::InjectedBug;

/// The index of each node's `eth0`.
const IFINDEX: u32 = 2;

impl Agent {
    /// Returns the foreign hosts that `status` names, each with its VIP.
    pub(crate) fn foreign_hosts(&self) -> Vec<(IpAddr, [u8; 6])> {
        self.addresses.foreign_hosts()
    }

    pub(super) fn run_address_timers(&mut self, plane: &mut Plane, now: Time) {
        if self.addresses.poll_timeout().is_none_or(|due| now < due) {
            return;
        }
        if self.addresses.is_floating_round_due(now) {
            let evicted =
                self.addresses.held_floating().iter().copied().filter(|vip| !plane.answers_for(*vip)).collect();
            self.handle_address(AddressInput::Evicted(evicted), plane, now);
            for vip in floating_vips(&self.config) {
                self.addresses.handle(AddressInput::HostEligibility(vip.address.address(), self.local_check), now);
            }
        }
        self.handle_address(AddressInput::Timeout, plane, now);
        let frames = self.addresses.poll_announcements(now);
        self.outputs.extend(frames.into_iter().map(|(vip, _)| AgentOutput::Announce(vip)));
    }

    pub(crate) fn handle_address(&mut self, input: AddressInput, plane: &mut Plane, now: Time) {
        let memory = &mut plane.tables.memory;
        self.addresses.handle(input, now);
        while let Some(output) = self.addresses.poll_output() {
            match output {
                AddressOutput::SetUpHost => self.addresses.handle(AddressInput::HostSetUp(Ok(())), now),
                AddressOutput::Hold(vip) => _ = memory.held.insert(vip, IFINDEX),
                AddressOutput::Release(vip) => _ = memory.held.remove(&vip),
                // The holder then ignores that no response comes.
                AddressOutput::Probe(vip) if self.replication.bug == InjectedBug::UnwatchedHolder => {
                    self.addresses.handle(AddressInput::SendFailed(vip), now);
                    self.outputs.push(AgentOutput::Probe(vip));
                }
                AddressOutput::Probe(vip) => self.outputs.push(AgentOutput::Probe(vip)),
                AddressOutput::Evict(vip) => self.outputs.push(AgentOutput::Evict(vip)),
                AddressOutput::RequestRelease(vip, [.., holder]) => {
                    self.outputs.push(AgentOutput::RequestRelease(vip, NodeId(holder)));
                }
            }
        }
    }
}

//! Desired entries of this node, its peers and the paths to them.

use std::net::IpAddr;
use std::time::Duration;

use redirector_config::{Config, DenyAction, FlowTimeoutsConfig, Forward, MemberConfig, MemberLinkConfig};
use redirector_ebpf::abi::FORWARD_PORT;
use redirector_ebpf::tables::flow::FlowState;
use redirector_ebpf::tables::path::kind as path_kind;
use redirector_ebpf::tables::{LocalNode, Path, Slot};
use redirector_policy::slots;
use redirector_types::node::NodeId;
use siphasher::sip128::SipHasher24;

use super::interfaces::in_vlan;
use super::{CompileError, DesiredTables, Links, NextHop, source};
use crate::address::address;

impl DesiredTables {
    pub(super) fn set_local_node(&mut self, config: &Config, key: [u8; 16]) {
        let limits = &config.limits;

        let derive_key = |label: u64| {
            let hash = SipHasher24::new_with_key(&key).hash(&label.to_le_bytes());
            [hash.h1, hash.h2]
        };
        // Labels 1 to 6 derive the flow hash key, label 7 the key that authenticates forwarded packets.
        let hash_key = std::array::from_fn(|i| derive_key(i as u64 / 2 + 1)[i % 2]);

        self.node = LocalNode {
            hash_key,
            forward_auth_key: derive_key(7),
            cluster: config.cluster.id,
            slot_mask: config.cluster.slots - 1,
            new_flows: limits.new_flows_per_second,
            new_flows_per_source: limits.new_flows_per_source,
            flow_inserts_per_s: limits.flow_inserts_per_second,
            replies: limits.replies_per_second,
            idle: idle_timeouts(&config.flow_timeouts),
            id: config.node.id.0,
            shed_level: limits.min_shed_level,
            min_shed_level: limits.min_shed_level,
            prefixes: u8::from(config.vips.iter().any(|vip| !vip.address.is_single())),
            reply_to_denied: u8::from(matches!(config.shedding.deny_action, DenyAction::Reject)),
            emit_flow_events: u8::from(
                config.replication.enabled && (config.members.len() > 1 || config.accepts_joins()),
            ),
            ..LocalNode::default()
        };
    }

    pub(super) fn add_members(&mut self, config: &Config, links: &Links) -> Result<(), CompileError> {
        self.alive.set(config.node.id.0, true);
        for member in &config.members {
            if member.id == config.node.id {
                match member.address {
                    IpAddr::V4(_) => self.node.hop4 = address(member.address),
                    IpAddr::V6(_) => self.node.hop6 = address(member.address),
                }
            } else {
                self.add_peer(config, member, links)?;
            }
        }
        self.slots = configured_slots(config);
        Ok(())
    }

    /// Adds the paths to another node, for forwarded packets and for heartbeats.
    fn add_peer(&mut self, config: &Config, member: &MemberConfig, links: &Links) -> Result<(), CompileError> {
        self.alive.set(member.id.0, true);
        let own = config.members.iter().find(|own| own.id == config.node.id);
        let l2_peer = matches!(member.forward, Forward::L2).then_some(member.id);
        let name = in_vlan(links, &member.interface, member.vlan);
        let plain = self.member_hop(name, member.vlan, member.next_hop, l2_peer)?;
        let local = match own {
            Some(own) if own.address.is_ipv4() == member.address.is_ipv4() => own.address,
            _ => source(links, name, member.address)?,
        };
        let path = Path {
            kind: if l2_peer.is_some() { path_kind::L2 } else { path_kind::HOP },
            outer_v6: u8::from(member.address.is_ipv6()),
            remote_port: FORWARD_PORT.to_be(),
            local: address(local),
            remote: address(member.address),
            ..plain
        }
        .with_outer_header();
        self.peers.insert(member.id, path);
        self.peer_paths.insert((member.id, path.interface), path);
        self.links.insert((member.id, path.interface), path);

        for link_config in &member.links {
            let is_l2 = l2_peer.is_some() && link_config.next_hop == link_config.address;
            let link = self.member_link(link_config, links, l2_peer.filter(|_| is_l2))?;
            if self.links.insert((member.id, link.interface), link).is_some() {
                let interface = link_config.interface.to_string();
                return Err(CompileError::SharedNic { node: member.name.clone(), interface });
            }
            // Routed packets go to the node's one address, whichever interface they use.
            let kind = if is_l2 { path_kind::L2 } else { path_kind::HOP };
            let routed = Path { kind, outer_v6: path.outer_v6, local: path.local, remote: path.remote, ..link };
            self.peer_paths.insert(
                (member.id, link.interface),
                Path { remote_port: path.remote_port, ..routed }.with_outer_header(),
            );
        }
        Ok(())
    }

    /// Adds the next hop to a node, and returns the path to it. `peer` is the node if packets are forwarded to it by MAC
    /// address.
    fn member_hop(
        &mut self,
        interface: &str,
        vlan: u16,
        address: IpAddr,
        peer: Option<NodeId>,
    ) -> Result<Path, CompileError> {
        let path = self.plain_path(interface, vlan, address)?;
        let hop = NextHop { interface: self.interface(interface)?.1.index, address, peer };
        let entry = self.neighbours.entry(path.neighbour).or_insert(hop);
        entry.peer = entry.peer.or(peer);
        Ok(path)
    }

    /// Returns an additional path for heartbeats to a node. `peer` is the node if packets are forwarded to it by MAC
    /// address.
    fn member_link(
        &mut self,
        member: &MemberLinkConfig,
        links: &Links,
        peer: Option<NodeId>,
    ) -> Result<Path, CompileError> {
        let name = in_vlan(links, &member.interface, member.vlan);
        let plain = self.member_hop(name, member.vlan, member.next_hop, peer)?;
        Ok(Path {
            outer_v6: u8::from(member.address.is_ipv6()),
            local: address(source(links, name, member.address)?),
            remote: address(member.address),
            ..plain
        })
    }
}

/// Returns the slot table that follows from the configuration alone. Without members, this node owns all slots.
fn configured_slots(config: &Config) -> Vec<Slot> {
    let mut weights: Vec<(NodeId, u32)> = config.members.iter().map(|member| (member.id, member.weight)).collect();
    if weights.is_empty() {
        weights.push((config.node.id, 1));
    }
    weights.sort_unstable();
    let ranks = slots::target(&weights, config.cluster.slots as usize);
    ranks.into_iter().map(|ranks| Slot { ranks: ranks.map(|id| id.0), version: 1, ..Slot::default() }).collect()
}

/// Returns the idle timeouts in seconds, indexed by flow state.
fn idle_timeouts(timeouts: &FlowTimeoutsConfig) -> [u32; 8] {
    std::array::from_fn(|state| {
        seconds(match FlowState::from_bits(state as u8) {
            FlowState::SynSent => timeouts.tcp_syn,
            // A midstream flow may be an idle connection.
            FlowState::Established | FlowState::Midstream => timeouts.tcp_established,
            FlowState::Closing | FlowState::Reset => timeouts.tcp_close,
            FlowState::UdpStream => timeouts.udp_stream,
            FlowState::UdpNew | FlowState::Other => timeouts.udp,
        })
    })
}

fn seconds(time: Duration) -> u32 {
    u32::try_from(time.as_secs().max(1)).unwrap_or(u32::MAX)
}

//! The addresses that a configuration gives to the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use redirector_config::{Advertise, Config, Mode};
use redirector_policy::vip_plan::{self, HolderPlan};
use redirector_types::node::NodeId;

use super::announcements::Repetition;
use super::election::has_quorum;
use super::floating::floating_vips;
use super::liveness::ClusterLiveness;

/// The VIPs of a site with mode `nat`, by their side. Both sets are empty unless the sides use different interfaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NatSides {
    /// The VIPs through which backends may reply: those without a service.
    pub(super) gateways: BTreeSet<IpAddr>,
    /// The VIPs of services, on interfaces without a gateway.
    pub(super) outside: BTreeSet<IpAddr>,
}

impl NatSides {
    fn of(config: &Config) -> Self {
        if config.pools.iter().all(|pool| pool.mode != Mode::Nat) {
            return Self::default();
        }
        let served: BTreeSet<_> = config.services.iter().map(|service| service.vip).collect();
        let held = config.vips.iter().filter(|vip| vip.advertise == Advertise::Arp);
        let held = held.filter(|vip| config.member_with_source(vip.address).is_none());
        let (mut outside, gateways): (Vec<_>, Vec<_>) = held.partition(|vip| served.contains(&vip.address));
        let inner_interfaces: BTreeSet<&str> = gateways.iter().map(|vip| vip.interface_on(config)).collect();
        outside.retain(|vip| !inner_interfaces.contains(vip.interface_on(config)));
        if outside.is_empty() {
            return Self::default();
        }
        Self {
            gateways: gateways.iter().map(|vip| vip.address.address()).collect(),
            outside: outside.iter().map(|vip| vip.address.address()).collect(),
        }
    }
}

/// The addresses that have a holder, by their kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressSettings {
    pub(super) me: NodeId,
    /// The ranked holders of balanced VIPs and source addresses.
    pub(super) plan: HolderPlan,
    /// The member of each source address.
    pub(super) sources: BTreeMap<IpAddr, NodeId>,
    pub(super) floating: BTreeSet<IpAddr>,
    pub(super) nat_sides: NatSides,
    /// VIPs that the cluster takes although a foreign host answers.
    pub(super) preempting: BTreeSet<IpAddr>,
}

impl AddressSettings {
    /// Creates the settings from a configuration and the committed plan.
    pub fn of(config: &Config, committed: &BTreeMap<String, Vec<NodeId>>) -> Self {
        let sources = config.members.iter().flat_map(|member| member.sources.iter().map(|source| (*source, member.id)));
        Self {
            me: config.node.id,
            plan: vip_plan::committed(config, committed),
            sources: sources.collect(),
            floating: floating_vips(config).map(|vip| vip.address.address()).collect(),
            nat_sides: NatSides::of(config),
            preempting: config.vips.iter().filter(|vip| vip.preempt).map(|vip| vip.address.address()).collect(),
        }
    }

    /// Returns how the addresses are announced, by this view of the cluster.
    pub(super) fn repetitions(&self, view: Option<&ClusterLiveness>) -> BTreeMap<IpAddr, Repetition> {
        let is_contested = view.is_some_and(ClusterLiveness::has_lost_member);
        let own = if is_contested { Repetition::ContestedSource } else { Repetition::OwnSource };
        let repetitions = self.sources.iter().map(|(&source, &member)| {
            // A draining member holds no address. Its temporary holder forwards the replies, and announces for it.
            let is_draining =
                view.is_some_and(|view| view.alive.is_alive(member.0) && view.ineligible.contains(member.0));
            (source, if member == self.me || is_draining { own } else { Repetition::PeerSource })
        });
        let outranks_lost_member = is_contested && view.is_some_and(has_quorum);
        let of_vips = self.plan.keys().filter(|vip| outranks_lost_member && !self.sources.contains_key(vip));
        repetitions.chain(of_vips.map(|vip| (*vip, Repetition::ContestedVip))).collect()
    }
}

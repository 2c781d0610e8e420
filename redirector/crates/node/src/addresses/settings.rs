//! The addresses that a configuration gives to the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use redirector_config::{Config, Mode};
use redirector_policy::vip_plan::{self, HolderPlan};
use redirector_types::node::NodeId;

use super::announcements::Repetition;
use super::election::has_quorum;
use super::floating::floating_vips;
use super::liveness::ClusterLiveness;

/// The addresses that have a holder, by their kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressSettings {
    pub(super) me: NodeId,
    /// The ranked holders of balanced VIPs and source addresses.
    pub(super) plan: HolderPlan,
    /// The member of each source address.
    pub(super) sources: BTreeMap<IpAddr, NodeId>,
    pub(super) floating: BTreeSet<IpAddr>,
    /// The VIPs through which backends of mode `nat` may reply: those without a service.
    pub(super) gateways: BTreeSet<IpAddr>,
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
            gateways: gateways(config),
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

fn gateways(config: &Config) -> BTreeSet<IpAddr> {
    if config.pools.iter().all(|pool| pool.mode != Mode::Nat) {
        return BTreeSet::new();
    }
    let mut unused: BTreeSet<IpAddr> = config.vips.iter().map(|vip| vip.address.address()).collect();
    let of_services = config.services.iter().map(|service| service.vip.address());
    for address in of_services.chain(config.members.iter().flat_map(|member| member.sources.iter().copied())) {
        unused.remove(&address);
    }
    unused
}

//! Floating VIPs: one node's own stack gets all their packets, as with VRRP.
//!
//! ```text
//! agent:       groups, carriers, moves, local checks ─► FloatingSettings
//!                                                            │
//! VIP thread:  views, replies to probes ─► a state machine for each group ─► addresses, HELD4, HELD6, frames
//! ```
//!
//! The [`HolderPlan`](redirector_policy::vip_plan::HolderPlan) leaves them out, since a move breaks their connections.

pub(crate) mod eviction_watcher;
mod last_resort;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use last_resort::LastResorts;
use redirector_base::error::with_causes;
use redirector_base::net;
use redirector_base::netlink::subnet::SubnetAddress;
use redirector_config::{Config, Prefix, VipConfig};
use redirector_dataplane::maps::Maps;
use redirector_dataplane::maps::held_vips;
use redirector_dataplane::program::host_setup;
use redirector_health::backend::probe::{ProbeResults, Prober};
use redirector_node::addresses::floating::{FloatingGroup, HostEligibility, floating_vips};
use redirector_node::addresses::liveness::Eligibility;
use redirector_node::path_health::shared_probe::SharedProbe as _;
use redirector_policy::backend::check_failure::CheckFailure;
use redirector_policy::backend::check_result::CheckResult;
use redirector_policy::state::VipMove;
use redirector_status::local::FloatingFacts;
use redirector_tables::desired::checks::Target;
use redirector_types::node::NodeId;

use crate::request::floating::FloatingStatus;

/// A VIP group, and what this host's eligibility for it depends on.
#[derive(Clone, Debug)]
pub(crate) struct LocalGroup {
    pub(crate) group: FloatingGroup,
    checks: Vec<LocalCheck>,
    /// What a failed check means now, if the group has `last_resort`.
    as_last_resort: Option<HostEligibility>,
    /// An interface of the group without a carrier.
    without_carrier: Option<String>,
    subnets: Vec<VipSubnet>,
}

/// The check of one VIP.
#[derive(Clone, Debug)]
struct LocalCheck {
    /// `None` if it could not start.
    results: Option<Arc<ProbeResults>>,
    has_one_active: bool,
}

impl LocalCheck {
    fn result(&self) -> CheckResult {
        self.results.as_ref().map_or(CheckResult::Pending, |results| results.check_result())
    }

    fn failure(&self) -> Option<CheckFailure> {
        self.results.as_ref()?.failure().filter(|_| self.result() == CheckResult::Unhealthy)
    }

    /// Returns the failure, unless it only shows that the local server is a healthy replica instead of the primary.
    fn fault(&self) -> Option<CheckFailure> {
        self.failure().filter(|failure| !self.has_one_active || !failure.verdict.does_server_respond())
    }
}

/// A VIP as its holder's interface gets it.
#[derive(Clone, Debug)]
struct VipSubnet {
    interface: String,
    address: IpAddr,
    length: u8,
}

impl VipSubnet {
    fn of(vip: &VipConfig, config: &Config) -> Self {
        let address = vip.address.address();
        // In the node's own subnet, add the VIP as a host address. With the subnet's prefix, it would become the
        // primary address while a network manager renews the node's, and the kernel would later remove both together.
        let own = config.members.iter().find(|member| member.id == config.node.id);
        let is_other_subnet =
            |length: &u8| own.is_none_or(|own| !Prefix::around(address, *length).contains(own.address));
        let length = vip.prefix_length.filter(is_other_subnet).unwrap_or(vip.address.length());
        Self { interface: vip.interface_on(config).to_owned(), address, length }
    }

    /// Returns `None` while the interface does not exist.
    fn on_host(&self) -> Option<SubnetAddress> {
        let index = net::interface::index(&self.interface).ok()?;
        Some(SubnetAddress { index, address: self.address, length: self.length })
    }
}

impl LocalGroup {
    pub(super) fn host_eligibility(&self) -> HostEligibility {
        match (self.own_eligibility(), self.as_last_resort) {
            (HostEligibility::Ineligible, Some(eligibility)) if self.without_carrier.is_none() => eligibility,
            (own, _) => own,
        }
    }

    /// Returns whether this host could hold the group if no other one could. With `last_resort`, a failed check only
    /// lowers its priority, like a weighted script of keepalived.
    pub(super) fn eligibility_as_standby(&self) -> HostEligibility {
        let is_last_resort = self.as_last_resort.is_some() && self.without_carrier.is_none();
        match self.own_eligibility() {
            HostEligibility::Ineligible if is_last_resort => HostEligibility::Eligible,
            own => own,
        }
    }

    /// See [`FloatingStatus::passes_checks`].
    fn passes_checks(&self) -> Option<bool> {
        let own = self.own_eligibility();
        (own != HostEligibility::Pending).then_some(own == HostEligibility::Eligible)
    }

    /// Returns the eligibility without regard to the peers.
    fn own_eligibility(&self) -> HostEligibility {
        let any_is = |wanted| self.checks.iter().any(|check| check.result() == wanted);
        if self.without_carrier.is_some() || any_is(CheckResult::Unhealthy) {
            HostEligibility::Ineligible
        } else if any_is(CheckResult::Pending) {
            HostEligibility::Pending
        } else {
            HostEligibility::Eligible
        }
    }

    /// Returns why a local check fails, unless it only shows a replica.
    fn check_fault(&self) -> Option<CheckFailure> {
        self.checks.iter().find_map(LocalCheck::fault)
    }

    /// Returns whether this host could hold the group as soon as its replica is promoted.
    fn has_healthy_replica(&self) -> bool {
        self.fails_a_check() && self.check_fault().is_none() && self.without_carrier.is_none()
    }

    fn fails_a_check(&self) -> bool {
        self.checks.iter().any(|check| check.failure().is_some())
    }

    /// Returns why this host cannot serve the group now.
    fn ineligible_reason(&self) -> Option<String> {
        if let Some(interface) = &self.without_carrier {
            return Some(format!("{interface} is missing or has no carrier"));
        }
        match self.checks.iter().find_map(LocalCheck::failure) {
            Some(why) => Some(format!("its local check fails: {why}")),
            None => (self.host_eligibility() != HostEligibility::Eligible)
                .then(|| "its local check has no result yet".to_owned()),
        }
    }
}

/// What the VIP thread needs to know about floating VIPs.
#[derive(Clone, Debug, Default)]
pub(crate) struct FloatingSettings {
    pub(super) groups: Vec<LocalGroup>,
    /// The last move of each VIP group, by its first VIP. `None` while the node knows no committed state.
    pub(super) moves: Option<BTreeMap<IpAddr, VipMove>>,
}

/// Lets the kernel accept the `held` VIPs, and no other floating ones.
pub(super) fn set_up_host(pins: &Path, groups: &[LocalGroup], held: &BTreeSet<IpAddr>) -> anyhow::Result<()> {
    let all = groups.iter().flat_map(|local| &local.group.vips).copied().map(Prefix::from).collect();
    let addresses = host_setup::keep_floating_vips(pins, &all, &held.iter().copied().map(Prefix::from).collect());

    let subnets = groups.iter().flat_map(|local| &local.subnets).filter(|subnet| held.contains(&subnet.address));
    let subnets: Vec<SubnetAddress> = subnets.filter_map(VipSubnet::on_host).collect();
    Ok(addresses.and(host_setup::sync_subnets(pins, &subnets))?)
}

/// Runs the local checks of floating VIPs. Its thread starts with the first one.
pub(super) struct LocalChecks {
    pub(super) prober: Prober,
    last_resorts: LastResorts,
}

impl LocalChecks {
    pub(super) fn new(pins: &Path) -> Self {
        Self { prober: Prober::new(pins), last_resorts: LastResorts::default() }
    }

    /// Runs the checks of a configuration, and returns its VIP groups. A check that stays the same keeps its result.
    pub(super) fn configure(&mut self, config: &Config, without_carrier: &[String]) -> Vec<LocalGroup> {
        let vips: HashMap<IpAddr, (u16, &VipConfig)> =
            (0..=u16::MAX).zip(floating_vips(config)).map(|(id, vip)| (vip.address.address(), (id, vip))).collect();
        let targets = vips.iter().filter_map(|(address, (id, vip))| {
            Some((*id, Target::local(vip.probe.clone()?, address.is_ipv6(), &config.node.check_user)))
        });
        let results = self.prober.configure(targets.collect());
        let results = results.unwrap_or_else(|error| {
            tracing::error!("cannot start the local checks of VIPs, will retry: {}", with_causes(&error));
            BTreeMap::new()
        });
        let mut groups = Vec::new();
        for group in FloatingGroup::of(config) {
            let members: Vec<(u16, &VipConfig)> = group.vips.iter().filter_map(|vip| vips.get(vip).copied()).collect();
            let checked = members.iter().filter(|(_, vip)| vip.probe.is_some());
            let mut interfaces = members.iter().map(|(_, vip)| vip.interface_on(config));
            let down = interfaces.find(|name| without_carrier.iter().any(|other| other == name));
            let checks = checked
                .map(|(id, vip)| LocalCheck { results: results.get(id).cloned(), has_one_active: vip.has_one_active() })
                .collect();
            let subnets = members.iter().map(|(_, vip)| VipSubnet::of(vip, config)).collect();
            let has_last_resort = members.iter().any(|(_, vip)| vip.last_resort);
            let as_last_resort = has_last_resort.then(|| self.last_resorts.eligibility(group.vips[0]));
            let without_carrier = down.map(str::to_owned);
            groups.push(LocalGroup { group, checks, subnets, as_last_resort, without_carrier });
        }
        groups
    }
}

/// Returns the status of each VIP group, on a node with this eligibility.
pub(crate) fn statuses(groups: &[LocalGroup], maps: &Maps, eligibility: Eligibility) -> Vec<FloatingStatus> {
    if groups.is_empty() {
        return Vec::new();
    }
    let held = held_vips::held(maps).unwrap_or_default();
    let node_reason = match eligibility {
        Eligibility::Ready => None,
        Eligibility::LastResort | Eligibility::Draining => Some("it is drained or unhealthy"),
        Eligibility::Lossy => Some("its link loses frames"),
        Eligibility::Ineligible => Some("it still syncs, or XDP is not attached"),
    };
    let status = |local: &LocalGroup| FloatingStatus {
        group: local.group.clone(),
        passes_checks: local.passes_checks(),
        is_held: held.contains(&local.group.vips[0]),
        ineligible_reason: local.ineligible_reason().or(node_reason.map(str::to_owned)),
    };
    groups.iter().map(status).collect()
}

/// Describes the VIP groups that this node may hold.
pub(crate) fn facts(groups: &[LocalGroup], me: NodeId) -> Vec<FloatingFacts> {
    let facts = groups.iter().filter(|local| local.group.nodes.contains(&me)).map(|local| FloatingFacts {
        vip: local.group.vips[0],
        nodes: local.group.nodes.clone(),
        check_fault: local.check_fault().map(|fault| fault.to_string()),
        ineligible_reason: local.ineligible_reason().filter(|_| !local.has_healthy_replica()),
    });
    facts.collect()
}

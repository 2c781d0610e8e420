//! Tracks this node's role for each VIP, and returns its changes as events for hooks. Without I/O.
//!
//! The roles and their order are those of VRRP's MASTER, BACKUP and FAULT in keepalived:
//!
//! ```text
//! start ─► standby ◄─► active
//!   │        ▲ ▼         │
//!   └─────► fault ◄──────┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use redirector_config::HookEvent::{self, VipActive, VipFault, VipStandby};
use redirector_node::addresses::floating::HostEligibility;

/// Whether this host could hold each of the configured VIPs.
pub(crate) type Eligibilities = BTreeMap<IpAddr, HostEligibility>;

/// The role for each VIP, as the event that leads to it. A VIP has none until its first probe has a result.
#[derive(Default)]
pub(super) struct VipRoles(BTreeMap<IpAddr, HookEvent>);

impl VipRoles {
    /// Starts with the VIPs that an earlier agent has left. They stay here, so their application must not stand by.
    pub(super) fn new(held: &BTreeSet<IpAddr>) -> Self {
        Self(held.iter().map(|vip| (*vip, VipActive)).collect())
    }

    pub(super) fn present(&self) -> impl Iterator<Item = (HookEvent, IpAddr)> {
        self.0.iter().map(|(vip, role)| (*role, *vip))
    }

    /// Handles a VIP that this node has acquired.
    pub(super) fn acquire(&mut self, vip: IpAddr) -> &'static [HookEvent] {
        match self.0.insert(vip, VipActive) {
            Some(VipActive) => &[],
            Some(VipStandby) => &[VipActive],
            // The probe has passed, and the VIP has come before the next update.
            _ => &[VipStandby, VipActive],
        }
    }

    /// Handles a VIP that this node has released. As in keepalived, one that was deleted ends with a fault.
    pub(super) fn release(&mut self, vip: IpAddr, eligibilities: &Eligibilities) -> Option<HookEvent> {
        let role = match eligibilities.get(&vip) {
            Some(HostEligibility::Eligible | HostEligibility::Pending) => VipStandby,
            Some(HostEligibility::Ineligible) | None => VipFault,
        };
        (self.0.insert(vip, role) != Some(role)).then_some(role)
    }

    /// Updates the roles for the VIPs that this node does not hold. A holder stays active until it releases its VIP.
    pub(super) fn update(&mut self, eligibilities: &Eligibilities) -> Vec<(HookEvent, IpAddr)> {
        self.0.retain(|vip, role| *role == VipActive || eligibilities.contains_key(vip));
        let mut changes = Vec::new();
        for (&vip, eligibility) in eligibilities {
            let role = match eligibility {
                HostEligibility::Eligible => VipStandby,
                HostEligibility::Ineligible => VipFault,
                HostEligibility::Pending => continue,
            };
            if self.0.get(&vip).is_none_or(|known| ![VipActive, role].contains(known)) {
                self.0.insert(vip, role);
                changes.push((role, vip));
            }
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 10));

    fn events(mut roles: VipRoles, steps: &str) -> Vec<HookEvent> {
        let mut eligibilities = Eligibilities::from([(VIP, HostEligibility::Pending)]);
        let mut events = Vec::new();
        for step in steps.split(' ') {
            match step {
                "pass" => _ = eligibilities.insert(VIP, HostEligibility::Eligible),
                "fail" => _ = eligibilities.insert(VIP, HostEligibility::Ineligible),
                "delete" => eligibilities.clear(),
                "acquire" => events.extend(roles.acquire(VIP)),
                "release" => events.extend(roles.release(VIP, &eligibilities)),
                "update" => events.extend(roles.update(&eligibilities).into_iter().map(|(role, _)| role)),
                _ => panic!("{step}"),
            }
        }
        events
    }

    #[test]
    fn roles_come_in_the_order_of_keepalived() {
        for (steps, expected) in [
            ("update", &[][..]),
            ("fail update update", &[VipFault]),
            ("pass update fail update pass update update", &[VipStandby, VipFault, VipStandby]),
            ("pass update acquire update release update", &[VipStandby, VipActive, VipStandby]),
            ("pass acquire fail update", &[VipStandby, VipActive]),
            ("pass acquire fail release update pass update", &[VipStandby, VipActive, VipFault, VipStandby]),
            ("fail update pass acquire update", &[VipFault, VipStandby, VipActive]),
            ("pass acquire delete update release update", &[VipStandby, VipActive, VipFault]),
        ] {
            assert_eq!(events(VipRoles::default(), steps), expected, "{steps}");
        }
    }

    #[test]
    fn holder_does_not_stand_by_when_its_agent_restarts() {
        let restarted = || VipRoles::new(&[VIP].into());
        assert_eq!(restarted().present().collect::<Vec<_>>(), [(VipActive, VIP)]);
        assert_eq!(events(restarted(), "update pass update acquire"), []);
        assert_eq!(events(restarted(), "release pass update"), [VipStandby]);
    }
}

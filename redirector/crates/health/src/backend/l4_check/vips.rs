//! The addresses that L4 checks go to. A response from any other address is a symptom.

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::Duration;

use redirector_types::time::Time;

/// How long responses to the checks of the previous plan may still arrive.
const LATE_RESPONSE: Duration = Duration::from_secs(3);

/// The VIPs of the plan. With NAT, these are the hosts' own addresses.
pub(super) struct Vips {
    current: HashSet<IpAddr>,
    /// They must expire: after a change from NAT to DSR, a response from a host's own address is a symptom.
    previous: HashSet<IpAddr>,
    replaced_at: Time,
}

impl Vips {
    pub(super) fn empty() -> Self {
        Self { current: HashSet::new(), previous: HashSet::new(), replaced_at: Time::ZERO }
    }

    pub(super) fn replace(&mut self, vips: HashSet<IpAddr>, now: Time) {
        self.previous = std::mem::replace(&mut self.current, vips);
        self.replaced_at = now;
    }

    pub(super) fn contains(&self, address: IpAddr, now: Time) -> bool {
        self.current.contains(&address) || (now < self.replaced_at + LATE_RESPONSE && self.previous.contains(&address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_address_of_a_host_is_no_vip_after_a_change_from_nat_to_dsr() {
        let own = IpAddr::from([10, 0, 0, 21]);
        let vip = IpAddr::from([192, 0, 2, 10]);
        let changed_at = Time::ZERO + Duration::from_secs(60);
        let mut vips = Vips::empty();
        vips.replace([own].into(), Time::ZERO);
        vips.replace([vip].into(), changed_at);

        assert!(vips.contains(own, changed_at), "a late response is no symptom");
        assert!(!vips.contains(own, changed_at + LATE_RESPONSE));
        assert!(vips.contains(vip, changed_at + LATE_RESPONSE));
    }
}

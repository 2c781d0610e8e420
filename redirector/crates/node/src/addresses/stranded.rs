//! Moves an address from a holder that cannot serve it to a peer that can, although no heartbeats pass between the two.
//!
//! An isolated node keeps its addresses, since it may be the last node. And without a quorum, its peer takes no address
//! that is still answered for. If only ARP and ND pass between them, the peer therefore sends a *release request* in reply
//! to each response. The holder releases the address if it is *stranded*:
//!
//! | this node hears no peer, and | stranded addresses |
//! |---|---|
//! | no upstream, or no backend | all |
//! | no client, and no peer's ARP on the clients' side | the NAT gateways, which must be on the node that has the clients |
//!
//! A node neither requests a stranded address nor repeats its announcements, and announces it once it recovers. So a
//! fault that both nodes share moves nothing, and the node that can serve announces last.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use redirector_types::time::Time;

use super::liveness::OwnLink;
use super::settings::AddressSettings;

/// How much later the peer may notice a fault that both nodes have. Its requests count only after that.
const DWELL: Duration = Duration::from_millis(400);

/// An agent that has started needs up to this time to notice that its router or its backends do not respond.
const MEASURING_TIME: Duration = Duration::from_secs(3);

/// The addresses that this node cannot serve in its isolation.
#[derive(Debug)]
pub(super) struct Stranded {
    own_link: OwnLink,
    addresses: BTreeSet<IpAddr>,
    /// Since when it has had no sign that it could serve them.
    since: Time,
    started_at: Time,
}

impl Stranded {
    pub(super) fn new(now: Time) -> Self {
        Self { own_link: OwnLink::Steady, addresses: BTreeSet::new(), since: now, started_at: now }
    }

    /// Returns the addresses that are no longer stranded.
    pub(super) fn update(&mut self, own_link: OwnLink, settings: &AddressSettings, now: Time) -> BTreeSet<IpAddr> {
        let addresses = match own_link {
            OwnLink::Steady | OwnLink::Unsteady => BTreeSet::new(),
            OwnLink::NoClients => settings.nat_sides.gateways.clone(),
            OwnLink::Stranded => settings.plan.keys().copied().collect(),
        };
        let recovered = &self.addresses - &addresses;
        if addresses != self.addresses {
            self.since = now;
        }
        self.own_link = own_link;
        self.addresses = addresses;
        recovered
    }

    /// Notes a peer's frame for an address. On the clients' side, it shows that this node is idle and not cut off. Otherwise
    /// the gateways would follow each client of a quiet site from node to node.
    pub(super) fn note_peer_frame(&mut self, address: IpAddr, settings: &AddressSettings, now: Time) {
        if self.own_link == OwnLink::NoClients && settings.nat_sides.outside.contains(&address) {
            self.since = now;
        }
    }

    pub(super) fn addresses(&self) -> &BTreeSet<IpAddr> {
        &self.addresses
    }

    /// Returns whether this node could serve an address, and so may ask its holder to release it.
    pub(super) fn may_request(&self, address: IpAddr, now: Time) -> bool {
        !self.addresses.contains(&address) && now - self.started_at >= MEASURING_TIME
    }

    /// Returns whether to release an address to a peer that wants it.
    pub(super) fn must_release(&self, address: IpAddr, now: Time) -> bool {
        self.addresses.contains(&address) && now - self.since >= DWELL
    }
}

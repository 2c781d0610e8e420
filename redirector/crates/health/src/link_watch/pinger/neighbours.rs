//! Pings by unicast ARP and neighbour discovery. No host can filter or limit these as it does ICMP.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use redirector_base::net::arp_nd::packet::Mac;
use redirector_base::net::arp_nd::socket::Segment;
use redirector_base::netlink::Neighbour;
use redirector_tables::desired::HostInterface;

/// Most requests whose reply may still come.
const PENDING_MAX: usize = 8;

/// A host in one of this node's segments.
struct OnLinkHost {
    interface: u32,
    /// This node's address in the host's subnet.
    source: IpAddr,
    /// From the kernel's neighbour entry, so that a wrong entry fails the pings as it fails the clients.
    mac: Option<Mac>,
    /// The numbers of the requests without a reply.
    pending: VecDeque<u64>,
}

#[derive(Default)]
pub(super) struct NeighbourPings {
    /// By the index and the MAC address of their interface.
    segments: BTreeMap<(u32, Mac), Segment>,
    hosts: BTreeMap<IpAddr, OnLinkHost>,
}

impl NeighbourPings {
    /// Sets the hosts, each with its interface and source. Returns whether one is new.
    pub(super) fn set_hosts(&mut self, hosts: &BTreeMap<IpAddr, (u32, IpAddr)>) -> bool {
        self.hosts.retain(|address, host| hosts.get(address) == Some(&(host.interface, host.source)));
        let has_new = self.hosts.len() < hosts.len();
        for (&address, &(interface, source)) in hosts {
            self.hosts.entry(address).or_insert(OnLinkHost { interface, source, mac: None, pending: VecDeque::new() });
        }
        self.segments.retain(|(index, _), _| hosts.values().any(|(interface, _)| interface == index));
        has_new
    }

    pub(super) fn handle_entry(&mut self, entry: &Neighbour) {
        if let Some(host) = self.hosts.get_mut(&entry.address).filter(|host| host.interface == entry.index) {
            host.mac = entry.mac;
        }
    }

    /// Returns whether this is one of the hosts, and the kernel lacks its MAC address.
    pub(super) fn is_unresolved(&self, address: IpAddr) -> bool {
        self.hosts.get(&address).is_some_and(|host| host.mac.is_none())
    }

    /// Sends a request. `None` if the host needs ICMP instead, which also lets the kernel resolve it.
    pub(super) fn send(&mut self, to: IpAddr, name: &str, interface: &HostInterface, number: u64) -> Option<()> {
        let host = self.hosts.get_mut(&to)?;
        let segment = match self.segments.entry((interface.index, interface.mac)) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(missing) => missing.insert(Segment::open(name, interface.mac).ok()?),
        };
        segment.ask_neighbour(host.source, to, host.mac?).ok()?;
        host.pending.push_front(number);
        host.pending.truncate(PENDING_MAX);
        Some(())
    }

    /// Returns the replies since the last call. They have no numbers, so each counts for the newest pending request.
    pub(super) fn replies(&mut self) -> Vec<(IpAddr, u64)> {
        let senders = self.segments.values().flat_map(Segment::replies).map(|claim| claim.address);
        senders.filter_map(|from| Some((from, self.hosts.get_mut(&from)?.pending.pop_front()?))).collect()
    }
}

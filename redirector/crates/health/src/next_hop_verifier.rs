//! Refreshes the kernel's neighbour entries by ARP and ND, so that a next hop with a new MAC address stays reachable.
//!
//! This covers the clients and routers to which XDP sends NAT replies. It also covers backends and routers that have
//! stopped responding: the kernel would take half a minute to notice their new MAC address.
//!
//! XDP reads the kernel's neighbour entries, but the kernel verifies an entry only when it sends a packet itself. It
//! also misses a client's request for a VIP. So a host that has changed its MAC address would never get a reply again.
//!
//! ```text
//! XDP ─ NEXT_HOP_USE ─► agent ─ ARP request or solicitation ─► next hop ─ reply ─► the kernel updates its entry
//! ```
//!
//! A request goes to the known MAC address first, and to the whole segment only if that gets no reply. The agent never
//! writes an entry, so lost requests do no harm. Entries that XDP does not use age and expire as usual.
//!
//! A next hop in use gets a request every 2 s, so a new MAC address is served within about 3 s. A node sends at most
//! 100 unicast requests per second, and 10 broadcasts. Without an agent, the kernel may delete the entry. Source NAT
//! then uses the MAC address in `NEXT_HOP_USE`. In mode `nat`, the kernel forwards the reply, and so resolves the next
//! hop.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use aya::maps::{HashMap, Map, MapData};
use redirector_base::clock::TimeExt as _;
use redirector_base::net::arp_nd::packet::{self, Mac};
use redirector_base::net::packet_socket;
use redirector_base::netlink::{self, Neighbour, NeighbourState};
use redirector_dataplane::maps::open;
use redirector_ebpf::tables::{NeighbourKey, NextHopUse};
use redirector_node::Node;
use redirector_tables::address::{mac_word, mapped};
use redirector_tables::desired::{DesiredTables, HostInterface};
use redirector_types::time::Time;
use socket2::{Socket, Type};

/// How long a confirmed entry needs no request. A next hop that replies gets one in every second round.
const CONFIRMATION_LIFETIME: Duration = Duration::from_millis(1_500);

/// How long a next hop counts as in use after XDP has sent it a packet. It is long enough for a single packet to
/// trigger both the unicast and the broadcast request.
const USE_LIFETIME: Duration = Duration::from_secs(3);

/// Most requests to known MAC addresses in a round. More than 200 next hops in use take turns.
const UNICASTS_MAX: usize = 100;

/// Most requests to a whole segment in a round.
const BROADCASTS_MAX: usize = 10;

/// Sends the requests.
pub struct NextHopVerifier {
    last_use: HashMap<MapData, NeighbourKey, NextHopUse>,
    /// Opened for the first request. It stays open, since closing a packet socket blocks.
    socket: Option<Socket>,
    schedule: Schedule,
}

impl NextHopVerifier {
    /// Opens the map of the data plane with these pins.
    pub fn open(directory: &Path) -> Result<Self> {
        let last_use = open(directory, "NEXT_HOP_USE", Map::LruHashMap)?;
        Ok(Self { last_use, socket: None, schedule: Schedule::default() })
    }

    /// Runs one round, if this node translates replies or a next hop is unresponsive.
    pub async fn verify(&mut self, node: &Node, desired: &DesiredTables) {
        let unresponsive = &unresponsive_hops(node, desired);
        if desired.node.has_nat == 0 && desired.node.snat_sources.is_empty() && unresponsive.is_empty() {
            return;
        }
        if let Err(error) = self.send_requests(desired, unresponsive).await {
            tracing::debug!("cannot verify the MAC addresses of next hops: {error:#}");
        }
    }

    async fn send_requests(&mut self, desired: &DesiredTables, unresponsive: &BTreeSet<IpAddr>) -> Result<()> {
        let interfaces: BTreeMap<u32, &HostInterface> =
            desired.host_interfaces.values().map(|interface| (interface.index, interface)).collect();
        let mut due = netlink::neighbours().await?;
        let now = Time::now();
        due.iter().for_each(|entry| self.update_recorded_mac(entry));
        due.retain(|entry| interfaces.contains_key(&entry.index) && is_unconfirmed(entry));
        due.retain(|entry| unresponsive.contains(&entry.address) || self.is_used(entry, now));

        for Request { index, target, known } in self.schedule.next_round(due, now) {
            let interface = interfaces[&index];
            let source = source_for(target, &interface.addresses);
            let Some(frame) = packet::request(source, interface.mac, target, known) else { continue };
            if let Err(error) = self.socket()?.send_to(&frame, &packet_socket::socket_address(index, 0)) {
                tracing::debug!(next_hop = %target, %error, "cannot send an ARP or ND request");
            }
        }
        Ok(())
    }

    /// Gives `NEXT_HOP_USE` the MAC address that the kernel has learnt while XDP sent nothing to a next hop. Otherwise
    /// XDP would fall back on the old one once the agent has stopped.
    fn update_recorded_mac(&mut self, entry: &Neighbour) {
        let (Some(mac), Ok(used)) = (entry.mac.map(mac_word), self.last_use.get(&key_of(entry), 0)) else { return };
        if used.mac != mac
            && let Err(error) = self.last_use.insert(key_of(entry), NextHopUse { mac, ..used }, 0)
        {
            tracing::debug!(next_hop = %entry.address, %error, "cannot record a new MAC address, will retry");
        }
    }

    fn is_used(&self, entry: &Neighbour, now: Time) -> bool {
        self.last_use.get(&key_of(entry), 0).is_ok_and(|used| now < Time::from_nanos(used.at_ns) + USE_LIFETIME)
    }

    fn socket(&mut self) -> Result<&Socket> {
        let socket = match self.socket.take() {
            Some(socket) => socket,
            None => packet_socket::open(Type::RAW.nonblocking(), 0).context("cannot open a packet socket")?,
        };
        Ok(self.socket.insert(socket))
    }
}

fn key_of(entry: &Neighbour) -> NeighbourKey {
    NeighbourKey { address: mapped(entry.address), ifindex: entry.index, pad: 0 }
}

/// Returns whether the kernel has learnt an entry's MAC address, and has no recent proof of it.
fn is_unconfirmed(entry: &Neighbour) -> bool {
    use NeighbourState::{Delay, Probe, Reachable, Stale};
    matches!(entry.state, Reachable | Stale | Delay | Probe) && entry.unconfirmed_for >= CONFIRMATION_LIFETIME
}

/// Returns the own address that has the longest prefix in common with `target`, since some hosts ignore requests from
/// other subnets. Without one, an ARP request becomes a probe (RFC 5227).
fn source_for(target: IpAddr, own: &[IpAddr]) -> IpAddr {
    let candidates = own.iter().copied().filter(|own| own.is_ipv4() == target.is_ipv4());
    candidates.min_by_key(|own| bits(*own) ^ bits(target)).unwrap_or(Ipv4Addr::UNSPECIFIED.into())
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// An ARP request or a neighbour solicitation.
#[derive(Debug, PartialEq, Eq)]
struct Request {
    /// Index of the interface.
    index: u32,
    target: IpAddr,
    /// `None`: the request goes to the whole segment.
    known: Option<Mac>,
}

/// Selects the requests of each round. It uses no clock or socket.
#[derive(Default)]
struct Schedule {
    /// Time of the last request to each next hop that has not replied, by interface index and address.
    asked_at: BTreeMap<(u32, IpAddr), Time>,
}

impl Schedule {
    /// Returns the requests for the entries that are in use and unconfirmed. Those that have waited longest go first.
    fn next_round(&mut self, due: Vec<Neighbour>, now: Time) -> Vec<Request> {
        let key = |entry: &Neighbour| (entry.index, entry.address);
        let (mut unanswered, mut unasked): (Vec<_>, Vec<_>) =
            due.into_iter().partition(|entry| self.asked_at.contains_key(&key(entry)));
        self.asked_at = unanswered.iter().map(|entry| (key(entry), self.asked_at[&key(entry)])).collect();
        unanswered.sort_by_key(|entry| self.asked_at[&key(entry)]);
        unasked.sort_by_key(|entry| Reverse(entry.unconfirmed_for));

        let request = |entry: &Neighbour, known| Request { index: entry.index, target: entry.address, known };
        let broadcasts = unanswered.iter().take(BROADCASTS_MAX).map(|entry| request(entry, None));
        let unicasts = unasked.iter().take(UNICASTS_MAX).map(|entry| request(entry, entry.mac));
        let requests: Vec<Request> = broadcasts.chain(unicasts).collect();
        self.asked_at.extend(requests.iter().map(|request| ((request.index, request.target), now)));
        requests
    }
}

/// Returns the next hops of the backends and routers that have stopped responding.
fn unresponsive_hops(node: &Node, desired: &DesiredTables) -> BTreeSet<IpAddr> {
    let failed = node.backends().checks.failed.iter();
    let unreachable = failed.filter(|(_, verdict)| verdict.is_unreachable());
    let paths = unreachable.filter_map(|(id, _)| desired.backends.get(&id.0)).flat_map(|backend| backend.paths);
    let hops = paths.filter_map(|path| desired.neighbours.get(&desired.paths.get(&path)?.neighbour));
    hops.map(|hop| hop.address).chain(node.links().unreachable_targets()).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const MAC: Mac = [2, 0, 0, 0, 0, 1];

    fn entries(count: u32) -> Vec<Neighbour> {
        let entry = |number| Neighbour {
            index: 2,
            address: Ipv4Addr::from_bits(0x0a00_0000 + number).into(),
            mac: Some(MAC),
            state: NeighbourState::Stale,
            managed: false,
            unconfirmed_for: Duration::from_secs(60),
        };
        (0..count).map(entry).collect()
    }

    #[test]
    fn segment_is_asked_only_after_an_unanswered_request() {
        let mut schedule = Schedule::default();
        // Whether the entry is due in a round, and where its request goes.
        let rounds = [(1, vec![Some(MAC)]), (0, vec![]), (1, vec![Some(MAC)]), (1, vec![None]), (1, vec![None])];
        for (second, (due, expected)) in (0..).zip(rounds) {
            let requests = schedule.next_round(entries(due), Time::from_secs(second));
            assert_eq!(requests.iter().map(|request| request.known).collect::<Vec<_>>(), expected, "round {second}");
        }
    }

    #[test]
    fn unreachable_next_hops_take_turns_within_the_limits() {
        let mut schedule = Schedule::default();
        let mut broadcast_for = BTreeSet::new();
        for second in 0..40 {
            let requests = schedule.next_round(entries(300), Time::from_secs(second));
            let (unicasts, broadcasts): (Vec<_>, Vec<_>) = requests.iter().partition(|request| request.known.is_some());
            assert!(unicasts.len() <= UNICASTS_MAX && broadcasts.len() <= BROADCASTS_MAX, "round {second}");
            broadcast_for.extend(broadcasts.iter().map(|request| request.target));
        }
        assert_eq!(broadcast_for.len(), 300);
    }

    #[test]
    fn request_comes_from_the_subnet_of_its_target() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let own = ["192.0.2.1", "198.51.100.1", "2001:db8::1", "fe80::1"].map(ip);
        for (target, source) in [("198.51.100.9", own[1]), ("2001:db8::9", own[2]), ("fe80::9", own[3])] {
            assert_eq!(source_for(ip(target), &own), source);
        }
    }
}

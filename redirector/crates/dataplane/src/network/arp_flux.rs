//! Detects ARP flux: finds *unlisted* interfaces (not in the configuration) that share a segment with a listed one.
//!
//! By default, Linux answers ARP for all its addresses on each interface. Clients and peers would then send to an
//! interface without XDP, and the nodes would not recognise each other's MAC addresses. Such an interface is detected
//! by its response to an ARP probe for this host's own address.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::Result;
use redirector_base::net::arp_nd::packet::Mac;
use redirector_base::net::arp_nd::socket::{AddressClaim, Segment};
use redirector_base::netlink;
use redirector_config::Prefix;
use redirector_tables::desired::Links;
use redirector_types::net::interface::Interface;

/// Searches for the interfaces that cause ARP flux.
#[derive(Default)]
pub struct ArpFluxWatch {
    /// The listed interfaces that the sockets belong to.
    listed: Links,
    /// Their sockets, each with the interface's IPv4 addresses.
    segments: Vec<(Segment, Vec<IpAddr>)>,
    /// The unlisted interfaces that may answer.
    candidates: Vec<(Mac, String)>,
    found: BTreeSet<String>,
    /// Whether neighbours may still have the MAC address of a found interface.
    needs_announcement: bool,
}

impl ArpFluxWatch {
    /// Sends the probes. An interface with an address in the subnet of a listed one is found without them.
    pub async fn probe(&mut self, listed: &Links) -> Result<()> {
        let all = netlink::interfaces().await?;
        // Ports of a bridge or bond have no ARP of their own, and the VLANs of a listed NIC are other segments.
        let usable = all.iter().filter(|link| link.up && link.mac != [0; 6] && link.controller.is_none());
        let unlisted: Vec<_> = usable.filter(|link| listed.values().all(|own| own.mac != link.mac)).collect();
        let subnets: Vec<Prefix> =
            all.iter().filter(|link| listed.contains_key(&link.name)).flat_map(ipv4_subnets).collect();
        self.candidates = unlisted.iter().map(|link| (link.mac, link.name.clone())).collect();
        self.found.retain(|name| self.candidates.iter().any(|(_, other)| other == name));
        for link in unlisted.iter().filter(|link| ipv4_subnets(link).any(|subnet| subnets.contains(&subnet))) {
            self.needs_announcement |= self.found.insert(link.name.clone());
        }
        if self.candidates.is_empty() {
            return Ok(());
        }

        self.open_segments(listed)?;
        for (segment, addresses) in &mut self.segments {
            // This fails while the interface is down. The next call probes again.
            let _ = segment.probe(addresses[0]);
        }
        Ok(())
    }

    fn open_segments(&mut self, listed: &Links) -> Result<()> {
        if self.listed == *listed {
            return Ok(());
        }
        self.segments.clear();
        for (name, interface) in listed {
            let addresses: Vec<IpAddr> = interface.addresses.iter().copied().filter(IpAddr::is_ipv4).collect();
            if !addresses.is_empty() {
                self.segments.push((Segment::open(name, interface.mac)?, addresses));
            }
        }
        self.listed.clone_from(listed);
        Ok(())
    }

    /// Reads the replies. Returns whether they show another interface.
    pub fn read_replies(&mut self) -> bool {
        let before = self.found.len();
        for AddressClaim { sender, .. } in self.segments.iter().flat_map(|(segment, _)| segment.replies()) {
            self.found.extend(self.candidates.iter().filter(|(mac, _)| *mac == sender).map(|(_, name)| name.clone()));
        }
        let has_new = self.found.len() > before;
        self.needs_announcement |= has_new;
        has_new
    }

    /// Returns the interfaces that must answer ARP only for their own addresses.
    pub fn found(&self) -> Vec<String> {
        self.found.iter().cloned().collect()
    }

    /// Corrects the neighbours' entries for this host, once after each new interface. Returns whether it has done so.
    pub fn announce(&mut self) -> bool {
        for (segment, addresses) in self.segments.iter().filter(|_| self.needs_announcement) {
            // If that fails, the entries expire, since the other interface no longer confirms them.
            addresses.iter().for_each(|address| _ = segment.announce(*address, 0));
        }
        std::mem::take(&mut self.needs_announcement)
    }
}

fn ipv4_subnets(interface: &Interface) -> impl Iterator<Item = Prefix> {
    let shared = interface.addresses.iter().filter(|(address, length)| address.is_ipv4() && *length < 32);
    shared.map(|&(address, length)| Prefix::around(address, length))
}

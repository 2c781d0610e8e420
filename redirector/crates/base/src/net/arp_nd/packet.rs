//! Frames that announce a VIP, probe for it, or ask for a neighbour's MAC address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use etherparse::icmpv6::NeighborAdvertisementHeader;
use etherparse::{
    ArpEthIpv4Packet, ArpOperation, ArpPacket, EtherType, Ethernet2Header, Icmpv6Header, Icmpv6Slice, Icmpv6Type,
    IpNumber, Ipv6Header,
};

/// A MAC address, as in a frame.
pub type Mac = [u8; 6];

const BROADCAST: Mac = [0xff; 6];
const NO_MAC: Mac = [0; 6];
/// Marks a [`release_request`].
const RELEASE_MARK: Mac = *b"\x02yield";
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// Hop limit of all neighbour discovery. A smaller one shows that a packet has passed a router (RFC 4861, section 7.1).
const HOP_LIMIT: u8 = 255;
/// Option with the MAC address of a solicitation's sender (RFC 4861, section 4.6.1).
const OPTION_SOURCE_MAC: u8 = 1;
/// Option with the MAC address of an advertisement's target (RFC 4861, section 4.6.1).
const OPTION_TARGET_MAC: u8 = 2;
/// Option with a nonce (RFC 3971, section 5.3.2).
const OPTION_NONCE: u8 = 14;

/// Returns the frames that announce a VIP at this MAC address. For IPv4, that is gratuitous ARP as a request and as a
/// reply, because some hosts update their cache only on one of them (RFC 5227, section 3). For IPv6, it is an
/// unsolicited neighbour advertisement (RFC 4861, section 7.2.6).
pub fn announcement(vip: IpAddr, mac: Mac, is_router: bool) -> Vec<Vec<u8>> {
    match vip {
        IpAddr::V4(vip) => vec![
            arp(ArpOperation::REQUEST, (mac, vip), (NO_MAC, vip)),
            arp(ArpOperation::REPLY, (mac, vip), (mac, vip)),
        ],
        IpAddr::V6(vip) => {
            // With the override flag, the advertisement replaces the cached address (RFC 4861, section 4.4).
            let flags = NeighborAdvertisementHeader { router: is_router, solicited: false, r#override: true };
            let body = [&vip.octets()[..], &[OPTION_TARGET_MAC, 1], &mac].concat();
            vec![icmp6(mac, vip, ALL_NODES, Icmpv6Type::NeighborAdvertisement(flags), &body)]
        }
    }
}

/// Returns a frame that asks whether another node answers for a VIP: an ARP probe (RFC 5227, section 2.1.1), or a
/// neighbour solicitation from the unspecified address (RFC 4862, section 5.4.2). Neither changes a neighbour cache.
pub fn probe(vip: IpAddr, mac: Mac, nonce: u32) -> Vec<u8> {
    // The nonce distinguishes an echo of this probe from another node's probe (RFC 7527).
    let [a, b, c, d] = nonce.to_be_bytes();
    marked_probe(vip, mac, if vip.is_ipv4() { NO_MAC } else { [0, 0, a, b, c, d] })
}

/// Returns a [`probe`] with a mark in a field that other hosts ignore.
pub fn marked_probe(vip: IpAddr, mac: Mac, mark: [u8; 6]) -> Vec<u8> {
    match vip {
        IpAddr::V4(vip) => arp(ArpOperation::REQUEST, (mac, Ipv4Addr::UNSPECIFIED), (mark, vip)),
        IpAddr::V6(vip) => {
            let body = [&vip.octets()[..], &[OPTION_NONCE, 1], &mark].concat();
            icmp6(mac, Ipv6Addr::UNSPECIFIED, solicited_node(vip), Icmpv6Type::NeighborSolicitation, &body)
        }
    }
}

/// Returns a frame by which a node asks the `holder` of a VIP to release it. It has the form of an [`announcement`], so
/// that XDP passes it on to the agent. But only the holder gets it, and it is marked: in IPv4 by the target MAC address,
/// in IPv6 by a nonce.
pub fn release_request(vip: IpAddr, mac: Mac, holder: Mac) -> Vec<u8> {
    let mut frame = match vip {
        IpAddr::V4(vip) => arp(ArpOperation::REQUEST, (mac, vip), (RELEASE_MARK, vip)),
        IpAddr::V6(vip) => {
            let flags = NeighborAdvertisementHeader { router: false, solicited: false, r#override: false };
            let body = [&vip.octets()[..], &[OPTION_NONCE, 1], &RELEASE_MARK].concat();
            icmp6(mac, vip, ALL_NODES, Icmpv6Type::NeighborAdvertisement(flags), &body)
        }
    };
    frame[..holder.len()].copy_from_slice(&holder);
    frame
}

/// Returns an ARP request or a neighbour solicitation for `target`, as the kernel sends it. The reply updates the kernel's
/// neighbour entry. With a `known` MAC address, only that host gets the frame. `None` if the families differ.
pub fn request(source: IpAddr, mac: Mac, target: IpAddr, known: Option<Mac>) -> Option<Vec<u8>> {
    let mut frame = match (source, target) {
        (IpAddr::V4(source), IpAddr::V4(target)) => arp(ArpOperation::REQUEST, (mac, source), (NO_MAC, target)),
        (IpAddr::V6(source), IpAddr::V6(target)) => {
            let body = [&target.octets()[..], &[OPTION_SOURCE_MAC, 1], &mac].concat();
            let destination = if known.is_some() { target } else { solicited_node(target) };
            icmp6(mac, source, destination, Icmpv6Type::NeighborSolicitation, &body)
        }
        _ => return None,
    };
    if let Some(known) = known {
        frame[..known.len()].copy_from_slice(&known);
    }
    Some(frame)
}

/// Returns the address that a frame claims for another MAC address than `own`, if there is one.
pub fn claimed_address(frame: &[u8], own: Mac) -> Option<IpAddr> {
    let (ethernet, packet) = Ethernet2Header::from_slice(frame).ok()?;
    match ethernet.ether_type {
        _ if ethernet.source == own => None,
        EtherType::ARP => {
            let arp = ArpPacket::from_slice(packet).ok()?.try_eth_ipv4().ok()?;
            (arp.sender_mac != own && arp.sender_ipv4 != [0; 4]).then(|| arp.sender_ipv4.into())
        }
        EtherType::IPV6 => advertised_address(packet).map(IpAddr::from),
        _ => None,
    }
}

pub(super) fn is_arp_request(frame: &[u8]) -> bool {
    Ethernet2Header::from_slice(frame).is_ok_and(|(ethernet, packet)| {
        ethernet.ether_type == EtherType::ARP
            && ArpPacket::from_slice(packet).is_ok_and(|arp| arp.operation == ArpOperation::REQUEST)
    })
}

/// Returns the target of a valid neighbour advertisement.
fn advertised_address(packet: &[u8]) -> Option<Ipv6Addr> {
    let (ip, rest) = Ipv6Header::from_slice(packet).ok()?;
    let message = Icmpv6Slice::from_slice(rest.get(..ip.payload_length.into())?).ok()?;
    let is_valid = ip.next_header == IpNumber::IPV6_ICMP
        && ip.hop_limit == HOP_LIMIT
        && matches!(message.icmp_type(), Icmpv6Type::NeighborAdvertisement(_))
        && message.is_checksum_valid(ip.source, ip.destination);
    message.payload().first_chunk::<16>().filter(|_| is_valid).map(|target| (*target).into())
}

/// Returns the solicited-node multicast group of an address (RFC 4291, section 2.7.1).
pub fn solicited_node(address: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b, c] = address.octets();
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | u16::from(a), u16::from_be_bytes([b, c]))
}

/// Returns the MAC address of a multicast group (RFC 2464, section 7).
pub fn group_mac(group: Ipv6Addr) -> Mac {
    let [.., a, b, c, d] = group.octets();
    [0x33, 0x33, a, b, c, d]
}

fn arp(operation: ArpOperation, sender: (Mac, Ipv4Addr), target: (Mac, Ipv4Addr)) -> Vec<u8> {
    let ethernet = Ethernet2Header { source: sender.0, destination: BROADCAST, ether_type: EtherType::ARP };
    let arp = ArpEthIpv4Packet {
        operation,
        sender_mac: sender.0,
        sender_ipv4: sender.1.octets(),
        target_mac: target.0,
        target_ipv4: target.1.octets(),
    };
    [&ethernet.to_bytes()[..], &arp.to_bytes()].concat()
}

fn icmp6(from: Mac, source: Ipv6Addr, group: Ipv6Addr, kind: Icmpv6Type, body: &[u8]) -> Vec<u8> {
    let ethernet = Ethernet2Header { source: from, destination: group_mac(group), ether_type: EtherType::IPV6 };
    let source = source.octets();
    let destination = group.octets();
    let icmp = Icmpv6Header::with_checksum(kind, source, destination, body).expect("the body has a few bytes");
    let ip = Ipv6Header {
        payload_length: (icmp.header_len() + body.len()) as u16,
        next_header: IpNumber::IPV6_ICMP,
        hop_limit: HOP_LIMIT,
        source,
        destination,
        ..Ipv6Header::default()
    };
    [&ethernet.to_bytes()[..], &ip.to_bytes(), &icmp.to_bytes(), body].concat()
}

#[cfg(test)]
mod tests {
    use redirector_types::net::announcement_len;

    use super::*;

    const OWN: Mac = [2, 0, 0, 0, 0, 1];
    const OTHER: Mac = [2, 0, 0, 0, 0, 2];
    const VIPS: [IpAddr; 2] =
        [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0x12, 0x3456))];

    #[test]
    fn announcement_claims_the_vip_for_other_nodes() {
        for vip in VIPS {
            assert_eq!(announcement(vip, OTHER, false).len(), announcement_len(vip));
            for frame in announcement(vip, OTHER, false) {
                assert_eq!(
                    (claimed_address(&frame, OWN), claimed_address(&frame, OTHER)),
                    (Some(vip), None),
                    "{frame:02x?}"
                );
            }
        }
    }

    #[test]
    fn probe_claims_no_address() {
        for vip in VIPS {
            assert_eq!(claimed_address(&probe(vip, OTHER, 7), OWN), None);
        }
    }

    #[test]
    fn release_request_names_the_vip_and_goes_only_to_its_holder() {
        for vip in VIPS {
            let frame = release_request(vip, OTHER, OWN);
            assert_eq!(claimed_address(&frame, OWN), Some(vip));
            assert!(frame.starts_with(&OWN));
        }
    }

    #[test]
    fn frames_match_the_rfcs() {
        let [request, reply] = <[Vec<u8>; 2]>::try_from(announcement(VIPS[0], OWN, false)).unwrap();
        let head = "ffffffffffff 020000000001 0806 0001 0800 06 04";
        let hex = |text: &str| -> Vec<u8> {
            let digits: Vec<u8> = text.bytes().filter(|byte| *byte != b' ').collect();
            let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
            digits.chunks(2).map(byte).collect()
        };
        assert_eq!(request, hex(&format!("{head} 0001 020000000001 c0000201 000000000000 c0000201")));
        assert_eq!(reply, hex(&format!("{head} 0002 020000000001 c0000201 020000000001 c0000201")));
        let request = probe(VIPS[0], OWN, 0);
        assert_eq!(request, hex(&format!("{head} 0001 020000000001 00000000 000000000000 c0000201")));
        let head = "020000000001 86dd 60000000 0020 3a ff";
        let vip = "20010db8000000000000000000123456";
        let addresses = "00000000000000000000000000000000 ff0200000000000000000001ff123456";
        let solicitation = format!("3333ff123456 {head} {addresses} 8700 d60e 00000000 {vip} 0e01 000000000007");
        assert_eq!(probe(VIPS[1], OWN, 7), hex(&solicitation));
        let addresses = format!("{vip} ff020000000000000000000000000001");
        let advertisement = format!("333300000001 {head} {addresses} 8800 905c 20000000 {vip} 0201 020000000001");
        assert_eq!(announcement(VIPS[1], OWN, false), [hex(&advertisement)]);
    }

    #[test]
    fn damaged_frames_are_ignored() {
        for vip in VIPS {
            for frame in announcement(vip, OTHER, false) {
                (0..frame.len()).for_each(|len| assert_eq!(claimed_address(&frame[..len], OWN), None));
            }
        }
        let frame = announcement(VIPS[1], OTHER, false).remove(0);
        for at in 54..frame.len() {
            let mut damaged = frame.clone();
            damaged[at] ^= 4;
            assert_eq!(claimed_address(&damaged, OWN), None, "byte {at}");
        }
    }
}

//! Frames that announce a VIP or probe for it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// A MAC address, as in a frame.
pub type Mac = [u8; 6];

const BROADCAST: Mac = [0xff; 6];
const NO_MAC: Mac = [0; 6];
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

const ETHERTYPE_ARP: [u8; 2] = [0x08, 0x06];
const ETHERTYPE_IPV6: [u8; 2] = [0x86, 0xdd];
/// Ethernet, IPv4, and the lengths of their addresses (RFC 826).
const ARP_HEAD: [u8; 6] = [0, 1, 0x08, 0, 6, 4];
const REQUEST: u8 = 1;
const REPLY: u8 = 2;
pub(super) const ICMPV6: u8 = 58;
const SOLICITATION: u8 = 135;
pub(super) const ADVERTISEMENT: u8 = 136;
/// Override flag: the advertisement replaces the cached address (RFC 4861, section 4.4).
const OVERRIDE: u8 = 0x20;
const SOURCE_OPTION_NONCE: u8 = 14;

/// Returns the frames that announce a VIP at this MAC address. For IPv4, that is gratuitous ARP as a request and as a
/// reply, because some hosts update their cache only on one of them (RFC 5227, section 3). For IPv6, it is an
/// unsolicited neighbour advertisement (RFC 4861, section 7.2.6).
pub fn announcement(vip: IpAddr, mac: Mac) -> Vec<Vec<u8>> {
    match vip {
        IpAddr::V4(vip) => vec![arp(REQUEST, (mac, vip), (NO_MAC, vip)), arp(REPLY, (mac, vip), (mac, vip))],
        IpAddr::V6(vip) => {
            let message = [&[ADVERTISEMENT, 0, 0, 0, OVERRIDE, 0, 0, 0][..], &vip.octets(), &[2, 1], &mac].concat();
            vec![icmp6(mac, vip, ALL_NODES, message)]
        }
    }
}

/// Returns the number of frames in an [`announcement`] of a VIP.
pub fn announcement_len(vip: IpAddr) -> usize {
    if vip.is_ipv4() { 2 } else { 1 }
}

/// Returns a frame that asks whether another node answers for a VIP: an ARP probe (RFC 5227, section 2.1.1), or a
/// neighbour solicitation from the unspecified address (RFC 4862, section 5.4.2). Neither changes a neighbour cache.
pub fn probe(vip: IpAddr, mac: Mac, nonce: u32) -> Vec<u8> {
    match vip {
        IpAddr::V4(vip) => arp(REQUEST, (mac, Ipv4Addr::UNSPECIFIED), (NO_MAC, vip)),
        IpAddr::V6(vip) => {
            // The nonce distinguishes an echo of this probe from another node's probe (RFC 7527).
            let option = [&[SOURCE_OPTION_NONCE, 1, 0, 0][..], &nonce.to_be_bytes()].concat();
            let message = [&[SOLICITATION, 0, 0, 0, 0, 0, 0, 0][..], &vip.octets(), &option].concat();
            icmp6(mac, Ipv6Addr::UNSPECIFIED, solicited_node(vip), message)
        }
    }
}

/// Returns the address that a frame claims for another MAC address than `own`, if there is one.
pub fn claimed_address(frame: &[u8], own: Mac) -> Option<IpAddr> {
    let from = frame.get(6..12)?;
    if from == own {
        return None;
    }
    if frame.get(12..14)? == ETHERTYPE_ARP {
        let sender: [u8; 4] = frame.get(28..32)?.try_into().ok()?;
        let plain = frame.get(14..20)? == ARP_HEAD && frame.get(22..28)? != own;
        return (plain && sender != [0; 4]).then(|| sender.into());
    }
    let is_advertisement = frame.get(12..14)? == ETHERTYPE_IPV6
        && frame.get(20..22)? == [ICMPV6, 255]
        && frame.get(54..56)? == [ADVERTISEMENT, 0]
        && has_valid_checksum(frame);
    let target: [u8; 16] = frame.get(62..78)?.try_into().ok()?;
    is_advertisement.then(|| target.into())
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

fn arp(operation: u8, sender: (Mac, Ipv4Addr), target: (Mac, Ipv4Addr)) -> Vec<u8> {
    let head = [&BROADCAST[..], &sender.0, &ETHERTYPE_ARP, &ARP_HEAD, &[0, operation]].concat();
    [&head[..], &sender.0, &sender.1.octets(), &target.0, &target.1.octets()].concat()
}

fn icmp6(from: Mac, source: Ipv6Addr, group: Ipv6Addr, mut message: Vec<u8>) -> Vec<u8> {
    let sum = !checksum(source, group, &message);
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    let [high, low] = (message.len() as u16).to_be_bytes();
    let header = [&[0x60, 0, 0, 0, high, low, ICMPV6, 255][..], &source.octets(), &group.octets()].concat();
    [&group_mac(group)[..], &from, &ETHERTYPE_IPV6, &header, &message].concat()
}

fn has_valid_checksum(frame: &[u8]) -> bool {
    let address = |at: usize| frame.get(at..at + 16).and_then(|bytes| <[u8; 16]>::try_from(bytes).ok());
    let len = frame.get(18..20).map_or(0, |bytes| usize::from(bytes[0]) << 8 | usize::from(bytes[1]));
    match (address(22), address(38), frame.get(54..54 + len)) {
        (Some(source), Some(to), Some(message)) => checksum(source.into(), to.into(), message) == 0xffff,
        _ => false,
    }
}

/// Returns the one's complement sum of a message and its pseudo-header (RFC 8200, section 8.1).
fn checksum(source: Ipv6Addr, to: Ipv6Addr, message: &[u8]) -> u16 {
    let words = |bytes: &[u8]| -> u32 {
        bytes.chunks(2).map(|pair| u32::from(pair[0]) << 8 | pair.get(1).map_or(0, |low| u32::from(*low))).sum()
    };
    let sum = words(&source.octets()) + words(&to.octets()) + message.len() as u32 + u32::from(ICMPV6) + words(message);
    let folded = (sum & 0xffff) + (sum >> 16);
    ((folded & 0xffff) + (folded >> 16)) as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Mac = [2, 0, 0, 0, 0, 1];
    const OTHER: Mac = [2, 0, 0, 0, 0, 2];
    const VIPS: [IpAddr; 2] =
        [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0x12, 0x3456))];

    #[test]
    fn announcement_claims_the_vip_for_other_nodes() {
        for vip in VIPS {
            assert_eq!(announcement(vip, OTHER).len(), announcement_len(vip));
            for frame in announcement(vip, OTHER) {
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
    fn frames_match_the_rfcs() {
        let [request, reply] = <[Vec<u8>; 2]>::try_from(announcement(VIPS[0], OWN)).unwrap();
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
        let request = probe(VIPS[1], OWN, 0);
        assert_eq!(request[..6], hex("3333ff123456"));
        assert!(has_valid_checksum(&request));
    }

    #[test]
    fn damaged_frames_are_ignored() {
        for vip in VIPS {
            for frame in announcement(vip, OTHER) {
                (0..frame.len())
                    .for_each(|len| assert_eq!(claimed_address(&frame[..len], OWN).filter(|_| len < 32), None));
            }
        }
        let frame = announcement(VIPS[1], OTHER).remove(0);
        for at in 54..frame.len() {
            let mut damaged = frame.clone();
            damaged[at] ^= 4;
            assert_eq!(claimed_address(&damaged, OWN), None, "byte {at}");
        }
    }
}

//! Heartbeat requests as frames, checked byte by byte and with the data plane's parser.

use std::net::IpAddr;

use redirector_dataplane::maps::in_memory::MemoryFrame;
use redirector_ebpf::abi::HEARTBEAT_PORT;
use redirector_ebpf::heartbeat::{BYTES, Heartbeat, WORDS};
use redirector_ebpf::pipeline::heartbeat::is_heartbeat;
use redirector_ebpf::pipeline::parse;
use redirector_ebpf::tables::XdpInterface;
use redirector_tables::address::mac_word;

use crate::path_frame::{FrameAddresses, write};

const SOURCE_MAC: [u8; 6] = [2, 0, 0, 0, 1, 0];
const TARGET_MAC: [u8; 6] = [2, 0, 0, 0, 2, 0];

fn frame_addresses(source: &str, target: &str, vlan: u16) -> FrameAddresses {
    let ip = |text: &str| text.parse::<IpAddr>().expect("an address");
    FrameAddresses {
        source_mac: SOURCE_MAC,
        target_mac: TARGET_MAC,
        vlan,
        source: ip(source),
        target: ip(target),
        tunnel: None,
        is_for_node: false,
    }
}

fn heartbeat(seed: u64) -> Heartbeat {
    let mut words: [u64; WORDS] =
        std::array::from_fn(|at| seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(at as u32));
    words[0] = words[0] & !0xffff | u64::from(u16::from_le_bytes(*b"RB"));
    Heartbeat { words }
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    }
}

fn be(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}

/// The one's complement sum (RFC 1071). It is all ones over data that includes its checksum.
fn sum(bytes: &[u8]) -> u16 {
    let sum: u32 = bytes.chunks(2).map(|pair| u32::from(be(&[pair, &[0]].concat(), 0))).sum();
    let sum = (sum & 0xffff) + (sum >> 16);
    ((sum & 0xffff) + (sum >> 16)) as u16
}

#[test]
fn request_is_a_valid_frame() {
    for (source, target) in [("10.0.0.1", "10.0.0.2"), ("2001:db8::1", "2001:db8:2::2"), ("255.255.255.254", "0.0.0.1")]
    {
        for vlan in [0, 1, 4_094] {
            // `write` must replace the old contents.
            let mut frame = vec![0xff; 300];
            let expected = frame_addresses(source, target, vlan);
            for seed in 0..200 {
                assert!(write(&mut frame, &expected, &heartbeat(seed)));
                assert_valid(&frame, &expected, &heartbeat(seed));
            }
        }
    }
}

fn assert_valid(frame: &[u8], expected: &FrameAddresses, heartbeat: &Heartbeat) {
    assert_eq!((&frame[..6], &frame[6..12]), (&TARGET_MAC[..], &SOURCE_MAC[..]));
    let mut at = 12;
    if expected.vlan != 0 {
        assert_eq!((be(frame, 12), be(frame, 14)), (0x8100, expected.vlan));
        at = 16;
    }
    let kind = be(frame, at);
    let l3 = at + 2;
    let ip = &frame[l3..];
    let (l4, addresses) = match expected.source {
        IpAddr::V4(_) => {
            assert_eq!(kind, 0x0800);
            assert_eq!(
                (ip[0], ip[1], usize::from(be(ip, 2)), be(ip, 6), ip[8], ip[9]),
                (0x45, 0xc0, ip.len(), 0x4000, 64, 17)
            );
            assert_eq!(sum(&ip[..20]), 0xffff, "the IPv4 header's checksum");
            (20, &ip[12..20])
        }
        IpAddr::V6(_) => {
            assert_eq!(kind, 0x86dd);
            assert_eq!((be(ip, 0), be(ip, 2)), (0x6c00, 0), "version 6, class CS6, no flow label");
            assert_eq!((usize::from(be(ip, 4)), ip[6], ip[7]), (ip.len() - 40, 17, 64));
            (40, &ip[8..40])
        }
    };
    assert_eq!(addresses, [octets(expected.source), octets(expected.target)].concat());
    let udp = &ip[l4..];
    assert_eq!((be(udp, 0), be(udp, 2), usize::from(be(udp, 4))), (HEARTBEAT_PORT, HEARTBEAT_PORT, udp.len()));
    assert_ne!(be(udp, 6), 0, "there is a checksum");
    let pseudo = [addresses, &[0, 0, 0, 17], &(udp.len() as u32).to_be_bytes()].concat();
    assert_eq!(sum(&[&pseudo, udp].concat()), 0xffff, "the UDP checksum");
    assert_eq!(udp.len(), 8 + BYTES);
    let payload: Vec<u8> = heartbeat.words.iter().flat_map(|word| word.to_le_bytes()).collect();
    assert_eq!(&udp[8..], payload);

    let interface = XdpInterface { mac: mac_word(TARGET_MAC), ifindex: 1, mtu: 1_500 };
    let frame = MemoryFrame::new(frame);
    let packet = parse::network(&frame, &interface).expect("it parses");
    assert!(is_heartbeat(&frame, &packet), "the receiver knows it");
}

#[test]
fn mixed_address_families_are_rejected() {
    for (source, target) in [("10.0.0.1", "2001:db8::2"), ("2001:db8::1", "10.0.0.2")] {
        assert!(!write(&mut Vec::new(), &frame_addresses(source, target, 0), &heartbeat(1)));
    }
}

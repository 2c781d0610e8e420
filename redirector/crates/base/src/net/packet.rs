//! Reads the headers of IP packets that a packet socket has received.

use std::net::IpAddr;

use etherparse::{Ipv4HeaderSlice, Ipv6HeaderSlice};

/// The addresses, protocol and payload of an IP packet.
pub struct IpPacket<'a> {
    pub source: IpAddr,
    pub target: IpAddr,
    /// IP protocol number.
    pub protocol: u8,
    /// IPv4 identification, or the flow label's lower bits.
    pub identification: u16,
    /// The payload, which starts with the transport header.
    pub bytes: &'a [u8],
}

impl<'a> IpPacket<'a> {
    /// Reads a packet from its IP header on. Returns `None` if the header is damaged. The payload may be truncated, as
    /// in the quote of an ICMP error.
    pub fn read(packet: &'a [u8]) -> Option<Self> {
        match packet.first()? >> 4 {
            4 => {
                let header = Ipv4HeaderSlice::from_slice(packet).ok()?;
                Some(Self {
                    source: header.source_addr().into(),
                    target: header.destination_addr().into(),
                    protocol: header.protocol().into(),
                    identification: header.identification(),
                    bytes: &packet[header.slice().len()..],
                })
            }
            6 => {
                let header = Ipv6HeaderSlice::from_slice(packet).ok()?;
                Some(Self {
                    source: header.source_addr().into(),
                    target: header.destination_addr().into(),
                    protocol: header.next_header().into(),
                    identification: header.flow_label().value() as u16,
                    bytes: &packet[header.slice().len()..],
                })
            }
            _ => None,
        }
    }
}

/// Reads a big-endian 16-bit field, such as a port, at a byte offset.
pub fn port(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk().map(|bytes| u16::from_be_bytes(*bytes))
}

/// Reads a big-endian 32-bit field at a byte offset.
pub fn word(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().map(|bytes| u32::from_be_bytes(*bytes))
}

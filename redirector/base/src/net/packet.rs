//! Reads the headers of IP packets that a packet socket has received.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// An IP packet without its header.
pub struct IpPacket<'a> {
    /// Source address.
    pub source: IpAddr,
    /// Destination address.
    pub target: IpAddr,
    /// IP protocol number.
    pub protocol: u8,
    /// IPv4 identification, or the flow label's lower bits.
    pub identification: u16,
    /// The payload.
    pub bytes: &'a [u8],
}

impl<'a> IpPacket<'a> {
    /// Reads a packet from its IP header on. Returns `None` if it is too short.
    pub fn read(packet: &'a [u8]) -> Option<Self> {
        match packet.first()? >> 4 {
            4 => {
                let header = packet.first_chunk::<20>()?;
                let address = |at: usize| word(header, at).map(|address| Ipv4Addr::from_bits(address).into());
                Some(Self {
                    source: address(12)?,
                    target: address(16)?,
                    protocol: header[9],
                    identification: port(header, 4)?,
                    bytes: packet.get(usize::from(header[0] & 0xf) * 4..)?,
                })
            }
            6 => {
                let (header, bytes) = packet.split_first_chunk::<40>()?;
                let address = |at: usize| header[at..].first_chunk::<16>().map(|octets| Ipv6Addr::from(*octets).into());
                Some(Self {
                    source: address(8)?,
                    target: address(24)?,
                    protocol: header[6],
                    identification: port(header, 2)?,
                    bytes,
                })
            }
            _ => None,
        }
    }
}

/// Returns the two bytes at a position, as a number.
pub fn port(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk().map(|bytes| u16::from_be_bytes(*bytes))
}

/// Returns the four bytes at a position, as a number.
pub fn word(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().map(|bytes| u32::from_be_bytes(*bytes))
}

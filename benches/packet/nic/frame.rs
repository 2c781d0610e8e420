//! Writes the model's frames, and reads those that have reached the sink. Their payload is all zero.

use std::net::SocketAddrV4;

use anyhow::{Context as _, Result, bail, ensure};
use etherparse::TcpOptionElement::{Noop, Timestamp};
use etherparse::{EtherType, Ethernet2Header, IpNumber, Ipv4Header, TcpHeader};

use crate::flows::Segment;
use crate::shared::{Captured, FRAME_MARK};

/// The payload of a frame of 1,514 bytes.
pub(super) const FULL_PAYLOAD: u16 = 1448;

static ZEROS: [u8; FULL_PAYLOAD as usize] = [0; _];

/// The addresses of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Addresses {
    pub(super) from: SocketAddrV4,
    pub(super) to: SocketAddrV4,
    pub(super) to_mac: [u8; 6],
}

/// A TCP segment, or several that GRO has merged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Frame {
    /// The index of its flow. It travels as the echoed timestamp, which no balancer changes.
    pub(super) flow: usize,
    pub(super) addresses: Addresses,
    pub(super) segment: Segment,
    pub(super) sequence: u32,
    pub(super) acknowledged: u32,
    pub(super) payload: u16,
    /// Whether it has PSH, at which GRO stops merging.
    pub(super) is_pushed: bool,
}

impl Frame {
    /// Appends the frame to a buffer.
    pub(super) fn write(&self, from_mac: [u8; 6], buffer: &mut Vec<u8>) -> Result<()> {
        let Addresses { from, to, to_mac } = self.addresses;
        let payload = &ZEROS[..self.payload.into()];
        let mut tcp = TcpHeader::new(from.port(), to.port(), self.sequence, u16::MAX);
        tcp.syn = matches!(self.segment, Segment::Syn | Segment::SynAck);
        tcp.ack = self.segment != Segment::Syn;
        tcp.fin = self.segment == Segment::Fin;
        tcp.psh = self.is_pushed;
        tcp.acknowledgment_number = self.acknowledged;
        tcp.set_options(&[Noop, Noop, Timestamp(FRAME_MARK, self.flow as u32)])?;

        let len = tcp.header_len_u16() + self.payload;
        let mut ip = Ipv4Header::new(len, 64, IpNumber::TCP, from.ip().octets(), to.ip().octets())?;
        ip.header_checksum = ip.calc_header_checksum();
        tcp.checksum = tcp.calc_checksum_ipv4(&ip, payload)?;

        let link = Ethernet2Header { source: from_mac, destination: to_mac, ether_type: EtherType::IPV4 };
        for part in [&link.to_bytes()[..], &ip.to_bytes(), &tcp.to_bytes(), payload] {
            buffer.extend_from_slice(part);
        }
        Ok(())
    }

    /// Reads a captured packet, from within its tunnel if it has one. Fails for a wrong length or checksum.
    pub(super) fn read(captured: &Captured) -> Result<Self> {
        let (link, rest) = Ethernet2Header::from_slice(&captured.headers)?;
        let (mut ip, mut rest) = read_ip(rest, captured.len as usize - Ethernet2Header::LEN)?;
        if ip.protocol == IpNumber::IPV4 {
            (ip, rest) = read_ip(rest, ip.payload_len()?.into())?;
        }

        let (tcp, _) = TcpHeader::from_slice(rest)?;
        let Some(Ok(Timestamp(_, flow))) = tcp.options_iterator().last() else { bail!("no timestamps in {tcp:?}") };
        let payload = ip.payload_len()? - tcp.header_len_u16();
        // The kernel leaves the checksums of a merged packet to the NIC.
        if captured.frames == 1 {
            let zeros = ZEROS.get(..payload.into()).context("the frame is too long")?;
            ensure!(is_same_sum(tcp.checksum, tcp.calc_checksum_ipv4(&ip, zeros)?), "wrong checksum in {tcp:?}");
        }

        Ok(Self {
            flow: flow as usize,
            addresses: Addresses {
                from: SocketAddrV4::new(ip.source.into(), tcp.source_port),
                to: SocketAddrV4::new(ip.destination.into(), tcp.destination_port),
                to_mac: link.destination,
            },
            segment: match (tcp.syn, tcp.ack, tcp.fin, tcp.rst) {
                (true, false, false, false) => Segment::Syn,
                (true, true, false, false) => Segment::SynAck,
                (false, true, false, false) => Segment::Ack,
                (false, true, true, false) => Segment::Fin,
                _ => bail!("wrong flags in {tcp:?}"),
            },
            sequence: tcp.sequence_number,
            acknowledged: tcp.acknowledgment_number,
            payload,
            is_pushed: tcp.psh,
        })
    }
}

/// Reads the header of an IP packet that must be `len` bytes long.
fn read_ip(bytes: &[u8], len: usize) -> Result<(Ipv4Header, &[u8])> {
    let (ip, rest) = Ipv4Header::from_slice(bytes)?;
    ensure!(usize::from(ip.total_len) == len, "wrong length in {ip:?}");
    ensure!(is_same_sum(ip.header_checksum, ip.calc_header_checksum()), "wrong checksum in {ip:?}");
    Ok((ip, rest))
}

/// Compares two checksums. One's complement has two zeros.
fn is_same_sum(one: u16, other: u16) -> bool {
    one % u16::MAX == other % u16::MAX
}

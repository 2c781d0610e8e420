//! The flow that the user asks about, and a packet of it.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use etherparse::{IpHeaders, Ipv4Header, Ipv6Header, PacketBuilder};
use redirector_config::Protocol;
use redirector_dataplane::maps::in_memory::MemoryFrame;
use redirector_ebpf::packet::{Tuple, protocol};
use redirector_tables::address::{address, mac_bytes};
use serde::Serialize;

use crate::api::Problem;

/// A locally administered address that no node has, so the packet does not count as forwarded.
const CLIENT_MAC: [u8; 6] = [2, 0, 0, 0, 0, 0];
const TTL: u8 = 64;

/// One end of a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FlowEnd {
    pub(crate) address: IpAddr,
    pub(crate) port: Option<u16>,
}

impl FlowEnd {
    /// Returns whether it has this address, and this port or none.
    pub(super) fn includes(self, end: SocketAddr) -> bool {
        self.address == end.ip() && self.port.is_none_or(|port| port == end.port())
    }

    /// Returns the port, which only ICMP may omit.
    fn port_for(self, protocol: Protocol) -> Result<u16, Problem> {
        let Self { address, port } = self;
        match port {
            Some(port) => Ok(port),
            None if protocol == Protocol::Icmp => Ok(0),
            None if address.is_ipv6() => {
                Err(Problem::bad_request(format!("{address} has no port: write `[{address}]:PORT`")))
            }
            None => Err(Problem::bad_request(format!("{address} has no port: write `{address}:PORT`"))),
        }
    }
}

impl FromStr for FlowEnd {
    type Err = String;

    /// The logs of dual-stack servers show an IPv4 client as `::ffff:10.0.0.1`, so that form is read as IPv4.
    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(both) = text.parse::<SocketAddr>() {
            return Ok(Self { address: both.ip().to_canonical(), port: Some(both.port()) });
        }
        let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
        match bare.parse::<IpAddr>() {
            Ok(address) => Ok(Self { address: address.to_canonical(), port: None }),
            Err(_) => Err("write an address such as `10.0.0.1`, `10.0.0.1:1234` or `[2001:db8::1]:1234`".to_owned()),
        }
    }
}

impl Serialize for FlowEnd {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.port {
            Some(port) => serializer.collect_str(&SocketAddr::new(self.address, port)),
            None => serializer.collect_str(&self.address),
        }
    }
}

/// The flow that the user asks about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Query {
    pub(crate) source: SocketAddr,
    pub(crate) destination: SocketAddr,
    /// IP protocol number.
    pub(crate) protocol: u8,
    /// Whether the packet opens a new connection.
    pub(crate) is_syn: bool,
    /// DSCP of its packets.
    pub(crate) dscp: u8,
}

impl Query {
    pub(crate) fn new(kind: Protocol, client: FlowEnd, vip: FlowEnd, syn: bool) -> Result<Self, Problem> {
        let v6 = client.address.is_ipv6();
        if v6 != vip.address.is_ipv6() {
            return Err(Problem::bad_request(format!(
                "{} and {} are of different families",
                client.address, vip.address
            )));
        }
        if syn && kind != Protocol::Tcp {
            return Err(Problem::bad_request(
                "`--syn` is for TCP only: other protocols have no packet that opens a flow",
            ));
        }
        let vip_port = if kind == Protocol::Icmp { 0 } else { vip.port_for(kind)? };
        Ok(Self {
            source: SocketAddr::new(client.address, client.port_for(kind)?),
            destination: SocketAddr::new(vip.address, vip_port),
            protocol: match kind {
                Protocol::Tcp => protocol::TCP,
                Protocol::Udp => protocol::UDP,
                Protocol::Icmp if v6 => protocol::ICMPV6,
                Protocol::Icmp => protocol::ICMP,
            },
            is_syn: syn,
            dscp: 0,
        })
    }

    /// Returns the value of [`Explanation::packet_kind`](super::Explanation::packet_kind).
    pub(super) fn packet_kind(&self) -> &'static str {
        match self.protocol {
            protocol::TCP if self.is_syn => "new",
            protocol::TCP => "established",
            _ => "any",
        }
    }

    pub(crate) fn v6(&self) -> bool {
        self.source.is_ipv6()
    }

    /// Returns the flow's key in the tables.
    pub(crate) fn tuple(&self) -> Tuple {
        Tuple {
            src: address(self.source.ip()),
            dst: address(self.destination.ip()),
            sport: self.source.port().to_be(),
            dport: self.destination.port().to_be(),
            protocol: self.protocol,
        }
    }

    /// Returns a packet of the flow to this MAC address, without payload.
    pub(crate) fn frame(&self, mac: u64) -> MemoryFrame {
        let builder = PacketBuilder::ethernet2(CLIENT_MAC, mac_bytes(mac)).ip(self.ip_header());
        let client_port = self.source.port();
        let vip_port = self.destination.port();
        let mut frame = Vec::new();
        let written = match self.protocol {
            protocol::TCP if self.is_syn => {
                builder.tcp(client_port, vip_port, 0, u16::MAX).syn().write(&mut frame, &[])
            }
            protocol::TCP => builder.tcp(client_port, vip_port, 0, u16::MAX).ack(0).write(&mut frame, &[]),
            protocol::UDP => builder.udp(client_port, vip_port).write(&mut frame, &[]),
            protocol::ICMP => builder.icmpv4_echo_request(client_port, 0).write(&mut frame, &[]),
            _ => builder.icmpv6_echo_request(client_port, 0).write(&mut frame, &[]),
        };
        debug_assert!(written.is_ok(), "a packet without payload is never too long");
        MemoryFrame::new(&frame)
    }

    /// The packet builder fills in protocol, length and checksum.
    fn ip_header(&self) -> IpHeaders {
        match (self.source.ip(), self.destination.ip()) {
            (IpAddr::V4(client), IpAddr::V4(vip)) => {
                let header = Ipv4Header {
                    source: client.octets(),
                    destination: vip.octets(),
                    dscp: self.dscp.try_into().unwrap_or_default(),
                    time_to_live: TTL,
                    dont_fragment: false,
                    ..Ipv4Header::default()
                };
                IpHeaders::Ipv4(header, Default::default())
            }
            (IpAddr::V6(client), IpAddr::V6(vip)) => {
                let header = Ipv6Header {
                    source: client.octets(),
                    destination: vip.octets(),
                    traffic_class: self.dscp << 2,
                    hop_limit: TTL,
                    ..Ipv6Header::default()
                };
                IpHeaders::Ipv6(header, Default::default())
            }
            _ => unreachable!("`Query::new` rejects addresses of different families"),
        }
    }
}

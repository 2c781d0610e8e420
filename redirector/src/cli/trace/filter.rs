//! The packet filter of `trace`.

use std::net::IpAddr;

use anyhow::{Result, bail};
use redirector_config::Prefix;
use redirector_ebpf::packet::{Address, protocol as number};
use redirector_ebpf::tables::trace::TraceFilter;
use redirector_tables::address::address;

use crate::cli::endpoint::Endpoint;

#[derive(Debug, clap::Args)]
pub(super) struct Filter {
    /// Show only packets of the client with this address. It is short for `--client`.
    #[arg(value_name = "CLIENT", value_parser = endpoint, conflicts_with = "client")]
    address: Option<Endpoint>,
    /// Show only packets of clients in this prefix, and from this port.
    #[arg(long, value_name = "PREFIX[:PORT]", value_parser = endpoint)]
    client: Option<Endpoint>,
    /// Show only packets to this VIP, and this port.
    #[arg(long, value_name = "IP[:PORT]", value_parser = endpoint)]
    vip: Option<Endpoint>,
    /// Show only packets of this protocol: tcp, udp, icmp or icmpv6.
    #[arg(long, value_name = "PROTOCOL", value_parser = protocol)]
    protocol: Option<u8>,
}

/// Reads a prefix with at most one port. The filter in XDP has no port ranges, and treats port 0 as any port.
fn endpoint(text: &str) -> Result<Endpoint, &'static str> {
    Endpoint::parse(text)
        .filter(|endpoint| endpoint.ports.is_none_or(|(first, last)| first == last && first != 0))
        .ok_or("write `10.0.0.0/8`, `10.0.0.1:80` or `[2001:db8::1]:80`")
}

/// Returns the number of a protocol.
fn protocol(name: &str) -> Result<u8, String> {
    match name {
        "tcp" => Ok(number::TCP),
        "udp" => Ok(number::UDP),
        "icmp" => Ok(number::ICMP),
        "icmpv6" => Ok(number::ICMPV6),
        _ => Err("write tcp, udp, icmp or icmpv6".to_owned()),
    }
}

impl Filter {
    /// Converts the filter for the XDP programs.
    pub(super) fn compile(&self) -> Result<TraceFilter> {
        let client = self.client.or(self.address);
        let versions: Vec<u8> =
            [client, self.vip].into_iter().flatten().map(|filter| version(filter.prefix.address())).collect();
        if let [client, vip] = versions[..]
            && client != vip
        {
            bail!("the client is IPv{client} and the VIP is IPv{vip}: no packet matches both");
        }
        let (src, src_mask, sport) = parts(client);
        let (dst, dst_mask, dport) = parts(self.vip);
        Ok(TraceFilter {
            src,
            src_mask,
            dst,
            dst_mask,
            sport,
            dport,
            protocol: self.protocol.unwrap_or(0),
            version: versions.first().copied().unwrap_or(0),
            pad: 0,
        })
    }
}

fn version(address: IpAddr) -> u8 {
    if address.is_ipv4() { 4 } else { 6 }
}

/// Returns address, mask and port, all in network byte order.
fn parts(filter: Option<Endpoint>) -> (Address, Address, u16) {
    let Some(Endpoint { prefix, ports }) = filter else { return Default::default() };
    let ones = match prefix.address() {
        IpAddr::V4(_) => IpAddr::from([0xff; 4]),
        IpAddr::V6(_) => IpAddr::from([0xff; 16]),
    };
    let mask = Prefix::around(ones, prefix.length()).address();
    (address(prefix.address()), address(mask), ports.map_or(0, |(port, _)| port.to_be()))
}

#[cfg(test)]
mod tests {
    use redirector_config::Protocol;
    use redirector_ebpf::packet::Packet;

    use super::*;
    use crate::api::why::query::Query;

    fn packet(client: &str, vip: &str) -> Packet {
        let query = Query::new(Protocol::Tcp, client.parse().unwrap(), vip.parse().unwrap(), false).unwrap();
        Packet { v6: query.v6(), tuple: query.tuple(), ..Packet::default() }
    }

    #[test]
    fn filter_matches_client_vip_and_protocol() {
        let filter = |client: Option<&str>, vip: Option<&str>, protocol| {
            let filter = |text: &str| endpoint(text).unwrap();
            Filter { address: None, client: client.map(filter), vip: vip.map(filter), protocol }.compile()
        };
        let v4 = packet("10.1.2.3:4000", "10.77.0.1:80");
        let v6 = packet("[2001:db8::1]:4000", "[2001:db8:77::1]:80");
        let all = filter(None, None, None).unwrap();
        assert!(all.matches(&v4) && all.matches(&v6));
        let some = filter(Some("10.0.0.0/8"), Some("10.77.0.1:80"), Some(number::TCP)).unwrap();
        assert!(some.matches(&v4) && !some.matches(&v6));
        assert!(!filter(Some("10.2.0.0/16"), None, None).unwrap().matches(&v4));
        assert!(!filter(None, Some("10.77.0.1:81"), None).unwrap().matches(&v4));
        assert!(!filter(None, None, Some(number::UDP)).unwrap().matches(&v4));
        assert!(filter(Some("[2001:db8::/32]:4000"), None, None).unwrap().matches(&v6));
        assert!(filter(Some("10.0.0.0/8"), Some("2001:db8::1"), None).is_err());
        assert!(endpoint("10.0.0.1:0").is_err() && endpoint("10.0.0.1:1-2").is_err());
    }
}

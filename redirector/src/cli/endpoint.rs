//! An address or prefix with its ports, as in `192.0.2.1:80` and `[2001:db8::/64]:5000-5999`.

use std::fmt;

use redirector_config::Prefix;

use crate::api::view::Ports;

/// Addresses, perhaps with ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Endpoint {
    pub(super) prefix: Prefix,
    pub(super) ports: Option<Ports>,
}

impl Endpoint {
    pub(super) fn parse(text: &str) -> Option<Self> {
        if let Ok(prefix) = without_brackets(text).parse() {
            return Some(Self { prefix: canonical(prefix), ports: None });
        }
        let (host, ports) = text.rsplit_once(':')?;
        let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
        let prefix = canonical(without_brackets(host).parse().ok()?);
        Some(Self { prefix, ports: Some((first.parse().ok()?, last.parse().ok()?)) })
    }

    /// Returns whether both have an address and a port in common. No ports count as all ports.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let has_common_port = match (self.ports, other.ports) {
            (Some(own), Some(other)) => own.0 <= other.1 && other.0 <= own.1,
            _ => true,
        };
        has_common_port
            && (self.prefix.contains(other.prefix.address()) || other.prefix.contains(self.prefix.address()))
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = self.prefix.to_string();
        formatter.write_str(&match self.ports {
            None => host,
            Some((first, last)) if first == last => with_ports(&host, first),
            Some((first, last)) => with_ports(&host, format_args!("{first}-{last}")),
        })
    }
}

/// Appends ports to an address or prefix. IPv6 gets brackets.
pub(super) fn with_ports(host: &str, ports: impl fmt::Display) -> String {
    if host.contains(':') { format!("[{host}]:{ports}") } else { format!("{host}:{ports}") }
}

/// Turns `::ffff:10.0.0.1`, as dual-stack servers log an IPv4 client, into the address that its packets have.
fn canonical(prefix: Prefix) -> Prefix {
    if prefix.is_single() { prefix.address().to_canonical().into() } else { prefix }
}

fn without_brackets(text: &str) -> &str {
    text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_is_read_as_it_is_written() {
        for text in ["192.0.2.1", "192.0.2.0/24:80", "2001:db8::1", "[2001:db8::1]:80", "[2001:db8::/64]:5000-5999"] {
            assert_eq!(Endpoint::parse(text).unwrap().to_string(), text);
        }
        assert_eq!(Endpoint::parse("[2001:db8::1]").unwrap().to_string(), "2001:db8::1");
        assert_eq!(Endpoint::parse("::ffff:192.0.2.1").unwrap().to_string(), "192.0.2.1");
        for invalid in ["", "web/b1", "80", "192.0.2.1:x", "10.0.0.1/8", "[2001:db8::1", "10.0.0.1:70000"] {
            assert_eq!(Endpoint::parse(invalid), None);
        }
    }
}

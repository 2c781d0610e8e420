//! Parsers for values: addresses, durations, ports, keys and names.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use redirector_ebpf::tables::liveness::MULTIPLIER_MAX;

use crate::model::prefix::PrefixError;
use crate::{HeartbeatTiming, Key, PortRange, Prefix};

/// Placeholder for an address that could not be read.
pub(crate) const PLACEHOLDER_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
/// VLAN ids. 0 is untagged, and 4095 is reserved.
pub(super) const VLANS: RangeInclusive<u16> = 0..=4094;

/// Why a value is not valid, and what to write instead.
#[derive(Debug)]
pub struct InvalidValue {
    pub(crate) message: String,
    pub(crate) fix: String,
}

impl InvalidValue {
    pub(crate) fn new(message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { message: message.into(), fix: fix.into() }
    }
}

/// Parses a name. Names are parts of paths such as `pool/backend` on the command line: they have no slash and no space.
pub fn name(text: &str) -> Result<String, InvalidValue> {
    if text.split('.').all(has_label_characters) && (1..=63).contains(&text.len()) {
        return Ok(text.to_owned());
    }
    Err(InvalidValue::new(format!("{text:?} is not a name"), "write 1 to 63 of the characters A-Z a-z 0-9 - _ ."))
}

/// Parses a DNS name. It keeps any last dot, which turns the search domains off.
pub(crate) fn dns_name(text: &str) -> Result<String, InvalidValue> {
    if text.parse::<IpAddr>().is_ok() {
        return Err(InvalidValue::new(format!("{text} is an address"), "write it as `address` of a [[pool.backend]]"));
    }
    if is_domain(text.strip_suffix('.').unwrap_or(text)) {
        return Ok(text.to_owned());
    }
    let fix = "write a name such as \"web.example.org\", or \"_sip._udp.example.org\" for SRV records";
    Err(InvalidValue::new(format!("{text:?} is not a DNS name"), fix))
}

/// Returns whether a name without its last dot has labels of 1 to 63 bytes, and 253 in all (RFC 1035, section 2.3.4).
pub(super) fn is_domain(name: &str) -> bool {
    name.len() <= 253 && name.split('.').all(|label| (1..=63).contains(&label.len()) && has_label_characters(label))
}

fn has_label_characters(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
}

/// Parses the timing of heartbeats: a profile, or interval and multiplier.
pub(crate) fn heartbeats(text: &str) -> Result<HeartbeatTiming, InvalidValue> {
    let fix = "write \"standard\", \"fast\", \"extreme\", or 1ms to 10s and a multiplier of 2 to 8, as in \"25ms x 4\"";
    match text {
        "standard" => Ok(HeartbeatTiming::STANDARD),
        "fast" => Ok(HeartbeatTiming::FAST),
        "extreme" => Ok(HeartbeatTiming::EXTREME),
        _ => interval_and_count(text, Duration::from_millis(1)..=Duration::from_secs(10), 2..=MULTIPLIER_MAX)
            .map(|(interval, multiplier)| HeartbeatTiming { interval, multiplier })
            .ok_or_else(|| InvalidValue::new(format!("{text:?} is not a heartbeat interval"), fix)),
    }
}

/// Parses a text such as `25ms x 4`. Returns `None` if it has another form, or a part is out of its range.
pub(crate) fn interval_and_count(
    text: &str,
    intervals: RangeInclusive<Duration>,
    counts: RangeInclusive<u32>,
) -> Option<(Duration, u32)> {
    let (interval, count) = text.split_once('x')?;
    let interval = crate::parse_duration(interval.trim()).ok()?;
    let count = count.trim().parse().ok()?;
    (intervals.contains(&interval) && counts.contains(&count)).then_some((interval, count))
}

/// Parses a file's path.
pub(crate) fn file(text: &str) -> Result<PathBuf, InvalidValue> {
    if text.is_empty() || text.contains('\0') {
        return Err(InvalidValue::new(format!("{text:?} is not the path of a file"), "write the path of a file"));
    }
    Ok(text.into())
}

/// Parses an interface's name by the kernel's rule.
pub(crate) fn interface(text: &str) -> Result<String, InvalidValue> {
    let has_valid_characters = text.chars().all(|c| c.is_ascii_graphic() && c != '/' && c != ':');
    if (1..=15).contains(&text.len()) && has_valid_characters && text != "." && text != ".." {
        return Ok(text.to_owned());
    }
    Err(InvalidValue::new(
        format!("{text:?} cannot be an interface's name"),
        "write a name that `ip link` shows, 1 to 15 characters",
    ))
}

/// Parses the address of a host that packets can be sent to.
pub(crate) fn address(text: &str) -> Result<IpAddr, InvalidValue> {
    let address: IpAddr = text.parse().map_err(|_| {
        InvalidValue::new(
            format!("{text:?} is not an IP address"),
            "write an address such as \"10.0.0.1\" or \"2001:db8::1\"",
        )
    })?;
    usable(address)?;
    Ok(address)
}

/// The host part of a backend's `address`.
pub(super) enum Host {
    Address(IpAddr),
    Name(String),
}

/// Parses an address or a DNS name, each with an optional port.
pub(super) fn host_and_port(text: &str) -> Result<(Host, Option<u16>), InvalidValue> {
    let (host, port) = split_port(text)?;
    // No top-level domain is a number, so a mistyped address does not pass as a name.
    let last_label = host.trim_end_matches('.').rsplit('.').next().unwrap_or(host);
    let is_name = last_label.starts_with(|first: char| first.is_ascii_alphabetic()) && !host.contains(':');
    if !is_name {
        return Ok((Host::Address(address(host)?), port));
    }
    if host.starts_with('_') {
        return Err(InvalidValue::new(format!("{host} has SRV records"), "write it as `dns` of the [[pool]]"));
    }
    Ok((Host::Name(dns_name(host)?), port))
}

/// Parses the address of a name server, with an optional port. It may run on the node itself.
pub(super) fn name_server(text: &str) -> Result<SocketAddr, InvalidValue> {
    let (host, port) = split_port(text)?;
    let fix = "write the name server's address, as in \"10.0.0.53\" or \"127.0.0.1:8600\"";
    let address = host.parse().map_err(|_| InvalidValue::new(format!("{host:?} is not an IP address"), fix))?;
    Ok(SocketAddr::new(address, port.unwrap_or(53)))
}

/// Splits `host:port` and `[IPv6]:port`. Any other text is a host alone.
fn split_port(text: &str) -> Result<(&str, Option<u16>), InvalidValue> {
    let parts = match text.strip_prefix('[') {
        Some(bracketed) => bracketed.split_once("]:"),
        None => text.split_once(':').filter(|(_, port)| !port.contains(':')),
    };
    let Some((host, port)) = parts else { return Ok((text, None)) };
    match port.parse() {
        Ok(port @ 1..) => Ok((host, Some(port))),
        _ => Err(InvalidValue::new(format!("{port:?} is not a port"), "write a port from 1 to 65535")),
    }
}

/// Parses a prefix. A single address is a prefix of full length.
pub(crate) fn prefix(text: &str) -> Result<Prefix, InvalidValue> {
    text.parse().map_err(|error| {
        let fix = match error {
            PrefixError::HostBits(meant) => {
                let single = text.split('/').next().unwrap_or(text);
                format!("write \"{meant}\" for the whole prefix, or \"{single}\" for the one address")
            }
            _ => "write an address such as \"10.0.0.1\" or a prefix such as \"10.0.0.0/28\"".to_owned(),
        };
        InvalidValue::new(format!("{text:?} {error}"), fix)
    })
}

/// Parses a VIP or a prefix of VIPs. Each must be an address that a host can have.
pub(crate) fn vip(text: &str) -> Result<Prefix, InvalidValue> {
    let prefix = prefix(text)?;
    if prefix.length() == 0 {
        return Err(InvalidValue::new(
            "this prefix contains every address",
            "write the prefix that clients connect to",
        ));
    }
    usable(prefix.address())?;
    Ok(prefix)
}

/// Checks that a host can have this address.
pub(crate) fn usable(address: IpAddr) -> Result<(), InvalidValue> {
    if let IpAddr::V6(v6) = address
        && let Some(v4) = v6.to_ipv4_mapped()
    {
        return Err(InvalidValue::new(format!("{address} is an IPv4-mapped IPv6 address"), format!("write \"{v4}\"")));
    }
    let kind = match address {
        _ if address.is_unspecified() => "the unspecified address",
        _ if address.is_multicast() => "a multicast address",
        _ if address.is_loopback() => "a loopback address",
        IpAddr::V4(Ipv4Addr::BROADCAST) => "the broadcast address",
        _ => return Ok(()),
    };
    Err(InvalidValue::new(format!("{address} is {kind}"), "write the address of a host"))
}

/// Parses a duration with its unit, such as `30s` or `1h 30m`.
pub(crate) fn duration(text: &str) -> Result<Duration, InvalidValue> {
    crate::parse_duration(text).map_err(|error| {
        InvalidValue::new(format!("{text:?} is not a duration: {error}"), "write \"30s\", \"5m\" or \"2h\"")
    })
}

/// Parses ports: `80`, `5060-5080` or `any`.
pub(crate) fn ports(text: &str) -> Result<PortRange, InvalidValue> {
    let fix = "write 80, \"5060-5080\" or \"any\"; ports are 1 to 65535";
    if text == "any" {
        return Ok(PortRange::ANY);
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.trim().parse::<u16>(), last.trim().parse::<u16>()) {
        (Ok(first), Ok(last)) if first > last => {
            Err(InvalidValue::new(format!("{text:?} ends before it begins"), format!("write \"{last}-{first}\"")))
        }
        (Ok(first), Ok(last)) if first > 0 => Ok(PortRange { first, last }),
        _ => Err(InvalidValue::new(format!("{text:?} is neither a port nor a range of ports"), fix)),
    }
}

/// Parses a key of 16 bytes in hexadecimal.
pub(crate) fn key(text: &str) -> Result<Key, InvalidValue> {
    let fix = "write 32 hexadecimal digits; `openssl rand -hex 16` makes them";
    let text = text.trim();
    if !text.chars().all(|c| c.is_ascii_hexdigit()) {
        return Err(InvalidValue::new("the key has characters that are not hexadecimal", fix));
    }
    match u128::from_str_radix(text, 16) {
        Ok(key) if text.len() == 32 => Ok(Key(key.to_be_bytes())),
        _ => Err(InvalidValue::new(format!("the key has {} hexadecimal digits instead of 32", text.len()), fix)),
    }
}

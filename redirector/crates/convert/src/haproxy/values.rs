//! Parses HAProxy's addresses and times.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::statement::Statement;
use crate::values::is_domain;

/// The host of a `bind`, a server or a name server.
#[derive(Clone, Copy)]
pub(super) enum HostText<'a> {
    /// The unspecified address stands for `*`, and for a missing host.
    Address(IpAddr),
    Name(&'a str),
}

/// Divides `[FAMILY@]HOST[:PORTS]` into the host and the text of its ports. As in HAProxy, the last colon starts the
/// ports, also in an IPv6 address without brackets.
pub(super) fn host_and_ports<'a>(line: &Statement, text: &'a str) -> Option<(HostText<'a>, &'a str)> {
    let (family, text) = text.split_once('@').unwrap_or(("ip", text));
    let any = match family {
        "ip" | "ipv4" | "tcp" | "tcp4" if !text.starts_with('/') => IpAddr::from([0; 4]),
        "ipv6" | "tcp6" => IpAddr::from([0; 16]),
        _ => return line.lose("only TCP over IP is carried over, and no Unix socket, file descriptor or QUIC"),
    };
    let (host, ports) = text.rsplit_once(':').filter(|_| !text.ends_with(']')).unwrap_or((text, ""));
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    // No top-level domain is a number, so a mistyped address does not pass as a name.
    let last_label = host.trim_end_matches('.').rsplit('.').next().unwrap_or(host);
    let host = match host.parse::<IpAddr>() {
        Ok(address) => HostText::Address(address.to_canonical()),
        Err(_) if host.is_empty() || host == "*" => HostText::Address(any),
        Err(_) if host == "localhost" => HostText::Address([127, 0, 0, 1].into()),
        Err(_) if is_domain(host) && last_label.starts_with(|c: char| c.is_ascii_alphabetic()) => HostText::Name(host),
        Err(_) => return line.lose(format!("{host:?} is neither an IP address nor a host name")),
    };
    Some((host, ports))
}

pub(super) fn port(line: &Statement, text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port != 0).or_else(|| line.lose(format!("{text:?} is not a port")))
}

/// Parses the last word of a line as a time. Without a unit, it is in milliseconds.
pub(super) fn time(line: &Statement) -> Option<Duration> {
    const UNITS_US: [(&str, u64); 7] = [
        ("us", 1),
        ("", 1_000),
        ("ms", 1_000),
        ("s", 1_000_000),
        ("m", 60_000_000),
        ("h", 3_600_000_000),
        ("d", 86_400_000_000),
    ];

    let text = line.words.last()?;
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let unit_us = UNITS_US.iter().find(|(name, _)| *name == unit).map(|(_, length)| *length);
    let time_us = number.parse::<u64>().ok().zip(unit_us).and_then(|(number, unit_us)| number.checked_mul(unit_us));
    // HAProxy rounds up to milliseconds.
    time_us
        .map(|time_us| Duration::from_millis(time_us.div_ceil(1000)))
        .or_else(|| line.lose("the value is not a time"))
}

/// Returns the nearest value within limits. Marks the line if that is another one.
pub(super) fn limited<T: Ord + Copy>(line: &Statement, wanted: T, limits: RangeInclusive<T>, reason: &str) -> T {
    if !limits.contains(&wanted) {
        line.mark_changed(reason);
    }
    wanted.clamp(*limits.start(), *limits.end())
}

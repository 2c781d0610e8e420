//! The values that the new files accept.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The longest path, body or payload that a probe accepts.
pub(super) const TEXT_BYTES_MAX: usize = 1024;
pub(super) const PROBE_INTERVALS: RangeInclusive<Duration> = Duration::from_millis(50)..=Duration::from_secs(3600);
// The limits of RFC 1035, section 2.3.4.
const LABEL_BYTES_MAX: usize = 63;
const DOMAIN_BYTES_MAX: usize = 253;

/// Returns the timeouts that a probe with this interval can have.
pub(super) fn probe_timeouts(interval: Duration) -> RangeInclusive<Duration> {
    Duration::from_millis(10)..=interval.min(Duration::from_secs(60))
}

/// Returns whether a host can have this address on a network.
pub(super) fn is_unicast(address: IpAddr) -> bool {
    !(address.is_unspecified() || address.is_loopback() || address.is_multicast() || address == IpAddr::from([255; 4]))
}

pub(super) fn is_domain(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    name.len() <= DOMAIN_BYTES_MAX && name.strip_suffix('.').unwrap_or(name).split('.').all(is_label)
}

pub(super) fn is_request_path(path: &str) -> bool {
    path.starts_with('/') && path.chars().all(|c| c.is_ascii_graphic()) && path.len() <= TEXT_BYTES_MAX
}

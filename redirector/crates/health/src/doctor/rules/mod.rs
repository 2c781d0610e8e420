//! Evaluates facts: pure functions from facts to findings.

mod driver;
pub(crate) mod host;
pub(crate) mod interface;

pub(super) use host::host;
pub(super) use interface::{foreign_programs, interface, link};

/// Bytes of the largest tunnel header: GUE over IPv6.
pub(super) const TUNNEL_BYTES: u32 = 40 + 8 + 4;
/// MTU of most internet paths.
pub(super) const INNER_MTU: u32 = 1500;

/// Returns an interface's name as part of a sysctl key, where dots become slashes.
pub(super) fn sysctl_name(interface: &str) -> String {
    interface.replace('.', "/")
}

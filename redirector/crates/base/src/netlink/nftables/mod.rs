//! Maintains Redirector's tables of nftables. It needs no `nft` program. All functions block.
//!
//! The packets that a table accepts still pass the host's other tables.

mod batch;
mod policies;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use batch::Batch;
use netlink_sys::protocols::NETLINK_NETFILTER;
pub use policies::dropping_forward_chain;

use super::Error;
use super::connection::{execute_batch, query_blocking_in};

/// A table of the family `inet`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Table {
    /// `redirector`, which drops packets.
    HostFilter,
    /// `redirector_clients`, which marks packets before the host filter sees them.
    LocalClients,
}

/// The rules of a table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chains {
    /// For arriving packets, before conntrack and any NAT.
    pub prerouting: Vec<Rule>,
    /// For leaving connections, before the host's own source NAT.
    pub source_nat: Vec<Rule>,
}

/// The version of IP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// Returns the family of an address.
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }
}

/// A condition of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Match {
    /// This host has sent the packet.
    Loopback,
    /// The packet has arrived at the interface with this index.
    Interface(u32),
    /// The packet has arrived at a bridge.
    Bridge,
    /// The packet leaves by the interface with this index.
    OutInterface(u32),
    /// The packet has this `fwmark`.
    Mark(u32),
    /// The packet has another `fwmark` than this, or none.
    OtherMark(u32),
    /// One of these prefixes has the source address. Those of another family than the rule's are ignored.
    Source(Vec<(IpAddr, u8)>),
    /// The same for the destination address.
    Destination(Vec<(IpAddr, u8)>),
    /// The TTL or hop limit is at most this.
    TtlUpTo(u8),
    /// A fragment other than the first.
    LaterFragment,
    /// The transport protocol. It must precede the conditions below.
    Protocol(u8),
    /// The destination port.
    Port(RangeInclusive<u16>),
    /// The type of an ICMP or ICMPv6 message.
    IcmpType(RangeInclusive<u8>),
    /// Exactly these TCP flags are set.
    TcpFlags(u8),
    /// The length of a UDP datagram, with its header.
    UdpLength(u16),
}

/// What a rule does with a packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Leaves the packet to the host's other tables.
    Accept,
    /// Drops it.
    Drop,
    /// Sets its `fwmark`, and accepts it.
    Mark(u32),
    /// Hides it from conntrack, and continues with the next rule.
    NoTrack,
    /// Gives its connection this source address.
    SourceNat(IpAddr),
    /// Continues with these rules, and does not return.
    Goto(Vec<Rule>),
}

/// A rule. The first one that matches decides; without one the packet is accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The family of its packets.
    pub family: Family,
    /// All of them must hold.
    pub matches: Vec<Match>,
    /// What happens then.
    pub action: Action,
}

/// Replaces a table in one transaction. Without rules, no table remains.
///
/// # Errors
/// The kernel has no nftables, or rejects the rules. The former table stays then.
pub fn replace(table: Table, chains: &Chains) -> Result<(), Error> {
    let what = match table {
        Table::HostFilter => "write the nftables table `inet redirector`",
        Table::LocalClients => "write the nftables table `inet redirector_clients`",
    };
    execute_batch(what, &Batch::replacing_table(table, chains))
}

/// Removes a table if it exists.
///
/// # Errors
/// The kernel rejects the change.
pub fn remove(table: Table) -> Result<(), Error> {
    match fingerprint(table) {
        Ok(Some(_)) | Err(Error::Inconsistent(_)) => replace(table, &Chains::default()),
        // A kernel without nftables has no table.
        Ok(None) | Err(_) => Ok(()),
    }
}

/// Returns a hash of the table's rules as the kernel has them. `None` if it has none.
///
/// # Errors
/// The kernel has no nftables.
pub fn fingerprint(table: Table) -> Result<Option<u64>, Error> {
    // A message's header has a number that changes with every table of the host.
    let rules = query_blocking_in(NETLINK_NETFILTER, &batch::list_rules(table), |message| {
        message.body.get(batch::HEADER.len()..).map(<[u8]>::to_vec)
    })?;
    let mut hasher = DefaultHasher::new();
    rules.hash(&mut hasher);
    Ok((!rules.is_empty()).then(|| hasher.finish()))
}

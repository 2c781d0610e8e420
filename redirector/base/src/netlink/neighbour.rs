//! Reads and maintains the neighbour table, which maps IP addresses to MAC addresses.

use std::io;
use std::net::IpAddr;

use netlink_sys::protocols::NETLINK_ROUTE;
use serde::Serialize;

use super::Error;
use super::connection::Connection;
use super::wire::{self, Message, Request, attributes, u16_at, u32_at};

pub(super) const RTM_NEWNEIGH: u16 = 28;
pub(super) const RTM_DELNEIGH: u16 = 29;
const RTM_GETNEIGH: u16 = 30;
const HEADER: usize = 12;

const NDA_DST: u16 = 1;
const NDA_LLADDR: u16 = 2;
const NDA_FLAGS_EXT: u16 = 15;
const NTF_USE: u8 = 1 << 0;
const NTF_EXT_LEARNED: u8 = 1 << 4;
const NTF_EXT_MANAGED: u32 = 1 << 0;
const NUD_NONE: u16 = 0;

/// An entry of the neighbour table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Neighbour {
    /// Index of the interface.
    pub index: u32,
    /// The neighbour's IP address.
    pub address: IpAddr,
    /// Its MAC address, if resolved.
    pub mac: Option<[u8; 6]>,
    /// The state of the entry.
    pub state: NeighbourState,
    /// Whether the kernel refreshes it without traffic.
    pub managed: bool,
}

/// The kernel's state of a neighbour entry (NUD).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum NeighbourState {
    /// No state.
    None,
    /// The first request was sent.
    Incomplete,
    /// Confirmed recently.
    Reachable,
    /// Not confirmed recently.
    Stale,
    /// Stale and in use; a request follows soon.
    Delay,
    /// Requests are being sent again.
    Probe,
    /// No reply.
    Failed,
    /// The interface needs no MAC addresses.
    NoArp,
    /// Set by the operator.
    Permanent,
}

impl NeighbourState {
    fn from_bits(bits: u16) -> Self {
        match bits {
            0x01 => Self::Incomplete,
            0x02 => Self::Reachable,
            0x04 => Self::Stale,
            0x08 => Self::Delay,
            0x10 => Self::Probe,
            0x20 => Self::Failed,
            0x40 => Self::NoArp,
            0x80 => Self::Permanent,
            _ => Self::None,
        }
    }

    /// Returns whether the kernel sends packets to the entry's MAC address.
    pub fn is_usable(self) -> bool {
        !matches!(self, Self::None | Self::Incomplete | Self::Failed)
    }
}

/// The result of [`keep_neighbour`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kept {
    /// The kernel refreshes the entry regularly until the interface goes down.
    ByKernel,
    /// The operator has set a permanent entry, which stays unchanged.
    ByOperator,
    /// This kernel sends a request only when asked: call again before the entry ages (after a minute by default).
    NotKept,
}

/// Makes the kernel resolve the neighbour's MAC address and refresh it, also without traffic and without the agent. An
/// interface loses its entries when it goes down or loses its carrier: call again when it is back.
pub async fn keep_neighbour(index: u32, address: IpAddr) -> Result<Kept, Error> {
    let mut connection = Connection::open(NETLINK_ROUTE, &[])?;
    let state = find(&mut connection, index, address).await?.map(|neighbour| neighbour.state);
    if matches!(state, Some(NeighbourState::Permanent | NeighbourState::NoArp)) {
        return Ok(Kept::ByOperator);
    }
    let request = |managed: bool| {
        // Kernels before 5.16 ignore the unknown attribute and only send a request, because of the flag. The kernel may
        // delete a managed entry when its neighbour does not answer; it then stops refreshing it. NTF_EXT_LEARNED
        // protects the entry from that.
        let fixed = header(index, &address, NUD_NONE, NTF_USE | NTF_EXT_LEARNED);
        let flags = wire::NLM_F_CREATE | wire::NLM_F_REPLACE;
        let request = Request::new("maintain a neighbour entry", RTM_NEWNEIGH, flags, &fixed)
            .attribute(NDA_DST, &wire::octets(&address));
        if managed { request.attribute(NDA_FLAGS_EXT, &NTF_EXT_MANAGED.to_ne_bytes()) } else { request }
    };
    match connection.query(request(true), |_| None::<()>).await {
        Err(Error::Rejected { source, .. })
            if matches!(source.raw_os_error(), Some(libc::EINVAL | libc::EOPNOTSUPP)) =>
        {
            connection.query(request(false), |_| None::<()>).await?;
        }
        other => drop(other?),
    }
    let managed = find(&mut connection, index, address).await?.is_some_and(|neighbour| neighbour.managed);
    Ok(if managed { Kept::ByKernel } else { Kept::NotKept })
}

/// Deletes a neighbour entry. A missing entry is no error.
pub async fn drop_neighbour(index: u32, address: IpAddr) -> Result<(), Error> {
    let mut connection = Connection::open(NETLINK_ROUTE, &[])?;
    let request = Request::new("delete a neighbour entry", RTM_DELNEIGH, 0, &header(index, &address, NUD_NONE, 0))
        .attribute(NDA_DST, &wire::octets(&address));
    match connection.query(request, |_| None::<()>).await {
        Err(Error::Rejected { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other.map(drop),
    }
}

/// Returns all neighbour entries of this network namespace, IPv4 and IPv6.
pub async fn neighbours() -> Result<Vec<Neighbour>, Error> {
    let mut connection = Connection::open(NETLINK_ROUTE, &[])?;
    connection.query(Request::dump("list neighbours", RTM_GETNEIGH, &[0; HEADER]), neighbour).await
}

async fn find(connection: &mut Connection, index: u32, address: IpAddr) -> Result<Option<Neighbour>, Error> {
    let request = Request::new("look up a neighbour", RTM_GETNEIGH, 0, &header(index, &address, NUD_NONE, 0))
        .attribute(NDA_DST, &wire::octets(&address));
    match connection.query(request, neighbour).await {
        Ok(found) => Ok(found.into_iter().next()),
        Err(Error::Rejected { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn header(index: u32, address: &IpAddr, state: u16, flags: u8) -> [u8; HEADER] {
    let mut header = [0; HEADER];
    header[0] = wire::family(address);
    header[4..8].copy_from_slice(&index.to_ne_bytes());
    header[8..10].copy_from_slice(&state.to_ne_bytes());
    header[10] = flags;
    header
}

/// Parses a neighbour message. Skips entries of bridges, which have no IP address.
pub(super) fn neighbour(message: Message<'_>) -> Option<Neighbour> {
    let body = message.body;
    let ip = matches!(i32::from(*body.first()?), libc::AF_INET | libc::AF_INET6);
    if !ip || !matches!(message.kind, RTM_NEWNEIGH | RTM_DELNEIGH) {
        return None;
    }
    let (mut address, mut mac, mut managed) = (None, None, false);
    for (kind, value) in attributes(body.get(HEADER..)?) {
        match kind {
            NDA_DST => address = wire::address(value),
            NDA_LLADDR => mac = value.try_into().ok(),
            NDA_FLAGS_EXT => managed = u32_at(value, 0)? & NTF_EXT_MANAGED != 0,
            _ => {}
        }
    }
    let state = NeighbourState::from_bits(u16_at(body, 8)?);
    // A failed entry may still hold its old MAC address.
    let mac = mac.filter(|_| state.is_usable());
    Some(Neighbour { index: u32_at(body, 4)?, address: address?, mac, state, managed })
}

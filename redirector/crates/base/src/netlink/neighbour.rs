//! Reads and maintains the neighbour table, which maps IP addresses to MAC addresses.

use std::net::IpAddr;
use std::time::Duration;

use netlink_packet_core::ParseableParametrized as _;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourExtFlags, NeighbourFlags, NeighbourHeader, NeighbourMessage,
    NeighbourState,
};

use super::Error;
use super::connection::{Connection, execute, ignore};
use super::wire::{self, Message, Request};

/// The unit of the ages that the kernel reports (`USER_HZ`).
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// An entry of the neighbour table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Neighbour {
    /// Index of the interface.
    pub index: u32,
    /// The neighbour's IP address.
    pub address: IpAddr,
    /// Its MAC address, if resolved.
    pub mac: Option<[u8; 6]>,
    /// The kernel's state of the entry (NUD).
    pub state: NeighbourState,
    /// Whether the kernel refreshes it without traffic.
    pub managed: bool,
    /// Time since the last proof that the neighbour has this MAC address.
    pub unconfirmed_for: Duration,
}

/// Who keeps a neighbour entry up to date after [`maintain_neighbour`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kept {
    /// The kernel refreshes the entry regularly until the interface goes down.
    ByKernel,
    /// The operator has set a permanent entry, which stays unchanged.
    ByOperator,
    /// This kernel sends a request only when asked: call again before the entry ages (after a minute by default).
    NotKept,
}

impl Neighbour {
    /// Returns whether the kernel sends packets to the entry's MAC address.
    pub fn is_usable(&self) -> bool {
        use NeighbourState::{Delay, Noarp, Permanent, Probe, Reachable, Stale};
        matches!(self.state, Reachable | Stale | Delay | Probe | Noarp | Permanent)
    }

    fn kept(&self) -> Kept {
        match self.state {
            NeighbourState::Permanent | NeighbourState::Noarp => Kept::ByOperator,
            _ if self.managed => Kept::ByKernel,
            _ => Kept::NotKept,
        }
    }
}

/// Makes the kernel resolve the neighbour's MAC address and refresh it, also without traffic and without the agent. An
/// interface loses its entries when it goes down or loses its carrier: call again when it is back.
pub async fn maintain_neighbour(index: u32, address: IpAddr) -> Result<Kept, Error> {
    let mut connection = Connection::rtnetlink()?;
    // The request below would turn a permanent entry into a dynamic one, also one that the operator sets after this lookup.
    // So an entry that needs nothing is not written, and a missing one is created only if it is still missing.
    let before = find(&mut connection, index, address).await?;
    let request = match &before {
        Some(entry) if entry.kept() != Kept::NotKept && entry.is_usable() => return Ok(entry.kept()),
        Some(_) => Request::put,
        None => Request::add,
    };

    let mut message = entry(index, address);
    // `Use` sends one request. `ExtLearned` keeps the kernel from deleting the entry of a neighbour that does not
    // respond, after which it would stop refreshing it.
    message.header.flags = NeighbourFlags::Use | NeighbourFlags::ExtLearned;
    let resolve_once = request("maintain a neighbour entry", RouteNetlinkMessage::NewNeighbour(message.clone()));
    message.attributes.push(NeighbourAttribute::ExtFlags(NeighbourExtFlags::Managed));
    let manage = request("maintain a neighbour entry", RouteNetlinkMessage::NewNeighbour(message));
    let mut result = connection.query(manage, |_| None::<()>).await;
    // If the kernel rejects `Managed`, fall back to resolving the address once.
    if result.as_ref().is_err_and(|error| error.is_rejected_with(&[libc::EINVAL, libc::EOPNOTSUPP])) {
        result = connection.query(resolve_once, |_| None::<()>).await;
    }
    ignore(&[libc::EEXIST], result)?;

    // Kernels before 5.16 may ignore `Managed` without an error, so read the entry back.
    Ok(find(&mut connection, index, address).await?.map_or(Kept::NotKept, |entry| entry.kept()))
}

/// Deletes a neighbour entry. A missing entry is no error.
pub async fn delete_neighbour(index: u32, address: IpAddr) -> Result<(), Error> {
    let request = Request::new("delete a neighbour entry", RouteNetlinkMessage::DelNeighbour(entry(index, address)));
    ignore(&[libc::ENOENT], execute(request).await)
}

/// Returns all neighbour entries of this network namespace, IPv4 and IPv6.
pub async fn neighbours() -> Result<Vec<Neighbour>, Error> {
    let mut connection = Connection::rtnetlink()?;
    let request = Request::dump("list neighbours", RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default()));
    connection.query(request, neighbour).await
}

async fn find(connection: &mut Connection, index: u32, address: IpAddr) -> Result<Option<Neighbour>, Error> {
    let request = Request::new("look up a neighbour", RouteNetlinkMessage::GetNeighbour(entry(index, address)));
    Ok(ignore(&[libc::ENOENT], connection.query(request, neighbour).await)?.into_iter().next())
}

/// Returns a message that names an entry.
pub(super) fn entry(index: u32, address: IpAddr) -> NeighbourMessage {
    let mut entry = NeighbourMessage::default();
    entry.header.family = wire::family(address);
    entry.header.ifindex = index;
    entry.attributes.push(NeighbourAttribute::Destination(address.into()));
    entry
}

/// Parses a neighbour message. Skips entries of bridges, which have no IP address.
pub(super) fn neighbour(message: Message<'_>) -> Option<Neighbour> {
    let (header, attributes) = message.split(NeighbourHeader::parse)?;
    let mut address = None;
    let mut mac = None;
    let mut managed = false;
    let mut unconfirmed_for = Duration::MAX;
    for attribute in attributes {
        match NeighbourAttribute::parse_with_param(&attribute, header.family) {
            Ok(NeighbourAttribute::Destination(NeighbourAddress::Inet(v4))) => address = Some(v4.into()),
            Ok(NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6))) => address = Some(v6.into()),
            Ok(NeighbourAttribute::LinkLayerAddress(bytes)) => mac = bytes.try_into().ok(),
            Ok(NeighbourAttribute::ExtFlags(flags)) => managed = flags.contains(NeighbourExtFlags::Managed),
            Ok(NeighbourAttribute::CacheInfo(ages)) => unconfirmed_for = CLOCK_TICK * ages.confirmed,
            _ => {}
        }
    }
    let entry =
        Neighbour { index: header.ifindex, address: address?, mac, state: header.state, managed, unconfirmed_for };
    // A failed entry may still hold its old MAC address.
    Some(Neighbour { mac: mac.filter(|_| entry.is_usable()), ..entry })
}

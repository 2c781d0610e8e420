//! Reports changes of links, addresses and neighbours as they happen.

use std::collections::VecDeque;
use std::net::IpAddr;

use libc::{
    RTM_DELADDR, RTM_DELLINK, RTM_DELNEIGH, RTM_NEWADDR, RTM_NEWLINK, RTM_NEWNEIGH, RTNLGRP_IPV4_IFADDR,
    RTNLGRP_IPV6_IFADDR, RTNLGRP_LINK, RTNLGRP_NEIGH,
};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::link::LinkHeader;
use netlink_sys::protocols::NETLINK_ROUTE;

use super::connection::Connection;
use super::wire::{self, Message};
use super::{Error, Neighbour, interface, neighbour};

/// A change that the kernel has reported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A neighbour entry is new or has changed.
    Neighbour(Neighbour),
    /// A neighbour entry is gone.
    NeighbourGone {
        /// Index of its interface.
        index: u32,
        /// The neighbour's IP address.
        address: IpAddr,
    },
    /// An interface is new or has changed.
    Link {
        /// The kernel's index of the interface.
        index: u32,
        /// Whether it has a carrier.
        carrier: bool,
        /// Its MTU in bytes.
        mtu: u32,
    },
    /// An interface is gone.
    LinkGone {
        /// The index that the interface had.
        index: u32,
    },
    /// An interface has got or lost an address.
    AddressesChanged,
    /// The kernel's buffer overflowed and changes were lost: read everything again.
    Missed,
}

/// A subscription to changes, from [`watch`].
pub struct Watch {
    connection: Connection,
    events: VecDeque<Event>,
}

/// Starts to watch this thread's network namespace. Subscribe first, then read the tables, so that no change is lost in
/// between. Needs a tokio runtime.
pub fn watch() -> Result<Watch, Error> {
    let groups = [RTNLGRP_LINK, RTNLGRP_NEIGH, RTNLGRP_IPV4_IFADDR, RTNLGRP_IPV6_IFADDR];
    Ok(Watch { connection: Connection::open(NETLINK_ROUTE, &groups)?, events: VecDeque::new() })
}

impl Watch {
    /// Returns the next change. Cancelling loses none. `None` if the socket has failed.
    pub async fn next(&mut self) -> Option<Event> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Some(event);
            }
            match self.connection.receive().await {
                Ok(datagram) => self.events.extend(wire::messages(&datagram).filter_map(event)),
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {
                    self.connection.drain();
                    return Some(Event::Missed);
                }
                Err(error) => {
                    tracing::error!(%error, "netlink notifications failed: network changes go unnoticed");
                    return None;
                }
            }
        }
    }
}

fn event(message: Message<'_>) -> Option<Event> {
    match message.kind {
        RTM_NEWNEIGH => neighbour::neighbour(message).map(Event::Neighbour),
        RTM_DELNEIGH => {
            let Neighbour { index, address, .. } = neighbour::neighbour(message)?;
            Some(Event::NeighbourGone { index, address })
        }
        RTM_NEWADDR | RTM_DELADDR => Some(Event::AddressesChanged),
        RTM_DELLINK => {
            // Bridges send this message, too, when they lose a port.
            let header = LinkHeader::parse(message.body).ok()?;
            (header.interface_family == AddressFamily::Unspec).then_some(Event::LinkGone { index: header.index })
        }
        RTM_NEWLINK => {
            let link = interface::link(message)?;
            Some(Event::Link { index: link.index, carrier: link.carrier, mtu: link.mtu })
        }
        _ => None,
    }
}
